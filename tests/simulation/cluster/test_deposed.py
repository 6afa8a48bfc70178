"""Tests that nothing relies on the answers of a leader that has been deposed and does not know it yet."""

from __future__ import annotations

import contextlib
from unittest.mock import patch

import pytest

from raftish.core.messages import AppendResponse, TimeoutNow, VoteRequest
from tests.simulation.cluster.harness.sim_ranges import SimRanges
from tests.simulation.cluster.harness.sim_transactors import (
    PARTITIONS,
    Transactor,
    coordinated_elsewhere,
    headers,
    judge,
)
from tests.simulation.cluster.mutants.txn_mutants import (
    answers_queries_without_a_barrier,
    answers_retries_from_memory,
    answers_without_a_barrier,
)
from tests.support.peer_messages import carried
from tests.support.sim.world import nothing_is_lost
from txn.messages import Join, Prepare, Query, Resolve, Scope
from wire.apis import ApiKey
from wire.errors import ErrorCode


class Scene:
    """A producer that has committed, and a partition, `place`, whose leader is not the coordinator."""

    def __init__(self, protocol=1):
        cluster = self.cluster = SimRanges(21)
        cluster.create_topic("t", 6)
        self.producer = Transactor(cluster, "x", "t", PARTITIONS, protocol)
        self.commit(dict.fromkeys(PARTITIONS, b"first"))
        cluster.run_until(lambda: not headers(cluster))
        cluster.advance(200)
        self.coordinator, self.place, self.leader = coordinated_elsewhere(cluster, "x")
        self.shard_group = cluster.shard_group("x")
        (self.third,) = set(cluster.names) - {self.coordinator, self.leader}
        self.group = cluster.members[self.leader].topics.get("t").group_of(self.place)
        self.beside = next(p for p in PARTITIONS if cluster.leader("t", p)[0] == self.coordinator)

    def add(self, *places):
        if self.producer.producer_id < 0:
            list(self.producer.begin())
        if self.producer.protocol == 1:
            list(self.producer.add(places))

    def write(self, values):
        self.add(*values)
        for place, value in values.items():
            list(self.producer.write(place, [value]))

    def end(self, values, *, commit):
        list(self.producer.end(commit))
        ended = self.producer.committed if commit else self.producer.aborted
        ended.append({place: [value] for place, value in values.items()})

    def commit(self, values):
        self.write(values)
        self.end(values, commit=True)

    def abort(self, values):
        self.write(values)
        self.end(values, commit=False)

    def commit_at(self, node):
        """Send one transactions v1 commit to `node`. Return the response, or None if none arrives."""
        producer = self.producer
        return producer.ask(
            ApiKey.END_TXN,
            3,
            node=node,
            transactional_id=producer.name,
            producer_id=producer.producer_id,
            producer_epoch=producer.epoch,
            committed=True,
        )

    @contextlib.contextmanager
    def unaware(self, node, group):
        """Keep `node` believing that it leads `group` while another node is elected, and yield the new leader.

        The node gets no messages or timer ticks for that group, as if it had just resumed from a pause.
        """
        cluster = self.cluster
        groups = {number: member.host.groups[group] for number, member in cluster.members.items()}
        with (
            patch.object(groups[node].raft, "step"),
            patch.object(groups[node].raft, "tick", return_value=False),
        ):
            # A real pause would also stop the node heartbeats, which wakes quiescent followers.
            cluster.advance(10)
            for number, member in cluster.members.items():
                groups[number].raft.node_lost(node, member.host.now_ms())
                member.host.wake(groups[number])
            cluster.run_until(lambda: sum(one.raft.is_leader for one in groups.values()) == 2)
            cluster.advance(100)
            yield next(number for number, one in groups.items() if one.raft.is_leader and number != node)

    def deliver_timeout_now_late(self, node, group):
        """Hold TimeoutNow back until `node` abandons its transfer, isolate `node`, and deliver the message.

        Returns the node that leads the Raft group among the others.
        """
        cluster, held, over = self.cluster, [], []

        def hold(sender, number, message):
            if isinstance(message, TimeoutNow):
                held.append(message)
            return isinstance(message, TimeoutNow)

        cluster.lost = hold
        cluster.members[node].leaderships.transfer_leadership(group, self.third, lambda: over.append(True))
        cluster.run_until(lambda: over)
        cluster.advance(200)
        cluster.lost = nothing_is_lost
        cluster.isolate(node)
        cluster.members[self.third].received(group, held[0])
        others = {name: one.host.groups[group].raft for name, one in cluster.members.items() if name != node}
        cluster.run_until(lambda: any(raft.is_leader for raft in others.values()))
        cluster.advance(100)
        return next(name for name, raft in others.items() if raft.is_leader)

    def commit_offset(self, node, offset):
        partition = {"partition_index": 0, "committed_offset": offset, "committed_metadata": ""}
        answer = self.cluster.ask(
            node,
            ApiKey.OFFSET_COMMIT,
            8,
            group_id="x",
            generation_id_or_member_epoch=-1,
            member_id="",
            topics=({"name": "t", "partitions": (partition,)},),
        )
        assert answer.topics[0].partitions[0].error_code is ErrorCode.none

    def judge(self):
        self.cluster.lost = nothing_is_lost
        self.cluster.heal()
        judge(self.cluster, [self.producer])


