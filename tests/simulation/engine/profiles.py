"""Plans that aim at one rare event, so that a test reaches it within a few seeds whatever the broker's timing."""

from __future__ import annotations

import random
from collections.abc import Iterable
from dataclasses import replace

from tests.simulation.engine.clock import FROZEN
from tests.simulation.engine.cluster_plan import cluster_fault, draw_basic
from tests.simulation.engine.plan import ActorSpec, Fault, Plan, draw_plan


def cuts_during_commits(seed: int) -> Plan:
    """A single broker loses power during commits whose records are not flushed yet."""
    plan = draw_plan(seed)
    writer = {"topic": "shared", "v2": seed % 2 == 0, "every_ms": 1, "think_ms": 0, "zombies": 0.0}
    return replace(
        plan,
        duration_ms=4_000,
        flush_ms=2.0,
        latency_ms=0.2,
        settings=plan.settings | {"flush_linger_ms": 100, "segment_bytes": 1 << 20},
        topics={"shared": (2, {})},
        actors=tuple(ActorSpec("writer", f"w{number}", writer) for number in range(2)),
        faults=(Fault(0, "cuts_in_commits"),),
        damage=False,
    )


def lost_responses(seed: int) -> Plan:
    """The connections of a single broker are reset while idempotent producers wait for responses."""
    producer = {"topic": "shared", "every_ms": 10}
    return replace(
        draw_plan(seed),
        duration_ms=300,
        latency_ms=5.0,
        topics={"shared": (2, {})},
        actors=tuple(ActorSpec("idempotent", f"i{number}", producer) for number in range(3)),
        faults=tuple(Fault(at_ms, "reset") for at_ms in range(50, 300, 40)),
        damage=False,
    )


def compaction_behind_open_transactions(seed: int) -> Plan:
    """A single broker seals and compacts segments while slow transactions overwrite their keys."""
    plan = draw_plan(seed)
    writer = {"topic": "keys", "keyed": True, "every_ms": 5, "think_ms": 100, "zombies": 0.0}
    return replace(
        plan,
        duration_ms=1_000,
        flush_ms=0.5,
        settings=plan.settings | {"compaction_interval_ms": 50, "flush_linger_ms": 5},
        topics={"keys": (1, {"cleanup.policy": "compact", "min.cleanable.dirty.ratio": "0.01"})},
        actors=(
            *(ActorSpec("writer", f"w{number}", writer | {"v2": number == 0}) for number in range(3)),
            ActorSpec("layout", "seals", {"topics": ["keys"], "every_ms": 30}),
        ),
        faults=(),
        damage=False,
    )


def blackout(seed: int, nodes: int, later_faults: Iterable[str] = ()) -> Plan:
    """All nodes lose power while slow producers have open transactions with unflushed writes.

    Args:
        later_faults: Kinds of faults that follow once the cluster is back.
    """
    rng = random.Random(f"{seed}/blackout")
    plan = draw_basic(seed, nodes)
    writer = {"topic": "shared", "every_ms": 10, "think_ms": 200, "zombies": 0.05}
    later = [cluster_fault(rng, kind, nodes, rng.randrange(2_000, 2_500)) for kind in later_faults]
    return replace(
        plan,
        duration_ms=2_500,
        latency_ms=1.0,
        settings=plan.settings | {"flush_linger_ms": 100},
        topics={"shared": (2, {})},
        actors=(
            *(ActorSpec("writer", f"w{number}", writer | {"v2": number % 2 == 0}) for number in range(8)),
            ActorSpec("reader", "reader", {"topic": "shared", "every_ms": 100}),
            ActorSpec("offset lister", "lister", {"topics": ["shared"], "every_ms": 100}),
            ActorSpec("layout", "layout", {"topics": ["shared"], "every_ms": 1_000}),
        ),
        faults=(Fault(800, "blackout"), *sorted(later, key=lambda fault: fault.at_ms)),
        damage=False,
    )


def frozen_leader(seed: int) -> Plan:
    """One of three nodes is cut off from its peers while its clock stands still, so it never steps down."""
    node, lasts_ms = seed % 3, 2_500
    writer = {"topic": "shared", "every_ms": 40, "zombies": 0.0}
    lister = {"topics": ["shared"], "every_ms": 100}
    cut = {"others": [0, 1, 2], "ways": "both", "for_ms": lasts_ms, "holds": False}
    return replace(
        draw_basic(seed, 3),
        duration_ms=3_000,
        latency_ms=1.0,
        topics={"shared": (3, {})},
        actors=(
            *(ActorSpec("writer", f"w{number}", writer | {"v2": number == 0}) for number in range(2)),
            ActorSpec("plain", "plain", {"topic": "shared", "every_ms": 40}),
            *(ActorSpec("offset lister", f"lister{number}", lister) for number in range(2)),
        ),
        faults=(
            Fault(500, "cut_off", cut, node),
            Fault(500, "drift", {"rate": FROZEN, "for_ms": lasts_ms}, node),
        ),
    )


def snapshots_under_load(seed: int, nodes: int) -> Plan:
    """Snapshots overlap busy producers, exactly-once loops, a sink, splits, merges and two of the seed's faults."""
    plan = draw_basic(seed, nodes) if nodes > 1 else draw_plan(seed)
    writer = {"topic": "shared", "every_ms": 15, "think_ms": 2, "zombies": 0.0}
    loop = {"source": "in", "sink": "shared", "group": "loops", "partition": 0, "every_ms": 5, "zombies": 0.0}
    return replace(
        plan,
        duration_ms=600 if nodes == 1 else 3_000,
        faults=plan.faults[:2],
        knobs=plan.knobs | {"short_waits": True},
        flush_ms=1.0,
        latency_ms=2.0,
        settings=plan.settings | {"coordinator_shards": 6},
        topics={"shared": (3, {}), "in": (1, {})},
        actors=(
            *(ActorSpec("writer", f"w{number}", writer | {"v2": number != 0}) for number in range(3)),
            ActorSpec("idempotent", "source", {"topic": "in", "every_ms": 30}),
            ActorSpec("loop", "loop", loop),
            ActorSpec("sink", "sink", {"topic": "shared", "members": 2}),
            ActorSpec("layout", "layout", {"topics": ["shared"], "every_ms": 500}),
            *(ActorSpec("snapshots", f"snapshots{number}", {"every_ms": 20}) for number in range(2)),
        ),
        damage=False,
    )
