"""The modes of the simulator, which each turn a seed into a plan. See docs/internals/testing.md, "Modes"."""

from __future__ import annotations

import random
import traceback
from collections.abc import Callable, Collection
from dataclasses import replace
from typing import Any, NamedTuple

from tests.simulation.engine.cluster_plan import (
    CHANNELS,
    CLUSTER_FAULT_KINDS,
    cluster_fault,
    draw_basic,
    draw_for,
    slowed,
)
from tests.simulation.engine.mutants import planted
from tests.simulation.engine.plan import (
    FOREVER_MS,
    ActorSpec,
    Fault,
    Plan,
    draw_producer,
    with_durable_producers,
)
from tests.simulation.engine.simulation import Result, simulate

LASTING_KINDS = (*("cut_off",) * 5, *("hung_disk",) * 3, "down", "down", "pause", "broken_disk", "no_space")
LONG_RUN_MS = 60_000


def draw_liveness(seed: int, nodes: int) -> Plan:
    """Return a plan in which a minority of the nodes, or their links, fail for good."""
    rng = random.Random(f"{seed}/liveness")
    plan = draw_basic(seed, nodes)
    replicas = plan.settings["default_replication_factor"]
    minority = sorted(rng.sample(range(nodes), rng.randint(1, replicas // 2)))
    faults = [
        _lasting(rng, kind, node, plan)
        for node in minority
        for kind in rng.choices(LASTING_KINDS, k=rng.choice((1, 1, 2)))
    ]
    if rng.random() < 0.15:
        at_ms = rng.randrange(plan.duration_ms)
        faults += [lasting_cut(at_ms, node, list(range(nodes)), "out", "datagrams") for node in range(nodes)]
    return replace(plan, actors=slowed(plan.actors, 2), faults=(*plan.faults, *faults), minority=minority)


def lasting_cut(at_ms: int, node: int, others: list[int], ways: str, channel: str) -> Fault:
    arguments = {"others": others, "ways": ways, "channel": channel, "holds": False, "for_ms": FOREVER_MS}
    return Fault(at_ms, "cut_off", arguments, node)


def _lasting(rng: random.Random, kind: str, node: int, plan: Plan) -> Fault:
    at_ms = rng.randrange(plan.duration_ms)
    if kind == "cut_off":
        peers = [other for other in range(plan.nodes) if other != node]
        others = rng.sample(peers, rng.choice((1, len(peers))))
        return lasting_cut(at_ms, node, others, rng.choice(("both", "in", "out")), rng.choice(CHANNELS))
    if kind == "broken_disk":
        return Fault(at_ms, kind, {"operation": rng.choice(("write", "flush", "create"))}, node)
    if kind == "no_space":
        return Fault(at_ms, kind, {}, node)
    arguments = cluster_fault(rng, kind, plan.nodes, at_ms).arguments
    return Fault(at_ms, kind, arguments | {"for_ms": FOREVER_MS}, node)


def draw_long(seed: int, nodes: int) -> Plan:
    """Return a minute of maintenance and faults under a light load, with the default settings and timeouts."""
    rng = random.Random(f"{seed}/long")
    topics: dict[str, Any] = {"shared": (4, {}), "lists": (2, {})}
    slow = {"every_ms": 1_500, "think_ms": 300, "timeout_ms": 10_000}
    actors = (
        ActorSpec("writer", "writer", {"topic": "shared", **draw_producer(rng), **slow}),
        ActorSpec("ledger", "ledger", {"topic": "lists", "partitions": [0, 1], **draw_producer(rng), **slow}),
        ActorSpec("idempotent", "idempotent", {"topic": "shared", "every_ms": 2_000}),
        ActorSpec("reader", "reader", {"topic": "shared", "every_ms": 2_000}),
        ActorSpec("layout", "layout", {"topics": sorted(topics), "every_ms": 5_000}),
        ActorSpec("maintenance", "operator", {"every_ms": 4_000}),
    )
    faults = []
    for kind in rng.choices(CLUSTER_FAULT_KINDS, k=rng.choice((2, 5, 10))):
        fault = cluster_fault(rng, kind, nodes, rng.randrange(LONG_RUN_MS))
        if kind in ("cut_off", "pause", "down", "hung_disk"):
            fault.arguments["for_ms"] *= 10
        faults.append(fault)
    return Plan(
        seed=seed,
        duration_ms=LONG_RUN_MS,
        settings={"auto_create_topics": False, "repair_damaged_replicas": True},
        knobs={},
        flush_ms=rng.choice((0.5, 2.0)),
        latency_ms=rng.choice((0.2, 1.0)),
        topics=topics,
        actors=actors,
        faults=tuple(sorted(faults, key=lambda fault: fault.at_ms)),
        nodes=nodes,
        short_timeouts=False,
    )


def draw_queues(seed: int, nodes: int) -> Plan:
    """Return a plan with the faults of `safety` or `liveness`, whose clients use two share groups on one topic."""
    rng = random.Random(f"{seed}/queues")
    has_lasting_faults = nodes > 1 and seed % 3 == 2
    plan = (draw_liveness if has_lasting_faults else draw_for)(seed, nodes)
    actors = [
        ActorSpec("writer", "source", {"topic": "in", **draw_producer(rng), "every_ms": 80}),
        ActorSpec("layout", "layout", {"topics": ["in", "out"], "every_ms": rng.choice((200, 1_000))}),
        *(one for one in plan.actors if one.kind in ("membership", "bit rot")),
    ]
    for group, workers in ("exact", 3), ("plain", 2):
        for number in range(workers):
            options = {
                "group": group,
                "exactly_once": group == "exact",
                "owns": not number,
                **draw_producer(rng),
            }
            actors.append(ActorSpec("queue worker", f"{group}{number}", options))
    # The run must outlast a lock.
    stretch = max(1, 2_400 // plan.duration_ms)
    plan = replace(
        plan,
        duration_ms=stretch * plan.duration_ms,
        faults=tuple(replace(one, at_ms=stretch * one.at_ms) for one in plan.faults),
        topics={"in": (2, {}), "out": (2, {})},
        actors=tuple(actors),
    )
    return with_durable_producers(plan) if rng.random() < 0.3 else plan


MODES: dict[str, Callable[[int, int], Plan]] = {
    "safety": draw_for,
    "liveness": draw_liveness,
    "long": draw_long,
    "queues": draw_queues,
}
SIZES = (1, 3, 5)
_MIX = {
    ("safety", 1): 6,
    ("safety", 3): 5,
    ("safety", 5): 1,
    ("liveness", 3): 6,
    ("liveness", 5): 1,
    ("long", 3): 1.5,
    ("long", 5): 0.5,
}
"""The weight of each (mode, nodes) among the seeds of a campaign that leaves them open."""
_QUEUES_MIX = {("queues", 1): 3, ("queues", 3): 6, ("queues", 5): 1}
"""This mode runs only if it is named."""


class Case(NamedTuple):
    """Everything that determines a run."""

    seed: int
    nodes: int
    mode: str = "safety"
    mutant: str | None = None

    @classmethod
    def draw(cls, seed: int, sizes: Collection[int], mode: str | None, mutant: str | None) -> Case:
        """Let the seed choose the number of nodes among `sizes`, and the mode if that is None."""
        mix = _QUEUES_MIX if mode == "queues" else _MIX
        choices = [one for one in mix if mode in (None, one[0]) and one[1] in sizes]
        ((mode, nodes),) = random.Random(f"{seed}/mode").choices(choices, [mix[one] for one in choices])
        return cls(seed, nodes, mode, mutant)

    @property
    def command(self) -> str:
        """The command that repeats this run."""
        mutant = f" --mutant {self.mutant}" if self.mutant else ""
        return f"./run simulate --seeds 1 --first-seed {self.seed} --nodes {self.nodes} --mode {self.mode}{mutant}"

    def plan(self) -> Plan:
        return MODES[self.mode](self.seed, self.nodes)

    def run(self) -> Result:
        with planted(self.mutant):
            return simulate(self.plan())

    def outcome(self) -> Result:
        """Like `run`, but an exception in a client or a checker fails this seed instead of the whole campaign."""
        try:
            return self.run()
        except Exception as error:  # noqa: BLE001 - reported as the seed's failure
            return Result(self.seed, traceback.format_exception(error)[-4:], trace="none", virtual_ms=0)
