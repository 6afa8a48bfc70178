"""Tests of two-phase commit on a cluster at range leaders, and of administrators."""

from __future__ import annotations

import pytest

from tests.simulation.cluster.harness.sim_ranges import SimRanges
from tests.simulation.cluster.harness.sim_transactors import GivenUp
from tests.simulation.cluster.harness.sim_two_phase import TwoPhaseTransactor
from tests.simulation.cluster.test_two_phase_commit import outlive, prepared, producer, run, world
from txn.messages import Joined, Prepare
from wire.apis import ApiKey
from wire.errors import ErrorCode


@pytest.mark.parametrize("prepared_again", [False, True])
def test_join_does_not_admit_a_write_to_a_prepared_transaction(prepared_again):
    """The leader has prepared the transaction for a coordinator whose PREPARING record was lost."""
    cluster = SimRanges(61, transaction_two_phase_commit=True)
    cluster.create_topic("t", 1)
    one = TwoPhaseTransactor(cluster, "y", "t", [0], 2)
    run(one.begin())
    run(one.write(0, [b"first"]))
    leader, _ = cluster.leader("t", 0)
    group = cluster.members[leader].topics.get("t").group_of(0)
    participant = cluster.members[leader].transactions.participants.get(group)
    (writer,) = participant.writers.values()
    prepare, votes, held = Prepare(group, participant.scope, [writer.key]), [], []
    receive = participant.receive
    receive(prepare, votes.append)
    participant.receive = lambda message, reply: held.append(message)
    client = cluster.client(leader)
    version, fields = one.to_write(0, [b"late"], 1)
    number = client.send(ApiKey.PRODUCE, version, **fields)
    cluster.run_until(lambda: held and votes)
    if prepared_again:
        receive(prepare, votes.append)
        assert votes == [votes[0]] * 2
    assert isinstance(held[0], Joined)
    receive(held[0], None)
    cluster.run_until(lambda: number in client.answers)
    code = client.answers[number].responses[0].partition_responses[0].error_code
    assert code is (ErrorCode.not_leader_or_follower if prepared_again else ErrorCode.transaction_abortable)
    assert cluster.members[leader].topics.get("t").partitions[0].end_offset == 1


def test_out_of_order_batch_gets_a_retriable_error_just_after_a_failover():
    """The preceding batch may still be in flight to the previous leader."""
    cluster = world()
    one = producer(cluster)
    prepared(one)
    place = next(p for p in range(6) if cluster.leader("t", p)[0] != cluster.controller().node_id)
    ahead = one.sequences[place] + 1
    cluster.advance(10_000)
    assert one.produce(place, [b"ahead"], sequence=ahead) is ErrorCode.out_of_order_sequence_number
    cluster.cut_power(cluster.leader("t", place)[0])
    cluster.run_until(lambda: cluster.leader("t", place)[0] in cluster.members)
    code = None
    while code is None:
        code = one.produce(place, [b"ahead"], sequence=ahead)
    assert code is ErrorCode.not_enough_replicas
    assert one.produce(place, [b"ahead"], sequence=ahead) is ErrorCode.out_of_order_sequence_number


def test_administrator_can_abort_a_kept_transaction():
    cluster = world()
    first, second = producer(cluster), producer(cluster)
    prepared(first)
    run(second.begin(keep=True))
    outlive(cluster, "the coordinator")
    ended = []
    shard = cluster.shard_of("y")
    shard.coordinator.abort_by_administrator(shard.coordinator.get("y").open.key, ended.append)
    cluster.run_until(lambda: ended)
    assert ended == [None]
    assert shard.coordinator.get("y").open is None


def test_abort_of_a_kept_transaction_does_not_revive_the_fenced_producer():
    cluster = world()
    first, second = producer(cluster), producer(cluster)
    prepared(first)
    run(second.begin(keep=True))
    ended = []
    coordinator = cluster.shard_of("y").coordinator
    coordinator.abort_by_administrator(coordinator.get("y").open.key, ended.append)
    cluster.run_until(lambda: ended)
    with pytest.raises(GivenUp) as refused:
        run(first.end(False))
    assert refused.value.args == (ErrorCode.producer_fenced,)
    run(second.end(False))
    second.run(commit=True)
