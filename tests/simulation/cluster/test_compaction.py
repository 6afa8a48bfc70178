"""Tests of compacted topics on the simulated cluster, where each replica compacts independently.

SEALOG_COMPACTION_SEEDS sets the number of random-fault seeds.
"""

from __future__ import annotations

import pytest

from broker.peers.transfer import ListSegmentsRequest
from broker.replicas.retention.cleanup_log import needed_from
from storage.segment.producers import REMEMBERED_BATCHES
from tests.simulation.cluster.harness.sim_compaction import (
    SETTINGS,
    SMALL,
    KeyedTransactor,
    KeyedWriter,
    is_mark,
    key_of,
    last_of,
    partitions_at,
    run,
    shown,
)
from tests.simulation.cluster.harness.sim_ranges import SimRanges, topic_replicas
from tests.simulation.cluster.mutants.compaction_mutants import PLANTED, WITHIN, compacts_open_transactions
from tests.simulation.detection import must_be_found
from tests.support.campaigns import campaign_size
from tests.support.sim.node import SimNode
from tests.support.sim.producer import create_topic, produce_fields
from wire.apis import ApiKey
from wire.errors import ErrorCode
from wire.records.encoding import Record, build_batch

SEEDS = range(campaign_size("SEALOG_COMPACTION_SEEDS", 3, soak=6))


def world(seed, **settings):
    """Return a cluster with a one-partition topic, and a writer for it."""
    cluster = SimRanges(seed, **SMALL)
    settings = {**SETTINGS, **settings}
    assert cluster.create_topic("t", 1, **settings).error_code is ErrorCode.none
    return cluster, KeyedWriter(cluster, "t", 0)


def write(writer, count):
    wanted = len(writer.acked) + count
    while len(writer.acked) < wanted:
        writer.step()


def hosted_at(cluster):
    return {node: next(iter(topic_replicas(member).values())) for node, member in cluster.members.items()}


def rewritten(cluster, node):
    """Return how many of the node's segments compaction has rewritten."""
    return sum(one.header.generation > 0 for one in hosted_at(cluster)[node].replica.segments)


def expected(writer):
    last = {}
    for value, offset in sorted(writer.acked.items(), key=lambda one: one[1]):
        last[key_of(value)] = (offset, value)
    return {key: one for key, one in last.items() if not is_mark(one[1])}


def check(cluster, writer):
    cluster.run_until(lambda: all(one.topics.get("t") is not None for one in cluster.members.values()))
    cluster.whole()
    for node, partition in partitions_at(cluster, 0):
        cluster.run_until(lambda one=partition: one.high_watermark == len(writer.acked))
        assert last_of(shown(partition)) == expected(writer), f"node {node}"


def test_every_replica_keeps_the_last_value_of_each_key():
    cluster, writer = world(1)
    write(writer, 120)
    cluster.whole()
    cluster.advance(3000)
    epochs = [partition.epochs for _, partition in partitions_at(cluster, 0)]
    for node, partition in partitions_at(cluster, 0):
        assert rewritten(cluster, node) > 3
        replica = hosted_at(cluster)[node].replica
        assert len(shown(partition)) < 60
        assert partition.log_start_offset == 0
        assert replica.first_index > 1
        # The files that were replaced are gone.
        names = [n for n in cluster.disks[node].list(replica.directory) if n.endswith(".seg")]
        assert len(names) == len(replica.segments)
    check(cluster, writer)
    assert epochs.count(epochs[0]) == 3
    # The result survives a restart, whichever node becomes leader.
    for node in cluster.names:
        cluster.cut_power(node)
    cluster.heal()
    check(cluster, writer)
    assert [partition.epochs[: len(epochs[0])] for _, partition in partitions_at(cluster, 0)] == epochs
    write(writer, 5)
    check(cluster, writer)


def test_topic_with_delete_policy_is_not_compacted():
    cluster, writer = world(2, cleanup_policy="delete")
    write(writer, 60)
    cluster.advance(3000)
    assert cluster.jobs.total() == 0
    assert len(shown(next(partitions_at(cluster, 0))[1])) == len(writer.acked)


