"""Tests of range splits and merges on the simulated cluster, under load and faults.

SEALOG_SPLIT_MERGE_SEEDS sets the number of random-fault seeds.
"""

from __future__ import annotations

from unittest.mock import patch

import pytest

from broker.metadata.data_directory import HARD_STATES
from tests.simulation.cluster.harness import sim_moves
from tests.simulation.cluster.harness.sim_ranges import (
    Operator,
    SimRanges,
    Writer,
    topic_leaderships,
    topic_ranges,
    topic_replicas,
    write_more,
)
from tests.simulation.cluster.harness.sim_reshapes import Reshaper, check_epochs, layout, spans
from tests.simulation.cluster.harness.sim_transactors import (
    PARTITIONS,
    Transactor,
    add_up,
    all_seen,
    live_through_faults,
)
from tests.simulation.cluster.harness.sim_transactors import check as check_transactions
from tests.simulation.cluster.mutants.reshape_mutants import (
    MUTANTS,
    begins_in_the_first_term,
    forgets_parents_before_all_have_the_children,
)
from tests.simulation.cluster.test_retention import live_with_retention
from tests.simulation.detection import must_be_found
from tests.support.campaigns import campaign_size
from tests.support.sim.node import batch
from txn.coordinator.coordinator import Coordinator
from txn.messages import Join, Prepare
from txn.participant.participant import Participant
from wire.apis import ApiKey
from wire.errors import ErrorCode

SEEDS = campaign_size("SEALOG_SPLIT_MERGE_SEEDS", 2, soak=12)
CHUNK = 2


def settled(cluster, count):
    """Wait until every node's metadata lists exactly `count` ranges."""
    cluster.run_until(lambda: all(len(topic_ranges(one)) == count for one in cluster.members.values()))


def check(cluster, writers):
    """Check that every acknowledged value is present once, at its offset."""
    cluster.controller()
    cluster.whole()
    for writer in writers:
        leader = cluster.leader("t", writer.partition)[0]
        values = cluster.read(leader, "t", writer.partition)[1]
        assert {value: values.index(value) for value in writer.acked} == writer.acked
        assert len(values) == len(set(values))


def test_partitions_stay_writable_after_a_split():
    cluster = SimRanges(31)
    cluster.create_topic("t", 6)
    writers = [Writer(cluster, "t", n) for n in range(6)]
    write_more(writers, 3)
    assert spans(cluster, "t") == [(0, 1), (2, 3), (4, 5)]
    answer = layout(cluster, "split", "t", at=(1, 5))
    assert (answer.error, answer.changed) == (0, True), answer
    assert answer.ranges == ((0, 0), (1, 1), (2, 3), (4, 4), (5, 5))
    write_more(writers, 3)
    check(cluster, writers)
    answer = layout(cluster, "split", "t", at=(1, 5))
    assert (answer.error, answer.changed) == (0, False), answer


def test_layout_counts_the_undecided_transactions_of_each_segment():
    cluster = SimRanges(31)
    cluster.create_topic("t", 6)
    first, second = (Transactor(cluster, name, "t", PARTITIONS, 2) for name in "xy")

    def counts():
        cluster.advance(1000)
        return [one.open for one in layout(cluster, "show", "t").segments if one.first <= 1]

    for transactor in (first, second):
        list(transactor.begin())
    for partition in (0, 1):
        list(first.write(partition, [b"in the parent"]))
    assert layout(cluster, "split", "t", at=(1,)).changed
    list(second.write(1, [b"in a child"]))
    assert counts() == [1, 0, 1]
    list(first.end(True))
    assert counts() == [0, 0, 1]


def test_ranges_merge_and_split_repeatedly():
    cluster = SimRanges(32)
    cluster.create_topic("t", 6)
    writers = [Writer(cluster, "t", n) for n in range(6)]
    write_more(writers, 2)
    for _ in range(3):
        answer = layout(cluster, "merge", "t", first=0, last=5)
        assert (answer.error, answer.changed) == (0, True), answer
        assert answer.ranges == ((0, 5),)
        write_more(writers, 2)
        answer = layout(cluster, "split", "t", at=(2, 3))
        assert (answer.error, answer.changed) == (0, True), answer
        assert answer.ranges == ((0, 1), (2, 2), (3, 5))
        write_more(writers, 2)
    settled(cluster, 3)
    check(cluster, writers)
    for node in cluster.names:
        cluster.cut_power(node)
    cluster.heal()
    check(cluster, writers)
    write_more(writers, 2)
    assert layout(cluster, "show", "t").ranges == ((0, 1), (2, 2), (3, 5))


