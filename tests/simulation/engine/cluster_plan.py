"""Draws the plan of a cluster run: a single broker's clients and an `OffsetLister`, a longer run and more faults.

A share of the plans also has membership changes or bit rot. Those use their own random streams.
"""

from __future__ import annotations

import random
from dataclasses import replace
from typing import Any

from tests.simulation.engine.clock import FROZEN
from tests.simulation.engine.plan import (
    FAULT_KINDS,
    ActorSpec,
    Fault,
    Plan,
    draw_plan,
    fault_arguments,
    with_durable_producers,
)

CLUSTER_FAULT_KINDS = (
    *FAULT_KINDS,
    *("cut_off",) * 6,
    *("pause",) * 4,
    *("drift",) * 4,
    *("hand_over",) * 4,
    *("busy",) * 3,
    *("blackout",) * 2,
    *("lossy",) * 2,
    *("slow_disk",) * 2,
    *("hung_disk",) * 2,
    "down",
)
CHANNELS = ("all", "all", "streams", "datagrams")
LASTS_MS = (50, 400, 800, 1_500)
"""Fault durations, from much less than an election timeout to several timeouts."""
CLOCK_RATES = (FROZEN, 0.1, 0.5, 2.0, 10.0)
RESTLESS = 0.15
"""The share of plans with constant leadership transfers, whose race windows are otherwise rarely hit."""
FIRST_DURABLE_SEED = 1_000_001
"""The odd seeds from here on have durable producers. Tests name some of the seeds below."""
MEMBERSHIP_SHARE = 0.2
BIT_ROT_SHARE = 0.2
DAMAGE_KINDS = (*("segment",) * 4, *("shard journal",) * 2, "metadata log", "hard state")
SLOW_RUN_MS = 3_000
"""The duration of plans with membership changes or bit rot. Their clients run at half speed, to save time."""


def draw_for(seed: int, nodes: int) -> Plan:
    """Return the plan for `seed` on `nodes` nodes. One node means a single broker."""
    plan = draw_basic(seed, nodes)
    share = random.Random(f"{seed}/operations").random()
    if nodes == 1 or share >= MEMBERSHIP_SHARE + BIT_ROT_SHARE:
        return plan
    return with_membership_changes(plan) if share < MEMBERSHIP_SHARE else with_bit_rot(plan)


def draw_basic(seed: int, nodes: int) -> Plan:
    """Return the plan of `draw_for` without membership changes and bit rot."""
    plan = draw_plan(seed)
    if seed >= FIRST_DURABLE_SEED and seed % 2:
        plan = with_durable_producers(plan)
    if nodes == 1:
        return plan
    rng = random.Random(f"{seed}/cluster")
    duration_ms = rng.choice((1_000, 2_000, 3_000))
    faults = [
        cluster_fault(rng, kind, nodes, rng.randrange(duration_ms))
        for kind in rng.choices(CLUSTER_FAULT_KINDS, k=rng.choice((1, 3, 5, 8)))
    ]
    # A leader that is cut off while its clock stands still never notices that it was deposed.
    faults += [
        replace(fault, kind="drift", arguments={"rate": FROZEN, "for_ms": 2 * fault.arguments["for_ms"]})
        for fault in faults
        if fault.kind == "cut_off" and rng.random() < 0.5
    ]
    if rng.random() < RESTLESS:
        faults += [Fault(at_ms, "hand_over", {}, rng.randrange(nodes)) for at_ms in range(0, duration_ms, 40)]
    lister = ActorSpec("offset lister", "lister", {"topics": sorted(plan.topics), "every_ms": 40})
    return replace(
        plan,
        actors=(*plan.actors, lister) if plan.topics else plan.actors,
        nodes=nodes,
        duration_ms=duration_ms,
        settings=plan.settings | {"default_replication_factor": rng.choice((3, nodes))},
        faults=tuple(sorted(faults, key=lambda fault: fault.at_ms)),
        damage=False,
    )


