"""A commit takes one flush and two round trips, and no earlier step waits for a flush (C4 in docs/design.md)."""

from __future__ import annotations

from itertools import islice
from unittest.mock import patch

import pytest

from raftish.core.config import Config
from raftish.core.messages import AppendRequest
from tests.simulation.cluster.harness import sim_ranges
from tests.simulation.cluster.harness.sim_ranges import SimRanges
from tests.simulation.cluster.harness.sim_transactors import PARTITIONS, GivenUp, Transactor, all_seen, check
from tests.simulation.cluster.mutants import txn_mutants
from wire.apis import ApiKey
from wire.errors import ErrorCode

FLUSH_MS = 40
ROUND_TRIP_MS = 2


class Scene:
    """Six partitions with leaders on all three nodes. Processing and the client's own network take no time."""

    def __init__(self, protocol):
        cluster = self.cluster = SimRanges(3, flush_linger_ms=100)
        cluster.create_topic("t", len(PARTITIONS))
        cluster.whole()
        cluster.shard_of("g")  # The first use of a shard waits for a flush.
        self.leaders = {partition: cluster.leader("t", partition)[0] for partition in PARTITIONS}
        assert set(self.leaders.values()) == set(cluster.names)
        cluster.link_delay_ms = lambda: ROUND_TRIP_MS / 2
        for disk in cluster.disks.values():
            disk.flush_delay_ms = FLUSH_MS
        self.producer = Transactor(cluster, "x", "t", PARTITIONS, protocol)
        list(self.producer.begin())
        cluster.advance(500)

    def timed(self, steps):
        scheduler = self.cluster.scheduler
        began_ms = scheduler._now_ms
        list(steps)
        return scheduler._now_ms - began_ms

    def commit_offsets(self):
        """Yield after each request."""
        producer = self.producer
        whose = {
            "transactional_id": producer.name,
            "producer_id": producer.producer_id,
            "producer_epoch": producer.epoch,
            "group_id": "g",
        }
        if producer.protocol == 1:
            assert producer.ask(ApiKey.ADD_OFFSETS_TO_TXN, 3, **whose).error_code is ErrorCode.none
            yield
        partitions = ({"partition_index": 0, "committed_offset": 7, "committed_metadata": ""},)
        answer = producer.ask(
            ApiKey.TXN_OFFSET_COMMIT,
            5 if producer.protocol == 2 else 3,
            **whose,
            generation_id=-1,
            member_id="",
            topics=({"name": "t", "partitions": partitions},),
        )
        assert answer.topics[0].partitions[0].error_code is ErrorCode.none
        yield

    def transact(self):
        """Write twice to each partition and commit. Return the durations of the earlier steps and of the commit."""
        producer = self.producer
        steps = [self.timed(producer.add(PARTITIONS))] if producer.protocol == 1 else []
        wrote = {partition: [] for partition in PARTITIONS}
        for partition in 2 * PARTITIONS:
            producer.count += 1
            wrote[partition].append(b"%d" % producer.count)
            steps.append(self.timed(producer.write(partition, wrote[partition][-1:])))
        requests = self.commit_offsets()
        steps += [self.timed(islice(requests, 1)) for _ in range(2)]
        commit_ms = self.timed(producer.end(True))
        producer.committed.append(wrote)
        return steps, commit_ms


@pytest.mark.parametrize("protocol", [1, 2])
def test_commit_takes_one_flush_and_two_round_trips(protocol):
    scene = Scene(protocol)
    # The first transaction of a producer, one that follows at once, and one after a long pause.
    for pause_ms in (0, 0, 7_000):
        scene.cluster.advance(pause_ms)
        steps, commit_ms = scene.transact()
        assert max(steps) <= 3 * ROUND_TRIP_MS
        assert FLUSH_MS < commit_ms <= FLUSH_MS + 2 * ROUND_TRIP_MS
    check([scene.producer], all_seen(scene.cluster))