def test_write_waiting_for_its_join_continues_in_the_merged_range():
    """The range is retired while its leader waits for the coordinator to record the Join."""
    cluster = SimRanges(35)
    cluster.create_topic("t", 3)
    transactor = Transactor(cluster, "x", "t", [0, 1, 2], 2)
    transactor.run(True)
    receive, joins = Coordinator.receive, []

    def without_joins(self, message, reply):
        joins.append(message) if isinstance(message, Join) else receive(self, message, reply)

    node = cluster.leader("t", 0)[0]
    client = cluster.client(node)
    with patch.object(Coordinator, "receive", without_joins):
        number = client.send(
            ApiKey.PRODUCE,
            12,
            transactional_id="x",
            acks=-1,
            timeout=1000,
            topic_data=(
                {"name": "t", "partition_data": ({"index": 0, "records": first_batch(transactor)},)},
            ),
        )
        cluster.run_until(lambda: joins)
        assert layout(cluster, "merge", "t", first=0, last=2).changed
        settled(cluster, 1)
    cluster.run_until(lambda: number in client.answers, max_ms=3000)
    code = client.answers[number].responses[0].partition_responses[0].error_code
    leads = cluster.leader("t", 0)[0] == node
    assert code is (ErrorCode.none if leads else ErrorCode.not_leader_or_follower)


def first_batch(transactor):
    return batch(
        b"value", producer_id=transactor.producer_id, epoch=transactor.epoch, sequence=0, transactional=True
    )


def split_and_merge_under_faults(seed):
    """Run splits and merges under faults. Return counts of transaction outcomes and completed layout changes."""
    reshapers = []

    def beside(cluster):
        reshapers.append(Reshaper(cluster, "t", len(PARTITIONS), cluster.rng.choice((100, 500, 2000))))
        return reshapers[0].end

    counts = live_through_faults(seed, beside=beside)
    check_epochs(reshapers[0].cluster, "t")
    return counts | {"changes": reshapers[0].done}


@pytest.mark.parametrize("first", range(0, SEEDS, CHUNK))
def test_transactions_survive_splits_and_merges_under_faults(first):
    add_up(
        split_and_merge_under_faults, range(first, min(first + CHUNK, SEEDS)), committed=CHUNK, changes=CHUNK
    )


def test_node_that_joins_later_receives_inherited_segments():
    """The new nodes never held the parent ranges, and they replace two of the original nodes."""
    cluster = SimRanges(33)
    cluster.create_topic("t", 3)
    writers = [Writer(cluster, "t", n) for n in range(3)]
    write_more(writers, 20)
    assert layout(cluster, "merge", "t", first=0, last=2).changed
    write_more(writers, 3)
    assert layout(cluster, "split", "t", at=(1,)).changed
    write_more(writers, 3)
    operator = Operator(cluster)
    for node, goes in ((3, 0), (4, 1)):
        cluster.come(node, (0, 1, 2))
        operator.wants("add", node)
        operator.finish()
        operator.wants("remove", goes)
        operator.finish()
        write_more(writers, 2)
    settled(cluster, 2)
    check(cluster, writers)
    for node in (3, 4):
        member = cluster.members[node]
        replicas = [one.replica for one in topic_replicas(member).values()]
        assert replicas
        assert all(replica.chain.ancestry.segments for replica in replicas)
    for node in tuple(cluster.members):
        cluster.cut_power(node)
    cluster.heal()
    check(cluster, writers)


def test_permanently_lost_node_does_not_block_a_merge_from_finishing():
    """A node is down during the merge. It is then removed and replaced."""
    cluster = SimRanges(34)
    cluster.create_topic("t", 3)
    writers = [Writer(cluster, "t", n) for n in range(3)]
    write_more(writers, 5)
    away = next(node for node in cluster.names if cluster.members[node].node.controller is None)
    cluster.cut_power(away)
    assert layout(cluster, "merge", "t", first=0, last=2).changed
    write_more(writers, 2)
    cluster.advance(2000)
    assert any(record.retired for record in cluster.controller().topics.ranges.values())
    operator = Operator(cluster)
    others = [node for node in cluster.names if node != away]
    cluster.come(3, others)
    operator.wants("add", 3)
    operator.finish()
    operator.wants("remove", away)
    operator.finish()
    settled(cluster, 1)
    check(cluster, writers)
    write_more(writers, 2)