def with_membership_changes(plan: Plan) -> Plan:
    """Return the cluster plan with an operator who adds and removes nodes. The faults hit the added nodes too."""
    rng = random.Random(f"{plan.seed}/membership")
    new, old = plan.nodes, rng.randrange(plan.nodes)
    add, remove = ["add", new], [rng.choice(("remove", "remove", "remove_failed")), old]
    grow = [*(["add", node] for node in range(1, plan.nodes)), ["replicate", 3]]
    steps = rng.choice(
        ([add], [remove], [add, remove], [add, remove], [remove, add], [add, ["remove", new]], grow, grow)
    )
    nodes = plan.nodes + (add in steps)
    faults = []
    for fault in plan.faults:
        arguments = fault.arguments
        if len(arguments.get("others", ())) == plan.nodes:
            arguments = arguments | {"others": list(range(nodes))}
        # Faults of the same time stay on one node, as a partition and its frozen clock must.
        moves = random.Random(f"{plan.seed}/membership/{fault.at_ms}").random() < 1 / nodes
        faults.append(replace(fault, arguments=arguments, machine=nodes - 1 if moves else fault.machine))
    joining = sum(step == "add" for step, _ in steps)
    operator = ActorSpec("membership", "operator", {"at_ms": rng.randrange(400), "steps": steps})
    return _with_operator(replace(plan, nodes=nodes, joining=joining, faults=tuple(faults)), operator)


def with_bit_rot(plan: Plan) -> Plan:
    """Return the cluster plan with flipped bits on one node at a time, and with the repair turned on."""
    settings = {"repair_damaged_replicas": True, "scrub_interval_ms": 1_500}
    operator = ActorSpec("bit rot", "bit rot", {"every_ms": 300, "kinds": list(DAMAGE_KINDS)})
    return _with_operator(replace(plan, settings=plan.settings | settings), operator)


def slowed(actors: tuple[ActorSpec, ...], factor: int) -> tuple[ActorSpec, ...]:
    """Return the actors with longer pauses, which saves CPU time."""
    return tuple(
        replace(one, options=one.options | {"every_ms": factor * one.options["every_ms"]})
        if "every_ms" in one.options
        else one
        for one in actors
    )


def _with_operator(plan: Plan, operator: ActorSpec) -> Plan:
    return replace(
        plan,
        duration_ms=SLOW_RUN_MS,
        knobs=plan.knobs | {"short_waits": True},
        actors=(*slowed(plan.actors, 2), operator),
        faults=tuple(replace(one, at_ms=one.at_ms * SLOW_RUN_MS // plan.duration_ms) for one in plan.faults),
    )


def cluster_fault(rng: random.Random, kind: str, nodes: int, at_ms: int) -> Fault:
    """Draw the arguments of a fault, and the node that it hits."""
    return Fault(at_ms, kind, _arguments(rng, kind, nodes), rng.randrange(nodes))


def _arguments(rng: random.Random, kind: str, nodes: int) -> dict[str, Any]:
    if kind == "cut_off":
        return {
            "others": sorted(rng.sample(range(nodes), rng.choice((2, nodes, nodes)))),
            "ways": rng.choice(("both", "both", "in", "out")),
            "for_ms": rng.choice(LASTS_MS),
            "holds": rng.random() < 0.5,
            "channel": rng.choice(CHANNELS),
        }
    if kind == "hung_disk":
        return {
            "operations": rng.choice((["write"], ["flush"], ["write", "flush"])),
            "path_part": rng.choice(("", "", "ranges", "raft")),
            "for_ms": rng.choice((*LASTS_MS, 3_000)),
        }
    if kind == "drift":
        return {"rate": rng.choice(CLOCK_RATES), "for_ms": rng.choice((*LASTS_MS, 3_000))}
    if kind in ("pause", "down", "busy", "lossy", "slow_disk"):
        return {"for_ms": rng.choice(LASTS_MS)}
    return fault_arguments(rng, kind)
