"""Tests of two-phase commit (KIP-939) across range leaders on several simulated nodes.

SEALOG_TWO_PHASE_SEEDS sets the number of random-fault seeds. The runs with splits, merges or moves use half as
many.
"""

from __future__ import annotations

from functools import partial

import pytest

from broker.metadata.records import directory
from broker.replicas.topics import AbsentRange
from raftish.core.messages import AppendRequest
from tests.simulation.cluster.harness.sim_ranges import Operator, SimRanges, topic_ranges
from tests.simulation.cluster.harness.sim_reshapes import layout
from tests.simulation.cluster.harness.sim_transactors import (
    PARTITIONS,
    GivenUp,
    Transactor,
    add_up,
    all_seen,
    check,
    coordinated_elsewhere,
    headers,
)
from tests.simulation.cluster.harness.sim_two_phase import NOTHING, TwoPhaseTransactor, live_with_two_phases
from tests.simulation.cluster.mutants.two_phase_mutants import (
    MUTANTS,
    acknowledges_writes_before_their_flush,
    resolves_only_at_the_joined_ranges,
    verifies_writes_before_the_record_is_flushed,
)
from tests.simulation.cluster.mutants.txn_mutants import votes_before_prepare_is_committed
from tests.simulation.detection import must_be_found
from tests.support.campaigns import campaign_size
from tests.support.sim.world import nothing_is_lost
from wire.apis import ApiKey
from wire.errors import ErrorCode

SEEDS = campaign_size("SEALOG_TWO_PHASE_SEEDS", 2, soak=12)

both_protocols = pytest.mark.parametrize("protocol", [1, 2], ids=["v1", "v2"])


def world(seed=50):
    cluster = SimRanges(seed, transaction_two_phase_commit=True)
    cluster.create_topic("t", 6)
    return cluster


def producer(cluster, protocol=2):
    return TwoPhaseTransactor(cluster, "y", "t", PARTITIONS, protocol)


def run(steps):
    """Run a generator to completion and return its result."""
    while True:
        try:
            next(steps)
        except StopIteration as end:
            return end.value


def prepared(one, word="a"):
    """Write a value to every partition and commit offset 7, leaving the transaction open. Return the values."""
    if one.producer_id < 0:
        run(one.begin())
    wrote = {partition: [f"{word}-{partition}".encode()] for partition in PARTITIONS}
    if one.protocol == 1:
        run(one.add(PARTITIONS))
    for partition, values in wrote.items():
        run(one.write(partition, values))
    one.next_offset = 7
    run(one.commit_offset(7))
    return wrote


def outlive(cluster, what):
    """Inject the failure named by `what`, and wait for the cluster to recover."""
    coordinator = cluster.coordinator_of("y").node_id
    leaders = [cluster.leader("t", partition)[0] for partition in PARTITIONS]
    match what:
        case "a range's leader":
            cluster.cut_power(next(node for node in leaders if node != coordinator))
        case "the coordinator":
            cluster.cut_power(coordinator)
        case "every node":
            for node in cluster.names:
                cluster.cut_power(node)
        case "one after the other":
            for node in cluster.names:
                cluster.cut_power(node)
                cluster.controller()
                cluster.start_stopped()
                cluster.whole()
        case "clean stops":
            for node in cluster.names:
                cluster.stop(node)
                cluster.run_until(lambda: not cluster.stopping)
                cluster.start_stopped()
                cluster.whole()
        case "the coordinator, cut off":
            cluster.isolate(coordinator)
            others = [one for node, one in cluster.members.items() if node != coordinator]
            cluster.run_until(lambda: any(one.shards.get(one.shards.number_of("y")) for one in others))
    cluster.heal()
    cluster.controller()
    cluster.whole()


ENDINGS = (
    "",
    "a range's leader",
    "the coordinator",
    "the coordinator, cut off",
    "every node",
    "one after the other",
    "clean stops",
)


@both_protocols
@pytest.mark.parametrize("commit", [True, False], ids=["commit", "abort"])
@pytest.mark.parametrize("ending", ENDINGS)
def test_new_producer_ends_the_transaction_that_its_predecessor_prepared(ending, commit, protocol):
    """The first producer crashed after flushing. An external coordinator knows the outcome."""
    cluster = world()
    first = producer(cluster, protocol)
    wrote = prepared(first)
    outlive(cluster, ending)
    second = producer(cluster, protocol)
    run(second.begin(keep=True))
    assert second.ongoing == (first.producer_id, first.epoch)
    outlive(cluster, ending)
    # The transaction is still undecided, and neither producer can add to it.
    assert not any(all_offsets(cluster).values())
    assert first.produce(0, [b"late"]) is not ErrorCode.none
    with pytest.raises(GivenUp, match=str(ErrorCode.producer_fenced.value)):
        run(first.end(True))
    if protocol == 2:
        assert second.produce(0, [b"early"]) is ErrorCode.transaction_abortable
        second.sequences = {}
    run(second.end(commit))
    second.next_offset = first.next_offset
    second.ended(wrote, commit=commit)
    assert second.committed_offset() == (7 if commit else 0)
    second.committed.append(prepared(second, "next"))
    run(second.end(True))
    outlive(cluster, "every node")
    check([second], all_seen(cluster))
    cluster.run_until(lambda: not headers(cluster))
    check([second], all_seen(cluster))