@pytest.mark.parametrize("first", range(0, SEEDS, CHUNK))
def test_replicas_move_during_splits_and_merges_under_faults(first):
    changes = 0
    for seed in range(first, min(first + CHUNK, SEEDS)):
        reshapers = []

        def beside(cluster, reshapers=reshapers):
            reshapers.append(Reshaper(cluster, "t", 4, cluster.rng.choice((300, 1000, 3000))))
            return reshapers[0].end

        try:
            sim_moves.run(seed, beside)
        except Exception as error:
            raise AssertionError(f"seed {seed}") from error
        changes += reshapers[0].done
    assert changes > CHUNK


@pytest.mark.parametrize("first", range(0, SEEDS, CHUNK))
def test_retention_works_during_splits_and_merges_under_faults(first):
    changes = moved = 0
    for seed in range(first, min(first + CHUNK, SEEDS)):
        reshapers = []

        def beside(cluster, reshapers=reshapers):
            reshapers.append(Reshaper(cluster, "t", 3, cluster.rng.choice((100, 300, 1000))))
            return reshapers[0].end

        try:
            cluster = live_with_retention(seed, beside)
        except Exception as error:
            raise AssertionError(f"seed {seed}") from error
        changes += reshapers[0].done
        moved += sum(one.log_start_offset for one in cluster.members[0].topics.get("t").partitions)
    assert changes > CHUNK // 2
    assert moved > CHUNK


@pytest.mark.parametrize("mutant", MUTANTS, ids=lambda mutant: mutant.__name__)
def test_planted_fault_is_detected(mutant):
    must_be_found(split_and_merge_under_faults, mutant, *MUTANTS[mutant])


def test_planted_decrease_of_the_leader_epoch_is_detected():
    def split_after_an_election(seed):
        cluster = SimRanges(seed)
        cluster.create_topic("t", 6)
        for _ in range(2):
            cluster.whole()
            cluster.cut_power(cluster.leader("t", 0)[0])
            cluster.heal()
        writer = Writer(cluster, "t", 0)
        assert any(writer.step() for _ in range(100))
        assert layout(cluster, "split", "t", at=(1,)).changed
        check_epochs(cluster, "t")

    split_after_an_election(must_be_found(split_after_an_election, begins_in_the_first_term, 0, 1))


def split_while_new_replicas_are_slow_to_open(seed):
    """A node creates a replica only after it has flushed its hard state. Until then, only the parent has the data."""
    cluster = SimRanges(seed)
    cluster.create_topic("t", 6)
    writers = [Writer(cluster, "t", n) for n in (0, 1)]
    write_more(writers, 2)
    for disk in cluster.disks.values():
        disk.flush_delay_ms = lambda path: 80.0 if path.startswith(HARD_STATES) else 1.0
    layout(cluster, "split", "t", at=(1,), wait_ms=2_000)
    for disk in cluster.disks.values():
        disk.flush_delay_ms = 1.0
    members = cluster.members.values()
    cluster.run_until(lambda: sum(len(topic_leaderships(one)) for one in members) >= 4, max_ms=3_000)
    check(cluster, writers)


def test_a_parent_is_kept_until_its_children_have_replicas():
    """If any one node has a child, the others can copy it, so random faults do not show this."""
    split_while_new_replicas_are_slow_to_open(0)
    must_be_found(
        split_while_new_replicas_are_slow_to_open, forgets_parents_before_all_have_the_children, 0, 3
    )


def test_repeated_prepare_does_not_fail_a_write_of_the_next_transaction():
    """Under transactions v1 both transactions have the same epoch, and the earlier request may still be in flight."""
    cluster = SimRanges(36)
    cluster.create_topic("t", 1)
    cluster.whole()
    transactor = Transactor(cluster, "x", "t", [0], 1)
    to_participant, to_coordinator, prepares = Participant.receive, Coordinator.receive, []

    def recording(self, message, reply):
        if isinstance(message, Prepare):
            prepares.append((self, message))
        to_participant(self, message, reply)

    def after_a_late_prepare(self, message, reply):
        if isinstance(message, Join) and prepares:
            to_participant(*prepares.pop(), lambda _: None)
        to_coordinator(self, message, reply)

    with patch.object(Participant, "receive", recording):
        transactor.run(True)
    del prepares[1:]
    assert prepares
    list(transactor.add([0]))
    wrote = {0: [b"next"]}
    with patch.object(Coordinator, "receive", after_a_late_prepare):
        list(transactor.write(0, wrote[0]))
    assert not prepares
    list(transactor.end(True))
    transactor.committed.append(wrote)
    check_transactions([transactor], all_seen(cluster, partitions=[0]))
    assert not transactor.ends