def test_records_without_keys_are_refused():
    cluster, writer = world(3)
    write(writer, 1)
    answer = cluster.ask(
        cluster.leader("t", 0)[0],
        ApiKey.PRODUCE,
        9,
        transactional_id=None,
        acks=-1,
        timeout=1000,
        topic_data=(
            {"name": "t", "partition_data": ({"index": 0, "records": build_batch([Record(None, b"x")])},)},
        ),
    )
    assert answer.responses[0].partition_responses[0].error_code is ErrorCode.invalid_record


def test_lagging_node_fetches_compacted_segments_and_deleted_keys_stay_deleted():
    cluster, writer = world(4)
    write(writer, 20)
    cluster.whole()
    away = next(node for node in cluster.names if node != cluster.leader("t", 0)[0])
    cluster.cut_power(away)
    write(writer, 150)
    # Let the tombstones expire on the running nodes.
    cluster.advance(10_000)
    others = [node for node in cluster.names if node != away]
    assert all(rewritten(cluster, node) > 3 for node in others)
    cluster.heal()
    check(cluster, writer)
    assert rewritten(cluster, away) > 3, "the replica installed a snapshot instead of replaying entries"
    replica = hosted_at(cluster)[away].replica
    assert all(one.cleaned_ms is None for one in replica.chain.names.values())
    cluster.advance(3000)
    assert all(one.cleaned_ms is not None for one in replica.chain.names.values())
    check(cluster, writer)
    cluster.cut_power(away)
    cluster.heal()
    check(cluster, writer)


def test_leader_does_not_compact_entries_that_a_live_follower_needs():
    cluster, writer = world(5)
    write(writer, 3)
    cluster.whole()
    leader = cluster.leader("t", 0)[0]
    hosted = hosted_at(cluster)[leader]
    group = hosted.range.group
    slow = next(node for node in cluster.names if node != leader)
    progress = group.raft.leadership.progress[slow]
    assert needed_from(hosted) == hosted.replica.last_index + 1
    had = progress.match
    real = type(progress).acknowledged

    def acknowledged(self, index, now_ms):
        return real(self, had if self is progress else index, now_ms)

    type(progress).acknowledged = acknowledged
    try:
        write(writer, 60)
        cluster.advance(2000)
        assert needed_from(hosted) == had + 1
        assert rewritten(cluster, leader) == 0
        assert rewritten(cluster, slow) > 1, "followers need not ask"
    finally:
        type(progress).acknowledged = real
    cluster.whole()
    write(writer, 3)
    cluster.advance(3000)
    assert rewritten(cluster, leader) > 1


def test_segments_are_not_compacted_while_a_peer_fetches_them():
    cluster, writer = world(6)
    write(writer, 60)
    cluster.whole()
    leader = cluster.leader("t", 0)[0]
    other = next(node for node in cluster.names if node != leader)
    member = cluster.members[leader]
    group = hosted_at(cluster)[leader].number
    before = rewritten(cluster, leader)
    write(writer, 40)
    for _ in range(6):
        cluster.members[other].rpc.call(leader, ListSegmentsRequest(group))
        cluster.advance(700)
    assert member.replica_manager.refills.source.is_serving(group)
    assert rewritten(cluster, leader) == before
    cluster.advance(13_000)
    assert rewritten(cluster, leader) > before


def test_small_compacted_segments_are_joined_and_compaction_then_stops():
    cluster, writer = world(8, segment_bytes=1 << 16, segment_ms=1000, delete_retention_ms=10)
    for _ in range(10):
        write(writer, 5)
        cluster.advance(3000)
    cluster.whole()
    cluster.advance(5000)
    for node in cluster.names:
        replica = hosted_at(cluster)[node].replica
        assert max(len(one.header.ids) for one in replica.segments) >= 4
        held = [number for one in replica.segments for number in one.header.ids]
        assert held == list(range(held[0], replica.active.segment_id + 1)), (
            "every record is present exactly once"
        )
        names = [n for n in cluster.disks[node].list(replica.directory) if n.endswith(".seg")]
        assert len(names) == len(replica.segments)
    check(cluster, writer)
    before = dict(cluster.jobs)
    cluster.advance(10_000)
    assert cluster.jobs == before
    for node in cluster.names:
        cluster.cut_power(node)
    cluster.heal()
    check(cluster, writer)
    write(writer, 5)
    check(cluster, writer)