def all_offsets(cluster):
    """Return the last stable offset of every partition, from its leader."""
    found = {}
    for partition in PARTITIONS:
        leader = cluster.leader("t", partition)[0]
        found[partition] = cluster.fetch(leader, "t", partition, 0, committed=True).last_stable_offset
    return found


def test_two_phase_commit_is_disabled_by_default():
    cluster = SimRanges(51)
    with pytest.raises(AssertionError, match=str(ErrorCode.transactional_id_authorization_failed.value)):
        run(producer(cluster).begin())


@both_protocols
def test_prepared_transaction_does_not_time_out(protocol):
    cluster = world()
    one = producer(cluster, protocol)
    assert one.timeout_ms == 1_000
    one.committed.append(prepared(one))
    cluster.advance(campaign_size("SEALOG_TWO_PHASE_IDLE_MS", 70_000, soak=600_000))
    run(one.end(True))
    check([one], all_seen(cluster))


def test_init_without_keep_aborts_the_prepared_transaction():
    cluster = world()
    first, second = producer(cluster), producer(cluster)
    first.aborted.append(prepared(first))
    run(second.begin())
    assert second.ongoing == NOTHING
    check([first], all_seen(cluster))


def test_keep_without_a_prepared_transaction_is_an_ordinary_init():
    cluster = world()
    one = producer(cluster)
    run(one.begin(keep=True))
    assert one.ongoing == NOTHING
    one.committed.append(prepared(one))
    run(one.end(True))
    check([one], all_seen(cluster))


@both_protocols
def test_retried_end_txn_gets_the_same_result(protocol):
    cluster = world()
    first, second = producer(cluster, protocol), producer(cluster, protocol)
    second.committed.append(prepared(first))
    run(second.begin(keep=True))
    identity = second.producer_id, second.epoch
    for ending in ("", "the coordinator", "every node"):
        outlive(cluster, ending)
        second.producer_id, second.epoch = identity
        run(second.end(True))
    check([second], all_seen(cluster))


def test_retried_init_with_keep_returns_the_same_transaction():
    """The first response was lost, and the coordinator has changed since."""
    cluster = world()
    first, second = producer(cluster), producer(cluster)
    prepared(first)
    second.producer_id, second.epoch = holder = first.producer_id, first.epoch
    run(second.begin(keep=True, named=True))
    identity = second.producer_id, second.epoch
    outlive(cluster, "the coordinator")
    second.producer_id, second.epoch = holder
    run(second.begin(keep=True, named=True))
    assert (second.producer_id, second.epoch) == identity
    assert second.ongoing == holder


def an_ordinary_one_beside_is_aborted():
    """Try to commit an ordinary transaction after a power cut of all nodes."""
    cluster = world()
    one = Transactor(cluster, "x", "t", PARTITIONS, 2)
    run(one.begin())
    for partition in PARTITIONS:
        run(one.write(partition, [b"x"]))
    outlive(cluster, "every node")
    run(one.end(True))


def test_ordinary_transaction_is_aborted_by_a_power_cut_of_all_nodes():
    with pytest.raises(GivenUp):
        an_ordinary_one_beside_is_aborted()


# Nothing is acknowledged while it could still be lost.


def write_while_flushes_stall(where, partition):
    """Return the answer to a durable producer's second write while no node can flush its "range" or its "shard"."""
    cluster = world()
    one = producer(cluster)
    run(one.begin())
    run(one.write(0, [b"first"]))
    group = cluster.controller().topics.get("t").group_of(partition)
    prefix = directory(group if where == "range" else cluster.shard_group("y"))
    for disk in cluster.disks.values():
        disk.flush_delay_ms = lambda path: 1e9 if path.startswith(prefix) else 1.0
    return one.produce(partition, [b"second"])


def test_durable_write_is_acknowledged_only_when_it_is_flushed():
    assert write_while_flushes_stall("range", 0) is None
    with acknowledges_writes_before_their_flush():
        assert write_while_flushes_stall("range", 0) is ErrorCode.none


