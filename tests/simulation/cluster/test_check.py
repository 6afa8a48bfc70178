"""Tests of what `sealog check` reports about a node's data directory, apart from its segments."""

from __future__ import annotations

import random

import pytest

from broker.cli.offline.check import check_node
from broker.metadata.data_directory import HARD_STATES, METADATA_DIRECTORY
from broker.metadata.records import directory
from broker.replicas.raft.hard_states import SLOT_BYTES, HardStateTable
from broker.replicas.raft.metadata_group import METADATA_GROUP
from raftish.core.entries import HardState
from storage.segment.files import delete_files
from tests.simulation.cluster.harness.sim_ranges import Operator, SimRanges, topic_ranges
from tests.simulation.cluster.harness.sim_transactors import PARTITIONS, Transactor, take_turns
from tests.simulation.cluster.test_moves import written
from tests.support.campaigns import sized
from tests.support.sim.loop import SimScheduler


def findings(disk):
    return list(check_node(disk))


def damage(disk):
    return [str(one) for one in findings(disk) if one.damaged]


def stopped(seed=1, **config):
    """Return a cluster with some ranges, and the disk of its node 0 after a power cut."""
    cluster = SimRanges(seed, **config)
    cluster.create_topic("t", 6)
    written(cluster, "t", 6)
    cluster.whole()
    cluster.cut_power(0)
    return cluster, cluster.disks[0].crash(seed)


def test_healthy_data_directory_passes():
    _, disk = stopped()
    assert not damage(disk)
    assert [one.status for one in findings(disk)] == ["ok", "ok"]
    assert "hard states of 7 Raft groups" in str(findings(disk)[0])


def test_missing_hard_state_file_is_damage():
    _, disk = stopped()
    disk.remove(HARD_STATES)
    assert damage(disk) == [f"{HARD_STATES}: corrupt (the file is missing, but the node has replicas)"]


@pytest.mark.parametrize("seed", range(sized(2, soak=4)))
def test_power_cut_is_not_reported_as_damage(seed):
    """The power is cut during elections, replica moves and transactions."""
    cluster = SimRanges(seed, snapshot_log_bytes=20_000)
    rng = random.Random(seed)
    cluster.create_topic("t", 6)
    operator = Operator(cluster)
    operator.wants("add", 3)
    cluster.come(3, [0])
    transactors = [Transactor(cluster, f"x{n}", "t", PARTITIONS, 1 + n % 2) for n in range(3)]

    def cut():
        operator.step()
        if len(cluster.members) == len(cluster.names):
            node = rng.choice(cluster.names)
            cluster.cut_power(node)
            for one in range(3):
                found = damage(cluster.disks[node].crash(rng.random(), keep=("random", "all", "none")[one]))
                assert not found
            cluster.disks[node] = cluster.disks[node].crash(rng.random())
            assert not damage(cluster.disks[node])
        cluster.heal()
        cluster.scheduler.call_later(rng.randint(5, 400), cut)

    cluster.scheduler.call_later(100, cut)
    take_turns(cluster.rng, transactors, 25)


def test_each_kind_of_damage_is_reported():
    cluster = SimRanges(3)
    cluster.create_topic("t", 6)
    written(cluster, "t", 6, count=60)
    for _ in range(2):
        # Force elections, so that terms rise and the metadata log records a durable watermark.
        cluster.cut_power(cluster.controller().node_id)
        cluster.advance(2000)
        cluster.heal()
        cluster.whole()
        cluster.create_topic("u", 1)
        cluster.advance(2000)
    cluster.cut_power(0)
    disk = cluster.disks[0].crash(1, keep="all")
    group = min(topic_ranges(cluster.members[1]))
    for harm, said in (
        (lambda one: one.overwrite(HARD_STATES, SLOT_BYTES + 4, b"\xff"), "damaged at byte"),
        (lambda one: delete_files(one, directory(group)), "are gone"),
        (lambda one: _promise(one, METADATA_GROUP), "the metadata group has term"),
        (lambda one: _promise(one, group), "in its hard state, but term"),
        (lambda one: one.open("RECOVERING", create=True).close(), "was interrupted"),
    ):
        harmed, disk = disk.crash(1, keep="all"), disk.crash(1, keep="all")
        harm(harmed)
        found = damage(harmed)
        assert len(found) == 1, (said, found, findings(harmed))
        assert said in found[0]


def _promise(disk, group):
    """Overwrite the group's hard state with a term lower than the one in its log."""
    places = HardStateTable(disk, SimScheduler(), HARD_STATES)
    places.recover(
        group, places.since(group), HardState(0, None) if group == METADATA_GROUP else HardState(0, 1)
    )
    places.flush()
    places.close()


@pytest.mark.parametrize("position", [0, -1], ids=["sealed", "active"])
def test_damaged_metadata_is_reported(position):
    cluster = SimRanges(2)
    cluster.controller().metadata.snapshot()
    for number in range(4):
        cluster.create_topic(f"t{number}", 2)
    cluster.cut_power(0)
    disk = cluster.disks[0].crash(2)
    assert not damage(disk)
    path = f"{METADATA_DIRECTORY}/{disk.list(METADATA_DIRECTORY)[position]}"
    disk.overwrite(path, 4200, b"\xff\xfe\xfd")
    assert damage(disk)
    assert all(path in finding for finding in damage(disk))