def is_question(message):
    return bool(carried(message, Join))


@pytest.mark.parametrize("protocol", [1, 2])
def test_write_verified_during_a_coordinator_transfer_is_part_of_the_commit(protocol):
    """A range leader's request reaches the old coordinator right after the successor's vote request."""
    scene = Scene(protocol)
    cluster, producer = scene.cluster, scene.producer
    scene.write({scene.beside: b"second"})
    scene.add(scene.place)
    old = cluster.members[scene.coordinator]
    received, unread = old.received, []

    def busy(group, message):
        if isinstance(message, VoteRequest) or is_question(message):
            unread.append((group, message))
        elif isinstance(message, AppendResponse):
            received(group, message)

    client = cluster.client(scene.leader)
    version, fields = producer.to_write(scene.place, [b"second"], producer.take(scene.place, [b"second"]))
    with patch.object(old, "received", busy), patch.object(old, "received_beats"):
        number = client.send(ApiKey.PRODUCE, version, **fields)
        old.leaderships.transfer_leadership(scene.shard_group, scene.third)
        cluster.run_until(lambda: len(unread) == 2)
        cluster.advance(10)
    for group, message in sorted(unread, key=lambda one: is_question(one[1])):
        received(group, message)
    cluster.run_until(lambda: number in client.answers)
    scene.end({scene.beside: b"second", scene.place: b"second"}, commit=True)
    (transaction,) = cluster.shard_of("x").coordinator.table
    topic = cluster.controller().topics.get("t")
    assert set(transaction.joined) == {topic.group_of(scene.beside), scene.group}
    # A leader that missed the commit would attribute the next transaction's batches to this one.
    cluster.run_until(lambda: not headers(cluster))
    scene.commit({scene.place: b"third"})
    scene.judge()


def test_deposed_leader_rejects_writes_after_the_transaction_ended_at_its_successor():
    scene = Scene()
    producer = scene.producer
    scene.write({scene.place: b"aborted"})
    with scene.unaware(scene.leader, scene.group):
        scene.end({scene.place: b"aborted"}, commit=False)
        scene.add(scene.place)
        assert producer.produce(scene.place, [b"lost"], node=scene.leader) is not ErrorCode.none
    scene.end({scene.place: b"lost"}, commit=False)
    scene.judge()


def offset_fetch_after_a_late_timeout_now():
    scene = Scene()
    # Any other node would wait for the controller, even without the barrier of its shard.
    while (controller := scene.cluster.controller()).node_id != scene.coordinator:
        controller.transfer_leadership(scene.coordinator)
        scene.cluster.advance(100)
    scene.commit_offset(scene.coordinator, 10)
    successor = scene.deliver_timeout_now_late(scene.coordinator, scene.shard_group)
    scene.commit_offset(successor, 20)
    topics = ({"name": "t", "partition_indexes": (0,)},)
    answer = scene.cluster.ask(scene.coordinator, ApiKey.OFFSET_FETCH, 7, group_id="x", topics=topics)
    assert answer is None or answer.error_code is not ErrorCode.none, "the old leader answered"


def commit_after_a_late_timeout_now():
    """The old coordinator would take this EndTxn for a retry of the last commit that it knows."""
    scene = Scene()
    successor = scene.deliver_timeout_now_late(scene.coordinator, scene.shard_group)
    with patch.object(scene.cluster, "coordinator", return_value=successor):
        scene.add(scene.place)
    assert scene.producer.produce(scene.place, [b"open"], node=scene.leader) is ErrorCode.none
    answer = scene.commit_at(scene.coordinator)
    assert answer is None or answer.error_code is not ErrorCode.none, "the old leader answered"
    scene.cluster.heal()
    scene.end({scene.place: b"open"}, commit=True)
    scene.judge()


