"""Tests of transactions that span range leaders on several simulated nodes.

SEALOG_RANGES_TXN_SEEDS sets the number of random-fault seeds.
"""

from __future__ import annotations

from collections import Counter
from unittest.mock import patch

import pytest

from broker.groups.pending_offsets import PendingOffsets
from tests.simulation.cluster.harness.sim_ranges import Operator, SimRanges
from tests.simulation.cluster.harness.sim_transactors import (
    PARTITIONS,
    Transactor,
    add_up,
    all_seen,
    check,
    headers,
    judge,
    live_through_faults,
)
from tests.simulation.cluster.mutants.txn_mutants import (
    MUTANTS,
    failover_aborts_preparing_transactions,
)
from tests.simulation.detection import must_be_found
from tests.support.campaigns import campaign_size
from tests.support.peer_messages import carried
from txn import keys
from txn.core.commit_protocol import CommitProtocol
from txn.messages import Vote
from txn.store import TryAgain
from wire.admin import multi_producer as messages
from wire.apis import ApiKey
from wire.errors import ErrorCode

SEEDS = campaign_size("SEALOG_RANGES_TXN_SEEDS", 3, soak=24)
CHUNK = 3


@pytest.mark.parametrize("protocol", [1, 2])
def test_transaction_over_three_leaders_commits_and_aborts(protocol):
    cluster = SimRanges(20)
    cluster.create_topic("t", 6)
    transactor = Transactor(cluster, "x", "t", PARTITIONS, protocol)
    for commit in (True, False, True, True, False):
        transactor.run(commit)
    assert (len(transactor.committed), transactor.ends) == (3, {})
    check([transactor], all_seen(cluster))
    # Consumers see the same records after the transactions are resolved and their headers deleted.
    cluster.run_until(lambda: not headers(cluster))
    check([transactor], all_seen(cluster))


@pytest.mark.parametrize("protocol", [1, 2])
@pytest.mark.parametrize("flush_ms", [80.0, 160.0])
def test_commit_over_three_leaders_waits_for_one_flush_and_writes_for_none(flush_ms, protocol):
    # The writes must fit into the linger time. Otherwise Prepare finds a flush in progress, which C4 leaves out.
    cluster = SimRanges(20, flush_linger_ms=100)
    cluster.create_topic("t", 3)
    cluster.whole()
    leaders = [cluster.leader("t", partition)[0] for partition in range(3)]
    assert sorted(leaders) == [0, 1, 2]
    transactor = Transactor(cluster, "x", "t", [0, 1, 2], protocol)
    transactor.run(True)
    cluster.advance(1000)
    for disk in cluster.disks.values():
        disk.flush_delay_ms = flush_ms
    if protocol == 1:
        list(transactor.add([0, 1, 2]))  # AddPartitionsToTxn has a flush of its own.
        cluster.advance(1000)
    began_ms = cluster.scheduler.now_ms()
    for partition, leader in enumerate(leaders):
        assert transactor.produce(partition, [b"v"], node=leader) is ErrorCode.none
    written_ms = cluster.scheduler.now_ms()
    list(transactor.end(True))
    assert written_ms - began_ms < flush_ms / 2
    assert flush_ms <= cluster.scheduler.now_ms() - written_ms < flush_ms + 20


def test_one_node_cluster_runs_transactions_and_can_grow():
    cluster = SimRanges(20, nodes=1)
    cluster.create_topic("t", 6, factor=1)
    transactor = Transactor(cluster, "x", "t", PARTITIONS, 2)
    for commit in (True, False, True):
        transactor.run(commit)
    judge(cluster, [transactor])
    operator = Operator(cluster)
    for node in (1, 2):
        cluster.come(node, (0,))
        operator.wants("add", node)
    operator.finish()
    list(transactor.begin())
    transactor.run(True)
    assert len(transactor.committed) == 3
    judge(cluster, [transactor])


def test_commit_waits_until_it_can_be_recorded():
    """The range refuses the record with PREPARING for a while, as it does during a leadership transfer."""
    cluster = SimRanges(25)
    cluster.create_topic("t", 6)
    transactor = Transactor(cluster, "x", "t", PARTITIONS, 1)
    transactor.run(True)
    wrote = {p: [f"late-{p}".encode()] for p in PARTITIONS}
    list(transactor.add(PARTITIONS))
    for partition, values in wrote.items():
        list(transactor.write(partition, values))
    commit = CommitProtocol.commit

    replica = cluster.coordinator_of("x").replica_manager.replica_of(cluster.shard_group("x"))

    def commit_while_the_range_is_held(*args):
        commit(*args)
        replica.hold()
        cluster.scheduler.call_later(50, replica.resume)

    began_ms = cluster.scheduler.now_ms()
    with patch.object(CommitProtocol, "commit", commit_while_the_range_is_held):
        list(transactor.end(True))
    assert cluster.scheduler.now_ms() - began_ms >= 50
    transactor.committed.append(wrote)
    cluster.heal()
    transactor.run(True)
    for node in cluster.names:
        cluster.cut_power(node)
    cluster.heal()
    check([transactor], all_seen(cluster))


