"""Tests of compaction across splits and merges: a range keeps compacting the segments that it inherited.

SEALOG_COMPACTION_SEEDS sets the number of random-fault seeds.
"""

from __future__ import annotations

import pytest

from tests.simulation.cluster.harness.sim_compaction import (
    KEYS,
    SETTINGS,
    SMALL,
    KeyedTransactor,
    KeyedWriter,
    is_mark,
    key_of,
    last_of,
    run_with_reshapes,
    shown,
    transacted,
    transacted_key,
)
from tests.simulation.cluster.harness.sim_ranges import SimRanges, topic_ranges, topic_replicas
from tests.simulation.cluster.harness.sim_reshapes import layout
from tests.simulation.cluster.harness.sim_transactors import Transactor
from tests.simulation.cluster.mutants.compaction_mutants import (
    keeps_replaced_segments_at_startup,
    snapshot_keeps_old_ancestors,
)
from tests.simulation.detection import must_be_found
from tests.support.campaigns import campaign_size, sized
from wire.errors import ErrorCode

SEEDS = range(3, 3 + campaign_size("SEALOG_COMPACTION_SEEDS", 5, soak=8))


def world(seed, partitions=2, **settings):
    cluster = SimRanges(seed, **SMALL)
    assert cluster.create_topic("t", partitions, **{**SETTINGS, **settings}).error_code is ErrorCode.none
    return cluster, [KeyedWriter(cluster, "t", number) for number in range(partitions)]


def write(writers, count):
    for writer in writers:
        wanted = len(writer.acked) + count
        while len(writer.acked) < wanted:
            writer.step()


def merge(cluster, count):
    asked(cluster, "merge", first=0, last=count - 1)
    settled(cluster, 1)


def split(cluster, *at):
    asked(cluster, "split", at=at)
    settled(cluster, len(at) + 1)


def asked(cluster, what, **fields):
    """Send a layout request, retrying in case the controller changes at that moment."""
    for _ in range(3):
        cluster.controller()
        answer = layout(cluster, what, "t", **fields)
        if answer is not None and answer.error == 0:
            return
    raise AssertionError(answer)


def settled(cluster, count):
    """Wait until the metadata lists exactly `count` ranges and every node has opened its replicas of them."""

    def is_so(member):
        hosted = topic_replicas(member)
        return len(topic_ranges(member)) == count == len(hosted) and all(
            one.range is not None for one in hosted.values()
        )

    cluster.run_until(lambda: all(map(is_so, cluster.members.values())))


def replicas(cluster, node):
    return [hosted.replica for hosted in topic_replicas(cluster.members[node]).values()]


def expected(writer):
    last = {}
    for value, offset in sorted(writer.acked.items(), key=lambda one: one[1]):
        last[key_of(value)] = (offset, value)
    return {key: one for key, one in last.items() if not is_mark(one[1])}


def check(cluster, writers):
    """Check that every node serves the last value of every key, and no deleted key."""
    cluster.run_until(lambda: all(one.topics.get("t") is not None for one in cluster.members.values()))
    cluster.whole()
    for writer in writers:
        for node, member in cluster.members.items():
            partition = member.topics.get("t").partitions[writer.partition]
            end = len(writer.acked)
            cluster.run_until(lambda one=partition, end=end: one.high_watermark == end)
            assert last_of(shown(partition)) == expected(writer), f"node {node}, {partition}"


def rewritten(replica, *, own):
    return sum(one.generation > 0 and replica.chain.is_ancestor(one) != own for one in replica.segments)


def is_known(cluster):
    """Check that compaction has scanned every sealed segment with data on every replica."""
    for node in cluster.names:
        for replica in replicas(cluster, node):
            sealed = [one for one in replica.segments if one.state == "SEALED" and one.runs]
            assert sealed
            assert all(replica.chain.slot_of(one) in replica.chain.names for one in sealed)


def restart(cluster):
    for node in tuple(cluster.members):
        cluster.cut_power(node)
    cluster.heal()