def test_cluster_keeps_the_same_records_as_a_single_broker():
    """Once everything is sealed and compacted, both hold the same records at the same offsets."""
    seal = {"segment_ms": 20_000, "delete_retention_ms": 10**9}
    cluster, writer = world(7, **seal)
    write(writer, 100)
    cluster.whole()
    cluster.advance(25_000)
    given = sorted(writer.acked, key=writer.acked.get)
    alone = SimNode(compaction_interval_ms=700, retention_check_interval_ms=1500)
    settings = {key.replace("_", "."): str(value) for key, value in {**SETTINGS, **seal}.items()}
    client = alone.client()
    create_topic(client, "t", 1, **settings)
    for value in given:
        record = Record(key_of(value), None if is_mark(value) else value, timestamp=alone.scheduler.now_ms())
        client.ask(ApiKey.PRODUCE, 9, **produce_fields("t", {0: build_batch([record])}))
    alone.scheduler.advance(25_000)
    place = alone.node.topics.get("t").partitions[0]
    kept = shown(place)
    assert len(kept) < 20
    for _, partition in partitions_at(cluster, 0):
        # The records match although the segment boundaries differ.
        assert shown(partition) == kept


def test_last_values_survive_random_faults():
    """Counts are summed over several seeds, because a single run may lack a quorum for most of its time."""
    counts = [run(seed) for seed in SEEDS]
    assert all(one.records for one in counts)
    assert sum(one.rewritten for one in counts) > 30
    assert sum(one.gone for one in counts) > 300
    assert sum(one.restores for one in counts) > 3


@pytest.mark.parametrize(
    "planted",
    [pytest.param(one, marks=[pytest.mark.soak] if one.slow else []) for one in PLANTED],
    ids=lambda one: one.mutant.__name__,
)
def test_planted_fault_is_detected(planted):
    must_be_found(run, planted.mutant, planted.first_seed, WITHIN)


def abort_after_a_compaction(seed):
    """An open transaction overwrites a committed key in a segment that is old enough to be compacted, and aborts."""
    cluster, writer = world(seed, segment_ms=1000)
    transactor = KeyedTransactor(cluster, "x", "t", [0], 2)
    list(transactor.begin())
    list(transactor.write(0, [b"x-0-committed"]))
    list(transactor.end(True))
    list(transactor.write(0, [b"x-0-aborted"]))
    write(writer, 20)
    cluster.advance(4000)
    list(transactor.end(False))
    write(writer, 20)
    cluster.advance(4000)
    for node, partition in partitions_at(cluster, 0):
        assert rewritten(cluster, node)
        values = [value.rstrip(b".") for _, key, value in shown(partition) if key == b"x#0"]
        assert values == [b"x-0-committed"], f"node {node} lost the committed value"


def test_open_transaction_does_not_supersede_a_committed_value():
    abort_after_a_compaction(1)


def test_planted_compaction_of_open_transactions_is_detected():
    with compacts_open_transactions(), pytest.raises(AssertionError, match="lost the committed value"):
        abort_after_a_compaction(1)


def test_aborted_ranges_leave_with_their_batches_except_those_that_a_producer_may_retry():
    cluster = SimRanges(9, nodes=1, **SMALL)
    cluster.create_topic("t", 1, factor=1, segment_bytes=1 << 16, segment_ms=1000, **SETTINGS)
    idle, busy = (KeyedTransactor(cluster, name, "t", [0], 1) for name in ("idle", "busy"))
    list(idle.begin())
    list(idle.add([0]))
    list(idle.write(0, [b"idle-0-0"]))
    list(idle.end(False))

    def aborted_count():
        return cluster.members[0].topics.get("t").partitions[0].transactions.aborted_count

    for _ in range(8):
        for _ in range(15):
            busy.run(False)
        cluster.advance(3000)
        assert aborted_count() <= 4 * (REMEMBERED_BATCHES + 1), (
            "for each of the files that are not joined yet"
        )
    assert shown(cluster.members[0].topics.get("t").partitions[0]) == []
    before = aborted_count()
    cluster.stop(0)
    cluster.run_until(lambda: not cluster.members)
    cluster.start_stopped()
    cluster.run_until(lambda: cluster.members[0].topics.get("t") is not None)
    cluster.advance(1000)
    assert aborted_count() == before
    list(idle.add([0]))
    assert idle.produce(0, [b"idle-1-0"], sequence=0) is not ErrorCode.none, "taken for a retry"