def test_topic_deleted_while_an_outcome_is_retried_regains_no_offsets():
    cluster = SimRanges(25)
    for topic in ("kept", "deleted"):
        cluster.create_topic(topic, 1)
    member = cluster.controller()
    producer = Transactor(cluster, "x", "kept", [0], 2)
    list(producer.begin())
    identity = {
        "transactional_id": "x",
        "producer_id": producer.producer_id,
        "producer_epoch": producer.epoch,
    }
    partitions = ({"partition_index": 0, "committed_offset": 7, "committed_metadata": ""},)
    topics = tuple({"name": name, "partitions": partitions} for name in ("kept", "deleted"))
    group = {"group_id": "g", "generation_id": -1, "member_id": ""}
    cluster.ask(
        cluster.coordinator_of("g").node_id, ApiKey.TXN_OFFSET_COMMIT, 5, **identity, **group, topics=topics
    )
    (shard,) = (one for node in cluster.members.values() for one in node.shards if one.offsets.has_any("g"))
    with patch.object(PendingOffsets, "_commit", side_effect=TryAgain("full")):
        ended = producer.ask(ApiKey.END_TXN, 5, **identity, committed=True)
        assert ended.error_code is ErrorCode.none
        cluster.advance(1_000)
        assert shard.store.count(keys.PENDING_OFFSETS) == 2, "the outcome awaits its retry"
        cluster.ask(member.node_id, ApiKey.DELETE_TOPICS, 4, topic_names=("deleted",), timeout=1000)
        cluster.create_topic("deleted", 1)
    cluster.run_until(lambda: not shard.offsets.pending.unresolved())
    assert list(shard.offsets.partitions("g")) == [("kept", 0)]


def test_leader_repeats_its_vote_when_it_is_lost():
    """Each leader's first two votes are lost."""
    cluster = SimRanges(25)
    cluster.create_topic("t", 6)
    transactor = Transactor(cluster, "x", "t", PARTITIONS, 2)
    transactor.run(True)
    wrote = {partition: [b"%d" % partition] for partition in PARTITIONS}
    for partition, values in wrote.items():
        list(transactor.write(partition, values))
    coordinator, lost = cluster.coordinator_of("x").node_id, Counter()

    def is_lost(node, number, message):
        if not carried(message, Vote):
            return False
        lost[node] += 1
        return lost[node] <= 2

    cluster.lost = is_lost
    list(transactor.end(True))
    assert min(lost.values()) > 2
    assert set(lost) == set(cluster.names) - {coordinator}
    transactor.committed.append(wrote)
    check([transactor], all_seen(cluster))


def end_a_group(away):
    """Commit a multi-producer transaction with two members, after the failure named by `away`.

    A third producer voted in a superseded attempt and a fourth has not voted. Both must abort.
    """
    cluster = SimRanges(22)
    cluster.create_topic("t", 6)
    names = ("old", "one", "two", "late")
    old, one, two, late = (
        Transactor(cluster, f"s#{name}", "t", PARTITIONS, 1 + n % 2) for n, name in enumerate(names)
    )
    wrote = {name: {p: [f"{name}-{p}".encode()] for p in PARTITIONS} for name in names}
    old.vote("s", 1, "a", wrote["old"])
    winners = [each.vote("s", 1, "b", wrote[each.name[2:]]) for each in (one, two)]
    list(late.begin())
    for partition, values in wrote["late"].items():
        if late.protocol == 1:
            list(late.add([partition]))
        list(late.write(partition, values))
    if away == "the coordinator":
        cluster.cut_power(cluster.coordinator_of("s").node_id)
    elif away == "all":
        for node in cluster.names:
            cluster.cut_power(node)
        cluster.heal()
        cluster.controller()
    commit = messages.Commit(sink="s", batch=1, attempt="b", members=tuple(winners))
    done = one.ask_group(commit)
    assert (done.error, done.members) == (0, 2), "the commit failed"
    assert one.ask_group(commit).repeated
    cluster.heal()
    list(late.leave(ErrorCode.producer_fenced))
    one.committed.append(wrote["one"])
    two.committed.append(wrote["two"])
    old.aborted.append(wrote["old"])
    late.aborted.append(wrote["late"])
    check([old, one, two, late], all_seen(cluster))
    cluster.run_until(lambda: not headers(cluster))
    for each in (old, one, two, late):
        each.run(True)
    check([old, one, two, late], all_seen(cluster))


@pytest.mark.parametrize("away", ["no node", "the coordinator", "all"])
def test_multi_producer_transaction_is_atomic_across_coordinator_failover(away):
    end_a_group(away)


def test_planted_abort_of_preparing_transactions_on_failover_is_detected():
    with failover_aborts_preparing_transactions(), pytest.raises(AssertionError, match="the commit failed"):
        end_a_group("the coordinator")


@pytest.mark.parametrize("first", range(0, SEEDS, CHUNK))
def test_transactions_are_atomic_under_faults(first):
    add_up(live_through_faults, range(first, min(first + CHUNK, SEEDS)), committed=CHUNK, aborted=CHUNK)


@pytest.mark.parametrize("mutant", MUTANTS, ids=lambda mutant: mutant.__name__)
def test_planted_fault_is_detected(mutant):
    must_be_found(live_through_faults, mutant, *MUTANTS[mutant])