def until_a_key_is_deleted(writers):
    """Another record must follow the tombstone, because a partition's last record is never removed."""
    for writer in writers:
        while len(expected(writer)) == KEYS or is_mark(max(writer.acked, key=writer.acked.get)):
            writer.step()


def test_inherited_segments_are_compacted_after_a_split():
    cluster, writers = world(1, segment_ms=1000)
    write(writers, 40)
    merge(cluster, 2)
    write(writers, 40)
    split(cluster, 1)
    for _ in range(3):
        write(writers, 10)
        cluster.advance(4000)
    cluster.advance(8000)
    is_known(cluster)
    for node in cluster.names:
        for replica in replicas(cluster, node):
            assert rewritten(replica, own=False) >= 2
            assert rewritten(replica, own=True)
            for one in replica.segments:
                if replica.chain.is_ancestor(one) and one.generation:
                    assert set(one.indexes) <= set(range(replica.first, replica.last + 1))
            (writer,) = [one for one in writers if one.partition == replica.first]
            kept = shown(cluster.members[node].topics.get("t").partitions[replica.first])
            # The active segment may still hold several values of a key.
            active = replica.active.indexes.get(replica.first)
            begin = active.start_offset if active is not None else len(writer.acked)
            sealed = [key for offset, key, _ in kept if offset < begin]
            assert len(sealed) == len(set(sealed))
    check(cluster, writers)
    restart(cluster)
    check(cluster, writers)


def test_ranges_merge_and_split_again_after_each_compacted_a_shared_segment():
    cluster, writers = world(3, partitions=3, segment_ms=1000)
    write(writers, 30)
    merge(cluster, 3)
    write(writers, 30)
    cluster.advance(3000)
    split(cluster, 1, 2)
    write(writers, 20)
    cluster.advance(6000)
    merge(cluster, 3)
    in_parts = 0
    for node in cluster.names:
        (replica,) = replicas(cluster, node)
        ids = [one.segment_id for one in replica.segments]
        in_parts += len(ids) - len(set(ids))
    assert in_parts
    check(cluster, writers)
    write(writers, 20)
    cluster.advance(8000)
    is_known(cluster)
    check(cluster, writers)
    restart(cluster)
    split(cluster, 2)
    write(writers, 10)
    cluster.advance(8000)
    check(cluster, writers)


def test_each_part_of_a_segment_expires_by_its_own_age():
    """Two ranges each rewrite their part of a shared segment. After they merge, the parts expire separately."""
    cluster, writers = world(9, cleanup_policy="compact,delete", retention_ms=60_000)
    merge(cluster, 2)
    began_ms = cluster.scheduler.now_ms()
    write(writers[:1], 3)
    write(writers[1:], 1)
    cluster.advance(30_000)
    write(writers[1:], 1)
    split(cluster, 1)
    write(writers, 30)
    cluster.advance(3000)
    merge(cluster, 2)
    for node in cluster.names:
        (replica,) = replicas(cluster, node)
        ids = [one.segment_id for one in replica.segments]
        assert len(ids) > len(set(ids))
    cluster.advance(began_ms + 75_000 - cluster.scheduler.now_ms())
    for member in cluster.members.values():
        old, young = member.topics.get("t").partitions
        assert old.log_start_offset
        assert not young.log_start_offset
    check(cluster, writers[1:])
    cluster.advance(60_000)
    for member in cluster.members.values():
        assert member.topics.get("t").partitions[1].log_start_offset


def deleted_while_one_was_away(seed):
    """A key is deleted, and its tombstone expires, while a node with an inherited value of that key is down."""
    cluster, writers = world(seed, segment_ms=1000)
    write(writers, 30)
    merge(cluster, 2)
    write(writers, 30)
    away = next(node for node in cluster.names if cluster.members[node].node.controller is None)
    cluster.cut_power(away)
    write(writers, 60)
    until_a_key_is_deleted(writers)
    cluster.advance(12_000)
    cluster.heal()
    check(cluster, writers)
    (replica,) = replicas(cluster, away)
    assert rewritten(replica, own=True), "the replica installed a snapshot instead of replaying entries"
    assert any(replica.chain.is_ancestor(one) for one in replica.segments)
    assert any(len(expected(writer)) < KEYS for writer in writers)
    cluster.advance(8000)
    check(cluster, writers)
    restart(cluster)
    check(cluster, writers)


