"""Simulates replicated ranges on three and five nodes, with and without planted faults.

For more seeds, set SEALOG_RANGE_SEEDS=2000.
"""

from __future__ import annotations

from collections import Counter

import pytest

from raftish.core.raft import NotLeader
from tests.simulation.raft.checker import Violation
from tests.simulation.raft.range_mutants import MUTANTS, WITHIN, run, search
from tests.simulation.raft.ranges import RangeSimulation
from tests.simulation.raft.retention import RetentionSimulation
from tests.support.campaigns import campaign_size
from wire.errors import ErrorCode, KafkaError

SEEDS = campaign_size("SEALOG_RANGE_SEEDS", 40, soak=80)


def test_nothing_acknowledged_is_lost_and_all_replicas_agree() -> None:
    counts: Counter[str] = Counter()
    acknowledged = segments = 0
    for seed in range(SEEDS):
        world = RangeSimulation(seed, voters=5 if seed % 5 == 4 else 3)
        try:
            world.live_through(700)
        except BaseException as error:
            raise AssertionError(f"seed {seed}: {error}") from error
        counts += world.counts
        acknowledged += sum(len(client.acknowledged) for client in world.clients)
        segments += len(world.members[1].replica.segments)
    print(counts, acknowledged, segments)
    assert acknowledged > 30 * SEEDS
    assert segments > 3 * SEEDS
    assert counts["recoveries"] > 7 * SEEDS, "each node recovers at the start, at the end, and after crashes"
    assert counts["truncations"] > SEEDS // 4
    assert counts["rolls undone"] > SEEDS // 40


def test_replicas_agree_after_retention_and_downtime() -> None:
    counts: Counter[str] = Counter()
    acknowledged = 0
    for seed in range(SEEDS):
        world = RetentionSimulation(seed, voters=5 if seed % 5 == 4 else 3)
        try:
            world.live_through(900)
        except BaseException as error:
            raise AssertionError(f"seed {seed}: {error}") from error
        counts += world.counts
        acknowledged += sum(len(client.acknowledged) for client in world.clients)
    print(counts, acknowledged)
    assert acknowledged > 30 * SEEDS
    assert counts["dropped"] > 2 * SEEDS
    assert counts["restores"] > SEEDS // 6
    assert counts["begun"] > counts["restores"], "some were cut short"


@pytest.mark.parametrize("mutant", MUTANTS, ids=lambda mutant: mutant.name)
def test_a_planted_fault_is_found(mutant) -> None:
    search(mutant, mutant.first_seed, WITHIN)


def test_the_same_seeds_pass_without_a_planted_fault() -> None:
    for mutant in MUTANTS:
        if mutant.on_a_disk:
            run(mutant.first_seed, on_a_disk=True)


def quiet(voters=3, **more):
    world = RangeSimulation(3, voters, **more)
    world.scheduler.run_until(lambda: len(world.leaders()) == 1, max_ms=5000)
    world.scheduler.advance(100)
    return world


def test_a_commit_is_one_append_and_one_flush_on_each_node() -> None:
    world = quiet()
    leader = world.leaders()[0]
    path = leader.replica.active.path
    flushes = {node.name: node.disk.flushes[path] for node in world.members.values()}
    client = world.clients[3]
    world.faulty = True
    for partition in range(3):
        client.open[partition] = client._batch(partition)
        client._send(leader, partition)
    world.scheduler.run_until(lambda: client.is_idle, max_ms=1000)
    world.scheduler.advance(20)
    assert len(client.acknowledged) == 3
    for node in world.members.values():
        assert node.disk.flushes[path] == flushes[node.name] + 1


def test_a_follower_can_be_read_and_not_written() -> None:
    world = quiet()
    leader = world.leaders()[0]
    client = world.clients[3]
    world.faulty = True
    client.open[0] = client._batch(0)
    header, data, _ = client.open[0]
    client._send(leader, 0)
    world.scheduler.run_until(lambda: client.is_idle, max_ms=1000)
    world.scheduler.advance(60)
    for node in world.members.values():
        assert len(world.read(node, 0, whole=True)) == 1
        if node is leader:
            continue
        with pytest.raises(KafkaError) as refused:
            node.replica.append(0, header, data)
        assert refused.value.code is ErrorCode.not_leader_or_follower
        with pytest.raises(NotLeader):
            node.range.group.propose([b""])


def test_waiters_at_an_isolated_leader_get_an_error() -> None:
    world = quiet()
    leader = world.leaders()[0]
    others = [node for node in world.members.values() if node is not leader]
    world.isolate(leader.name)
    header, data, _ = world.clients[3]._batch(0)
    told = []
    appended = leader.replica.append(0, header, data)
    leader.replica.when_durable(appended.lsn, told.append)
    world.scheduler.run_until(lambda: told, max_ms=1000)
    assert told[0].code is ErrorCode.not_leader_or_follower
    assert leader.replica.partition(0).end_offset == appended.last_offset + 1
    world.scheduler.run_until(lambda: any(node.replica.leads for node in others), max_ms=2000)
    world.cut.clear()
    world.scheduler.run_until(lambda: leader.replica.partition(0).end_offset == 0, max_ms=2000)
    assert leader.replica.partition(0).epochs == []


def test_the_checker_detects_a_log_that_no_leader_wrote() -> None:
    world = quiet()
    node = world.members[1]
    world.crash(1, power_cut=True, keep="all")
    assert len(node.device.entries) >= 1
    node.device.entries = node.device.entries + node.device.entries[-1:]
    with pytest.raises(Violation, match="has lost entries"):
        world.start(1)
