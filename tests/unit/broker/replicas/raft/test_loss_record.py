"""A restarted node keeps its open transactions only if it can prove that it has all their writes."""

from __future__ import annotations

import errno
from unittest.mock import Mock, patch

import pytest

from broker.replicas.raft import loss_record
from broker.replicas.raft.loss_record import INTERVAL_MS, PATHS, LossRecord
from storage.segment.format import CorruptLog
from tests.support.sim.deployment import NODE_COUNTS, Deployment
from tests.support.sim.disk import SimMemory
from tests.support.sim.layout import directory_of
from tests.support.sim.node import SimNode
from tests.support.sim.producer import Producer, create_topic, read_all
from wire.errors import ErrorCode


def open_transaction(world: SimNode) -> Producer:
    create_topic(world.client(), "t")
    producer = Producer(world.client(), "p")
    producer.init()
    assert producer.send("t", {0: [b"a"]}) == {0: ErrorCode.none}
    return producer


def commits(world: SimNode, producer: Producer) -> bool:
    producer.client = world.client()
    is_committed = producer.end() is ErrorCode.none
    assert read_all(world.client(), "t", 0)[0] == ([b"a"] if is_committed else [])
    return is_committed


@pytest.fixture
def world() -> SimNode:
    return SimNode(flush_linger_ms=60_000)


@pytest.mark.parametrize("nodes", NODE_COUNTS)
@pytest.mark.parametrize("write_delay_ms", [0, 3])
@pytest.mark.parametrize("is_lost", [True, False])
def test_a_remount_aborts_a_transaction_if_it_loses_its_write(
    nodes: int, write_delay_ms: int, is_lost: bool
) -> None:
    brokers = Deployment(nodes, flush_linger_ms=60_000)
    brokers.add_topic("t")
    disks = [brokers.disk(node) for node in brokers.nodes]
    for disk in disks:
        disk.write_delay_ms = lambda _: write_delay_ms
    producer = Producer(brokers.coordinator("p"), "p")
    producer.init()
    producer.client = brokers.leader()
    assert producer.send("t", {0: [b"the value"]}) == {0: ErrorCode.none}
    lost = {
        path
        for disk in disks
        for path in disk.unflushed()
        if is_lost and path.endswith(".seg") and b"the value" in disk.content(path)
    }

    def keep(path: str) -> str:
        return "none" if path in lost else "all"

    if brokers.is_cluster:
        for node in brokers.nodes:
            brokers.cluster.cut_power(node)
            brokers.cluster.disks[node] = disks[node].remount(0, keep=keep)
            brokers.cluster.start(node, reboot=False)
    else:
        brokers.single.remount(keep=keep)
    producer.client = brokers.coordinator("p")
    assert producer.end() is (ErrorCode.transaction_abortable if is_lost else ErrorCode.none)


def test_a_loss_is_remembered_by_a_process_that_dies_before_it_opens_the_replica(world: SimNode) -> None:
    producer, directory = open_transaction(world), directory_of(world, "t")
    with patch("broker.app.cluster_node.ClusterNode.start", side_effect=EOFError), pytest.raises(EOFError):
        world.remount(keep=lambda path: "none" if path.startswith(directory) else "all")
    world.kill()
    assert not commits(world, producer)


def test_a_new_container_has_no_proof(world: SimNode) -> None:
    producer = open_transaction(world)
    world.disk.memory.regions.clear()
    world.kill()
    assert not commits(world, producer)


@pytest.mark.parametrize("is_full", [True, False])
def test_shared_memory_grows_or_stops_being_proof(is_full: bool, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(loss_record, "_FIRST_SLOTS", 3)
    world = SimNode()
    with monkeypatch.context() as patches:
        if is_full:
            patches.setattr(SimMemory, "extend", Mock(side_effect=OSError(errno.ENOSPC, "full")))
        producer = open_transaction(world)
    world.kill()
    assert commits(world, producer) != is_full


@pytest.mark.parametrize("path", PATHS)
def test_damage_to_one_copy_does_not_bring_back_a_clean_stop(world: SimNode, path: str) -> None:
    world.restart()
    producer = open_transaction(world)
    world.disk.overwrite(path, 0, b"damage")
    assert LossRecord(world.disk).content.process_id
    world.cut_power(keep="all")
    assert not commits(world, producer)


def test_a_flushed_tail_that_is_gone_after_a_kill_is_damage(world: SimNode) -> None:
    producer, directory = open_transaction(world), directory_of(world, "t")
    (path,) = (f"{directory}/{name}" for name in world.disk.list(directory))
    before = world.disk.durable_content(path)
    assert commits(world, producer)
    world.disk.replace(path, before)
    with pytest.raises(CorruptLog, match="was durable up to"):
        world.kill()


def test_a_restored_backup_is_not_measured_against_later_ends(world: SimNode) -> None:
    producer = open_transaction(world)
    backup = world.disk.backup()
    assert commits(world, producer)
    world.scheduler.advance(2 * INTERVAL_MS)
    backup.memory, world.disks[0] = world.disk.memory, backup
    world.kill()
    assert read_all(world.client(), "t", 0)[0] == []