def test_durable_write_waits_until_its_partition_is_flushed_in_the_shard():
    assert write_while_flushes_stall("shard", PARTITIONS[-1]) is None
    with verifies_writes_before_the_record_is_flushed():
        assert write_while_flushes_stall("shard", PARTITIONS[-1]) is ErrorCode.none


def committed_over_a_write_that_is_under_way():
    """Commit while an unacknowledged write exists only in the log of a leader that then dies."""
    cluster = world()
    one = producer(cluster)
    wrote = prepared(one)
    coordinator, place, leader = coordinated_elsewhere(cluster, "y")
    group = cluster.members[leader].topics.get("t").group_of(place)
    cluster.lost = lambda node, number, message: (
        (node, number) == (leader, group) and isinstance(message, AppendRequest) and bool(message.entries)
    )
    assert one.produce(place, [b"stray"], node=leader) is None
    client = cluster.client(coordinator)
    number = client.send(
        ApiKey.END_TXN,
        5,
        transactional_id="y",
        producer_id=one.producer_id,
        producer_epoch=one.epoch,
        committed=True,
    )
    cluster.advance(300)
    assert number not in client.answers, "the leader voted on an uncommitted write"
    cluster.cut_power(leader)
    cluster.lost = nothing_is_lost
    cluster.run_until(lambda: number in client.answers)
    assert client.answers[number].error_code is ErrorCode.none, "the commit was refused"
    cluster.heal()
    one.committed.append(wrote)
    one.unknown.append({place: [b"stray"]})
    check([one], all_seen(cluster))
    cluster.run_until(lambda: not headers(cluster))


def test_commit_covers_only_replicated_writes():
    committed_over_a_write_that_is_under_way()
    with votes_before_prepare_is_committed(), pytest.raises(AssertionError, match="voted"):
        committed_over_a_write_that_is_under_way()


def on_a_range_that_went_elsewhere():
    """Commit after the ranges that were written to have been merged, split, and their successors moved away."""
    cluster = SimRanges(60, transaction_two_phase_commit=True)
    cluster.create_topic("t", 3)
    one = TwoPhaseTransactor(cluster, "y", "t", [0, 1, 2], 2)
    run(one.begin())
    wrote = {partition: [b"%d" % partition] for partition in range(3)}
    for partition, values in wrote.items():
        run(one.write(partition, values))
    first = set(topic_ranges(cluster.controller()))
    for what, fields in (("merge", {"first": 0, "last": 2}), ("split", {"at": (1,)})):
        assert layout(cluster, what, "t", **fields).changed
        cluster.advance(3000)
    operator = Operator(cluster)
    for node in (3, 4, 5):
        cluster.come(node, (0, 1, 2))
        operator.wants("add", node)
    operator.finish()

    def holders():
        ranges = topic_ranges(cluster.controller())
        return {node for group, one in ranges.items() if group not in first for node in one.replicas}

    for node in (0, 1, 2):
        operator.wants("drain", node)
        operator.finish()
        cluster.run_until(lambda node=node: node not in holders(), max_ms=120_000)
    cluster.advance(3000)
    for node in (0, 1, 2):
        partition = cluster.members[node].topics.get("t").partitions[0]
        assert isinstance(partition.log, AbsentRange)
    assert not first & set(topic_ranges(cluster.controller())), "a retired range waits for no transaction"
    operator.wants("remove", 0)
    operator.finish()
    assert 0 in cluster.removed
    run(one.end(True))
    one.committed.append(wrote)
    # The successors must have the outcome before the header is deleted, because it is unknown afterwards.
    cluster.run_until(lambda: not headers(cluster))
    cluster.advance(3000)
    for node in list(cluster.members):
        cluster.cut_power(node)
    cluster.heal()
    check([one], all_seen(cluster, partitions=[0, 1, 2]))


def test_prepared_transaction_survives_splits_merges_and_moves():
    on_a_range_that_went_elsewhere()
    with (
        resolves_only_at_the_joined_ranges(),
        pytest.raises(AssertionError, match="committed records are missing"),
    ):
        on_a_range_that_went_elsewhere()


@pytest.mark.parametrize(
    ("beside", "seeds"), [("", SEEDS), ("reshapes", SEEDS // 2), ("moves reshapes", SEEDS // 2)]
)
def test_two_phase_transactions_are_atomic_under_faults(beside, seeds):
    wanted = ["committed", "aborted", "kept", *(["changes"] if "reshapes" in beside else [])]
    run = partial(live_with_two_phases, **dict.fromkeys(beside.split(), True))
    add_up(run, range(seeds), **dict.fromkeys(wanted, seeds))


@pytest.mark.parametrize("mutant", MUTANTS, ids=lambda mutant: mutant.__name__)
def test_planted_fault_is_detected(mutant):
    must_be_found(live_with_two_phases, mutant, *MUTANTS[mutant])
