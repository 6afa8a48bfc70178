"""Faults that never heal. More seeds: `./run simulate --mode liveness`, or `--mode long`."""

from __future__ import annotations

from collections.abc import Iterator
from itertools import permutations
from unittest.mock import patch

import pytest

from broker.replicas.raft.peer_links import PeerLinks
from storage.io.stall_detector import StallDetector
from tests.simulation.detection import must_be_found
from tests.simulation.engine import simulation
from tests.simulation.engine.cluster_machine import RAFT
from tests.simulation.engine.modes import Case
from tests.simulation.engine.mutants import NEED_LONG_MODE, planted
from tests.simulation.engine.plan import FOREVER_MS, Fault, Plan
from tests.simulation.engine.simulation import Run
from tests.simulation.engine.world import quiet_logging
from tests.support.campaigns import campaign_size

ALL_WAYS = list(permutations(range(3), 2))


@pytest.fixture
def run() -> Iterator[Run]:
    """Three idle nodes that each lead a topic. Node 0 is the one that may stay faulty."""
    topics: dict = {name: (1, {}) for name in "abc"}
    with quiet_logging():
        run = Run(Plan(1, 0, {}, {}, 0.5, 0.2, topics, (), (), nodes=3, minority=[0]), keep_log=False)
        assert run.setup()
        run.world.advance(500)
        assert all(map(led_by(run).count, range(3)))
        yield run


def led_by(run: Run) -> list[int]:
    return [one.leader for one in run.world.machines[2].member.view.ranges()]


def terms(run: Run) -> list[int]:
    return [group.raft.term for one in run.world.machines for group in one.member.host.groups.values()]


def problems(run: Run, node: int) -> list[str]:
    return [one.message for one in run.world.machines[node].member.monitor.probe.faults()]


def cut(run: Run, ways: list[tuple[int, int]], channel: str) -> None:
    run.world.block(ways, FOREVER_MS, holds=False, channel=channel)


def assert_heals(run: Run) -> None:
    run.nemesis.heal()
    run.world.advance(1_500)
    assert [problems(run, node) for node in range(3)] == [[], [], []]
    assert not any(one.member.view.down_nodes() for one in run.world.machines)
    assert not run.world.faults_found


@pytest.mark.parametrize("ways", [[(0, 1), (0, 2)], [(1, 0), (2, 0)]], ids=["outgoing", "incoming"])
def test_a_node_with_udp_but_no_tcp_loses_its_ranges(run: Run, ways: list[tuple[int, int]]) -> None:
    cut(run, ways, "streams")
    assert run.makes_progress(), run.world.faults_found
    # Election timeouts are random, so a shard that the client does not use may be the last to elect a leader.
    run.world.advance(RAFT.election_timeout_ms)
    assert 0 not in led_by(run)
    sender, receiver = ways[0]
    assert f"node {receiver} receives UDP from node {sender}, but nothing over TCP" in problems(run, receiver)
    assert_heals(run)


@pytest.mark.parametrize("ways", [ALL_WAYS, [(0, 1), (0, 2)]], ids=["everywhere", "one way"])
def test_leaders_are_stable_without_udp(run: Run, ways: list[tuple[int, int]]) -> None:
    before = terms(run)
    cut(run, ways, "datagrams")
    run.world.advance(4_000)
    assert terms(run) == before
    assert "node 1 receives no UDP from node 0, so their heartbeats use TCP" in problems(run, 1)
    assert run.makes_progress(), run.world.faults_found
    assert_heals(run)


@pytest.mark.parametrize("ways", [[(0, 1), (1, 0)], [(0, 1)]], ids=["both ways", "one way"])
def test_a_third_node_forwards_between_two_that_are_cut_off(run: Run, ways: list[tuple[int, int]]) -> None:
    cut(run, ways, "all")
    run.world.advance(3_500)
    assert problems(run, 0) == ["node 0 reaches node 1 only through node 2"]
    assert not any(one.member.view.down_nodes() for one in run.world.machines)
    assert run.makes_progress(), run.world.faults_found
    assert_heals(run)


@pytest.mark.parametrize("operation", ["write", "flush"])
def test_a_leader_whose_disk_hangs_steps_down_and_reports_it(run: Run, operation: str) -> None:
    machine = run.world.machines[0]
    machine.disk.hang([operation], "ranges")
    assert run.makes_progress(), run.world.faults_found
    run.world.advance(2_500)
    assert not machine.member.replica_manager.led()
    for node in range(3):
        assert [one.partition(" has ")[0] for one in problems(run, node)] == ["the disk of node 0"]
    assert_heals(run)


def test_a_commit_that_needs_a_dead_node_holds_back_readers_until_its_timeout() -> None:
    down = Fault(0, "down", {"for_ms": FOREVER_MS}, 0)
    result = simulation.simulate(Plan(1, 3_000, {}, {}, 0.5, 0.2, {}, (), (down,), nodes=3, minority=[0]))
    assert not result.violations
    assert result.stats["reads held back by a stranded transaction"]
    assert result.stats["readers released from a stranded transaction"]


def test_commits_continue_through_a_node_whose_clock_stays_hours_behind() -> None:
    slow = Fault(0, "clock", {"by_ms": -7_200_000}, 0)
    plan = Plan(1, 1_000, {}, {}, 0.5, 0.2, {"t": (3, {})}, (), (slow,), nodes=3, minority=[0])
    result = simulation.simulate(plan)
    assert not result.violations
    assert result.stats["liveness checks passed"]


@pytest.mark.parametrize(("owner", "detector"), [(PeerLinks, "_is_silent"), (StallDetector, "is_stalled")])
def test_the_liveness_check_fails_if_a_fault_is_not_detected(run: Run, owner: type, detector: str) -> None:
    if owner is PeerLinks:
        cut(run, [(0, 1), (0, 2)], "streams")
    else:
        run.world.machines[0].disk.hang(["write"], "ranges")
    with patch.object(owner, detector, lambda *_: False), patch.object(simulation, "PROGRESS_MS", 8_000):
        assert not run.makes_progress()


@pytest.mark.parametrize(
    ("mode", "seeds"),
    [
        ("liveness", campaign_size("SEALOG_LIVENESS_SEEDS", 4, soak=100)),
        ("long", campaign_size("SEALOG_LONG_SEEDS", 1, soak=20)),
    ],
)
def test_no_seed_finds_a_violation(mode: str, seeds: int) -> None:
    for seed in range(seeds):
        case = Case(seed, 3, mode)
        assert not case.run().violations, case.command


@pytest.mark.soak
@pytest.mark.parametrize("name", NEED_LONG_MODE)
def test_long_seeds_find_a_planted_fault(name: str) -> None:
    def run_seed(seed: int) -> None:
        assert not (violations := Case(seed, 3, "long").run().violations), violations

    must_be_found(run_seed, lambda: planted(name), 0, 100)