@pytest.mark.parametrize("flush_ms", [15, 90, 150])
def test_resolution_starts_no_flush_between_consecutive_commits(flush_ms):
    with patch.object(sim_ranges, "RAFT", Config()):  # The simulator's Raft would resend after 100 ms.
        scene = Scene(2)
    producer = scene.producer
    for disk in scene.cluster.disks.values():
        disk.flush_delay_ms = flush_ms
    for _ in range(20):
        for partition in (0, 2, 4):
            scene.timed(producer.write(partition, [b"v"]))
        assert scene.timed(producer.end(True)) <= flush_ms + 2 * ROUND_TRIP_MS


@pytest.mark.parametrize("commits", [False, True])
def test_writes_behind_a_barrier_share_one_append_and_do_not_delay_a_commit(commits):
    scene = Scene(2)
    cluster, leader = scene.cluster, scene.leaders[0]
    writers = [Transactor(cluster, f"w{number}", "t", PARTITIONS, 2) for number in range(4)]
    for one in (*writers, scene.producer):
        list(one.begin())
        list(one.write(0, [b"joined"]))
    cluster.advance(1_000)
    group, appends = cluster.members[leader].topics.get("t").group_of(0), []

    def count(node, number, message):
        if number == group and isinstance(message, AppendRequest) and message.entries:
            appends.append(len(message.entries))

    cluster.lost = count
    clients = [cluster.client(leader) for _ in writers]
    for one, client in zip(writers, clients, strict=True):
        version, fields = one.to_write(0, [b"v"], 1)
        client.send(ApiKey.PRODUCE, version, **fields)
        cluster.advance(ROUND_TRIP_MS / 20)
    if commits:
        assert scene.timed(scene.producer.end(True)) <= FLUSH_MS + 2 * ROUND_TRIP_MS
    else:
        cluster.advance(2 * ROUND_TRIP_MS)
    assert all(client.answers for client in clients)
    # Only a flush takes the second append to the follower that answered last.
    assert appends == ([1, 1, 4, 4] if commits else [1, 1, 3])


def test_flushing_each_write_at_once_makes_the_commit_wait_for_a_second_flush():
    with txn_mutants.flushes_transactional_writes_at_once():
        _, commit_ms = Scene(2).transact()
    assert commit_ms > FLUSH_MS + 2 * ROUND_TRIP_MS


def test_write_of_an_open_transaction_is_flushed_after_the_linger_time():
    scene = Scene(2)
    scene.timed(scene.producer.write(0, [b"open"]))
    scene.cluster.advance(100 + FLUSH_MS + ROUND_TRIP_MS)
    assert scene.cluster.read(scene.leaders[0], "t", 0)[1] == [b"open"]


def test_describe_producers_sees_a_transaction_whose_write_is_not_flushed_yet():
    scene = Scene(2)
    scene.timed(scene.producer.write(0, [b"open"]))
    topics = ({"name": "t", "partition_indexes": (0,)},)
    answer = scene.cluster.ask(scene.leaders[0], ApiKey.DESCRIBE_PRODUCERS, 0, topics=topics)
    (producer,) = answer.topics[0].partitions[0].active_producers
    assert producer.current_txn_start_offset == 0


def test_administrator_aborts_a_transaction_whose_write_is_not_flushed_yet():
    scene = Scene(2)
    producer = scene.producer
    scene.timed(producer.write(0, [b"open"]))
    marker = {
        "producer_id": producer.producer_id,
        "producer_epoch": producer.epoch,
        "transaction_result": False,
        "topics": ({"name": "t", "partition_indexes": (0,)},),
        "coordinator_epoch": -1,
    }
    answer = scene.cluster.ask(scene.leaders[0], ApiKey.WRITE_TXN_MARKERS, 1, markers=(marker,))
    assert answer.markers[0].topics[0].partitions[0].error_code is ErrorCode.none
    with pytest.raises(GivenUp):
        list(producer.end(True))