def open_beside(seed):
    """A transaction is open in one partition of an old segment while the other partition is compacted."""
    cluster, writers = world(seed, segment_ms=1000)
    merge(cluster, 2)
    transactor = Transactor(cluster, "x", "t", [0], 2)
    transactor.pack = transacted
    list(transactor.begin())
    writers[1].step()
    write(writers[1:], KEYS)
    list(transactor.write(0, [b"x-1-0"]))
    write(writers[1:], 30)
    until_a_key_is_deleted(writers[1:])
    cluster.advance(15_000)
    check(cluster, writers[1:])
    list(transactor.end(False))
    cluster.advance(15_000)
    check(cluster, writers[1:])
    is_known(cluster)


def transactions_in_a_joined_segment(seed):
    """The transactions are resolved before their segment is joined with others, and none follows them."""
    cluster, (writer,) = world(
        seed, partitions=1, segment_bytes=1 << 16, segment_ms=1000, delete_retention_ms=10
    )
    transactor = KeyedTransactor(cluster, "x", "t", [0], 2)
    for _ in range(4):
        transactor.run(True)
    for _ in range(10):
        write([writer], 5)
        cluster.advance(3000)
    for node in cluster.names:
        (replica,) = replicas(cluster, node)
        assert max(len(one.header.ids) for one in replica.segments) >= 4
    for _ in range(2):
        for member in cluster.members.values():
            partition = member.topics.get("t").partitions[0]
            last = last_of(shown(partition))
            for key, value in {transacted_key(value): value for value in transactor.committed[-1][0]}.items():
                assert last[key][1].rstrip(b".") == value
            assert {key: one for key, one in last.items() if key in expected(writer)} == expected(writer)
        restart(cluster)
        cluster.controller()
        cluster.whole()


def restart_before_the_parts_are_removed(seed):
    """Compaction joins segments, but their old files are still there at the next start."""
    cluster, writers = world(seed, partitions=1, segment_bytes=1 << 16, segment_ms=1000)
    for disk in cluster.disks.values():
        disk.fail("remove", ".seg", times=1_000)
    for _ in range(8):
        write(writers, 5)
        cluster.advance(3000)
    for node in cluster.names:
        (replica,) = replicas(cluster, node)
        assert len(replica.segments) < 8, "segments were joined"
    restart(cluster)
    check(cluster, writers)


SCENES = [
    deleted_while_one_was_away,
    open_beside,
    transactions_in_a_joined_segment,
    restart_before_the_parts_are_removed,
]


@pytest.mark.parametrize("scene", SCENES, ids=lambda one: one.__name__)
@pytest.mark.parametrize("seed", range(sized(1, soak=3)))
def test_scenario_passes_without_a_planted_fault(scene, seed):
    scene(seed)


@pytest.mark.parametrize(
    ("scene", "mutant"),
    [
        (deleted_while_one_was_away, snapshot_keeps_old_ancestors),
        (restart_before_the_parts_are_removed, keeps_replaced_segments_at_startup),
    ],
    ids=lambda one: one.__name__,
)
def test_planted_fault_is_detected_by_its_scenario(scene, mutant):
    must_be_found(scene, mutant, 0, 10)


def test_last_values_survive_random_faults_during_splits_and_merges():
    """Further seeds run until each situation has occurred often enough. Every seed must pass."""
    needed = {"reshapes": 40, "before": 40, "in_parts": 3, "joined": 3}
    counts = [run_with_reshapes(seed) for seed in SEEDS]
    while rare := [
        name for name, count in needed.items() if sum(getattr(one, name) for one in counts) <= count
    ]:
        assert len(counts) < 3 * len(SEEDS), rare
        counts.append(run_with_reshapes(SEEDS.start + len(counts)))
    assert all(one.records for one in counts)