def list_offsets_after_a_late_timeout_now():
    scene = Scene()
    scene.deliver_timeout_now_late(scene.leader, scene.group)
    partition = {"partition_index": scene.place, "current_leader_epoch": -1, "timestamp": -1}
    topics = ({"name": "t", "partitions": (partition,)},)
    answer = scene.cluster.ask(scene.leader, ApiKey.LIST_OFFSETS, 5, replica_id=-1, topics=topics)
    assert answer is None or answer.topics[0].partitions[0].error_code is not ErrorCode.none, (
        "the old leader answered"
    )


def fetch_beyond_the_end_of_a_deposed_leader():
    scene = Scene(2)
    cluster = scene.cluster
    with scene.unaware(scene.leader, scene.group) as successor:
        assert scene.producer.produce(scene.place, [b"beyond"], node=successor) is ErrorCode.none
        answer = cluster.fetch(scene.leader, "t", scene.place, 2)
    assert answer is None or answer.error_code is not ErrorCode.offset_out_of_range, "the old leader answered"


def commit_at_a_deposed_coordinator_with_a_frozen_clock():
    scene = Scene()
    host = scene.cluster.members[scene.coordinator].host
    with (
        patch.object(host, "now_ms", return_value=host.now_ms()),
        scene.unaware(scene.coordinator, scene.shard_group) as successor,
    ):
        with patch.object(scene.cluster, "coordinator", return_value=successor):
            scene.write({scene.place: b"open"})
        answer = scene.commit_at(scene.coordinator)
    assert answer is None or answer.error_code is not ErrorCode.none, "the old leader answered"
    scene.end({scene.place: b"open"}, commit=True)
    scene.judge()


@pytest.mark.parametrize(
    "scenario",
    [
        fetch_beyond_the_end_of_a_deposed_leader,
        commit_at_a_deposed_coordinator_with_a_frozen_clock,
        offset_fetch_after_a_late_timeout_now,
        commit_after_a_late_timeout_now,
        list_offsets_after_a_late_timeout_now,
    ],
)
def test_deposed_leader_answers_nothing_from_memory(scenario):
    scenario()
    with (
        answers_without_a_barrier(),
        answers_retries_from_memory(),
        pytest.raises(AssertionError, match="old leader answered"),
    ):
        scenario()


def test_deposed_coordinator_does_not_abort_a_transaction_of_its_successor():
    def scenario():
        scene = Scene(2)
        cluster = scene.cluster
        old = cluster.shard_of("x")
        with scene.unaware(scene.coordinator, scene.shard_group):
            scene.write({scene.place: b"open"})
            participant = cluster.members[scene.leader].transactions.participants.get(scene.group)
            (writer,) = participant.writers.values()
            query = Query(old.number, scene.group, participant.scope.term, 0, [writer.key])
            old.coordinator.receive(query, lambda status: participant.receive(status, None))
            cluster.advance(50)
        scene.end({scene.place: b"open"}, commit=True)
        scene.judge()

    scenario()
    with (
        answers_queries_without_a_barrier(),
        pytest.raises(AssertionError, match="committed records are missing"),
    ):
        scenario()


@pytest.mark.parametrize("kind", [Prepare, Resolve])
def test_deposed_leader_does_not_answer_for_the_current_leader(kind):
    scene = Scene()
    cluster, answers, key = scene.cluster, [], (7, 0, 1)
    joined = Scope(scene.group, b"", scene.place, scene.place, 0)
    request = (
        Prepare(scene.group, joined, [key]) if kind is Prepare else Resolve(scene.group, joined, [key], False)
    )
    with scene.unaware(scene.leader, scene.group) as successor:
        for node in (scene.leader, successor):
            participant = cluster.members[node].transactions.participants.get(scene.group)
            participant.receive(request, lambda _, n=node: answers.append(n))
        cluster.advance(50)
    assert answers == [successor]


def test_producer_keeps_its_sequence_numbers_when_a_leader_fails_during_an_abort():
    """Under transactions v1 sequence numbers continue across transactions, and a gap is fatal to the producer."""
    scene = Scene()
    cluster = scene.cluster
    scene.write({scene.place: b"aborted"})
    cluster.scheduler.call_later(1, cluster.cut_power, scene.leader)
    scene.end({scene.place: b"aborted"}, commit=False)
    cluster.advance(100)
    scene.commit({scene.place: b"next"})
    scene.judge()


def test_end_txn_delayed_at_another_node_does_not_end_the_next_transaction():
    """While the node was paused, the producer may have committed at the coordinator and begun a new transaction."""
    scene = Scene()
    scene.write({scene.place: b"aborted"})
    assert scene.commit_at(scene.third).error_code is ErrorCode.not_coordinator
    scene.end({scene.place: b"aborted"}, commit=False)
    scene.judge()
