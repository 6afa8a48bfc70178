"""Each partition is compacted on its own, and topics take turns."""

from __future__ import annotations

import pytest

from tests.simulation.admin.test_reassignments import finish, reassign
from tests.simulation.cleanup.world import World
from tests.simulation.cluster.mutants.compaction_mutants import compacts_past_an_uncleanable_segment
from tests.support.sim.producer import batches, fetch_one, read_all
from wire.errors import ErrorCode
from wire.records.batch import BATCH_HEADER_SIZE, pack_batch, parse_header
from wire.records.encoding import Record, build_batch

COMPACT = {"cleanup.policy": "compact", "min.cleanable.dirty.ratio": 0.01}
OLD, NEW = (b"k", b"old value"), (b"k", b"new value")


def store_batch_with_repeated_offsets(world: World, partition: int) -> None:
    """Append three records with offset deltas 0, 0, 0, as versions that did not validate records could."""
    now_ms = world.scheduler.now_ms()
    record = build_batch([Record(b"k", b"v", timestamp=now_ms)])[BATCH_HEADER_SIZE:]
    data = pack_batch(
        record * 3, record_count=3, last_offset_delta=2, base_timestamp=now_ms, max_timestamp=now_ms
    )
    log = world.partitions(world.leaders("t")[partition])[partition].log
    log.append(partition, parse_header(data), data)
    world.advance(100)


def test_a_bad_batch_is_reported_and_stops_only_its_own_partition(
    world: World, caplog: pytest.LogCaptureFixture
) -> None:
    world.create_topic(COMPACT)
    store_batch_with_repeated_offsets(world, 1)
    for record in (OLD, NEW):
        world.write(0, record)
        world.write(1, record)
        world.seal()
    world.advance(3_000)
    assert world.read(0) == [NEW]
    for node in world.nodes:
        (problem,) = world.node(node).cleanup.problems
        assert "Partition t-1 cannot be compacted past the batch at offset 0" in problem
        assert "before offset 3" in problem
    assert caplog.text.count("cannot be compacted") == len(world.nodes), "logged once"
    world.alter({"cleanup.policy": "compact,delete", "min.cleanable.dirty.ratio": 0.01})
    world.delete_records(1, 3)
    world.advance(2_000)
    assert world.read(1) == [NEW]
    assert not any(world.node(node).cleanup.problems for node in world.nodes)


@pytest.mark.parametrize("obstacle", ["open transaction", "young record"])
def test_one_partition_does_not_hold_back_another(world: World, obstacle: str) -> None:
    world.create_topic(COMPACT | {"min.compaction.lag.ms": 100, "delete.retention.ms": 500})
    producer = world.transaction() if obstacle == "open transaction" else None
    world.write(1, OLD, producer=producer, timestamp=world.scheduler.now_ms() + (0 if producer else 4_000))
    world.write(0, OLD, (b"deleted", b"1"))
    world.seal()
    world.write(1, (b"k", None), (b"last", b"1"))
    world.write(0, (b"deleted", None), NEW)
    world.seal()
    world.advance(3_000)
    assert world.read(0) == [NEW]
    assert world.read(1, committed=False) == [OLD, (b"k", None), (b"last", b"1")], "compacted too early"
    assert producer is None or producer.end() is ErrorCode.none
    world.restart()
    world.advance(4_000)
    assert world.read(1) == [(b"last", b"1")], "the partition that had to wait is compacted later"
    world.assert_files_are_valid()


def test_compacting_past_a_young_record_is_detected(world: World) -> None:
    with compacts_past_an_uncleanable_segment(), pytest.raises(AssertionError, match="compacted too early"):
        test_one_partition_does_not_hold_back_another(world, "young record")


def test_a_future_timestamp_does_not_stop_compaction(world: World) -> None:
    world.create_topic(COMPACT)
    world.write(0, OLD, timestamp=world.scheduler.now_ms() + 50 * 60_000)
    world.write(0, NEW)
    world.seal()
    world.advance(2_000)
    assert world.read(0) == [NEW]


def test_min_compaction_lag_protects_records_without_a_timestamp(world: World) -> None:
    world.create_topic(COMPACT | {"min.compaction.lag.ms": 2_500})
    world.write(0, OLD, NEW, timestamp=-1)
    world.seal()
    world.advance(2_400)
    assert world.read(0) == [OLD, NEW]
    world.advance(2_000)
    assert world.read(0) == [NEW]


def test_the_dirty_ratio_is_counted_per_partition(world: World) -> None:
    world.create_topic({"cleanup.policy": "compact"})
    world.write(0, (b"large", bytes(30_000)))
    world.seal()
    world.advance(1_500)
    world.write(1, OLD, NEW)
    world.seal()
    world.advance(1_500)
    assert world.read(1) == [NEW]


@pytest.mark.parametrize("size", [1, 3])
def test_max_compaction_lag_rolls_the_active_segment(size: int) -> None:
    world = World(size, retention_check_interval_ms=300_000)
    world.create_topic(
        {"cleanup.policy": "compact", "min.cleanable.dirty.ratio": 1, "max.compaction.lag.ms": 1_500}
    )
    world.write(0, (b"large", bytes(30_000)))
    world.advance(3_000)
    world.write(0, (b"k", b"secret"))
    world.write(0, (b"k", None))
    for number in range(7):
        world.write(0, (b"other", b"%d" % number))
        world.advance(500)
    assert not world.is_on_disk(b"secret")
    world.advance(3_000)  # Each replica compacts at its own time, and `read` compares them.
    assert (b"k", None) in world.read(0)


@pytest.mark.parametrize("policy", ["delete,compact", "compact, delete"])
def test_both_policies_apply(world: World, policy: str) -> None:
    world.create_topic(COMPACT | {"cleanup.policy": policy, "retention.ms": 3_000})
    world.write(0, OLD, NEW)
    world.seal()
    world.advance(1_500)
    assert world.read(0) == [NEW]
    world.advance(2_500)
    assert world.read(0) == []


def test_records_are_compacted_after_their_segments_were_trimmed_and_joined(world: World) -> None:
    world.create_topic({"retention.bytes": 1_000})
    for number in range(6):
        world.write(1, (b"k", b"%d" % number))
        world.fill(0, 5 * 16_000)
    world.advance(2_000)
    world.alter({"cleanup.policy": "compact"})
    world.advance(2_000)
    assert world.read(1) == [(b"k", b"5")]


def test_a_log_never_ends_with_an_empty_batch(world: World) -> None:
    """kafka-go and kafkajs fetch such a batch again and again."""
    world.create_topic(COMPACT | {"delete.retention.ms": 500, "segment.ms": 500})
    for record in ((b"a", b"1"), (b"b", b"1"), (b"b", None)):
        world.write(0, record)
    world.advance(4_000)
    assert world.read(0) == [(b"a", b"1"), (b"b", None)]
    for offset in range(3):
        last = parse_header(batches(fetch_one(world.leader(), "t", offset).records)[-1])
        assert (last.last_offset, last.record_count, last.is_control) == (2, 1, False)
    world.write(0, (b"c", b"1"))
    world.advance(2_500)
    assert world.read(0) == [(b"a", b"1"), (b"c", b"1")], "the tombstone is removed once a record follows it"


def test_a_busy_topic_does_not_keep_a_quiet_one_waiting(world: World) -> None:
    """The worker is held until the busy topic has more work, so that topic could have every turn."""
    world.create_topic(COMPACT, name="busy")
    world.create_topic(COMPACT)
    held = {node: [] for node in world.nodes}
    workers = {node: world.node(node).cleanup._worker for node in world.nodes}
    run = {node: worker.run for node, worker in workers.items()}
    for node, worker in workers.items():
        worker.run = lambda job, done, node=node: held[node].append((job, done))
    turns = {node: [] for node in world.nodes}
    for number in range(4):
        world.write(0, OLD, NEW, name="busy")
        world.seal(name="busy")
        if number == 1:
            world.write(0, OLD, NEW)
            world.seal()
        for node in world.nodes:
            for job, done in held[node][len(turns[node]) :]:
                turns[node].append(job.topic)
                run[node](job, done)
        world.advance(1_000)
    assert all(topics[:3] == ["busy", "t", "busy"] for topics in turns.values()), turns
    assert world.read(0) == [NEW]


def test_a_slow_job_does_not_touch_a_replica_that_has_left_and_returned() -> None:
    """The returning replica copies a compacted file that has the name of the job's result."""
    world = World(3)
    settings = {key: str(value) for key, value in COMPACT.items()}
    assert world.create("t", assignment=[[1]], settings=settings) is ErrorCode.none
    world.advance(500)
    worker, held = world.node(1).cleanup._worker, []
    run, worker.run = worker.run, lambda *job: held.append(job)
    world.write(0, OLD, NEW)
    world.seal()
    world.advance(1_000)
    for node in (2, 1):
        assert reassign(world, {0: [node]}) == [ErrorCode.none]
        world.advance(5_000)
    (job,) = held
    run(*job)
    finish(world)
    world.seal()  # This flushes the directory.
    world.restart()
    assert world.replicas("t") == [[1]]
    assert read_all(world.client(1), "t", 0)[0] == [NEW[1]]


def test_a_damaged_segment_is_not_replaced_by_a_shorter_one(world: World) -> None:
    world.create_topic(COMPACT | {"min.compaction.lag.ms": 1_000})
    world.write(0, OLD, NEW)
    world.write(0, (b"hit", b"a flipped byte"))
    world.write(0, (b"after", b"must survive"))
    world.seal()
    world.advance(100)
    path = world.paths(0)[0]
    disk = world.disk(0)
    disk.overwrite(path, disk.content(path).index(b"flipped"), b"F")
    world.advance(3_000)
    assert any(b"must survive" in disk.content(path) for path in world.paths(0))
    if not world.is_cluster:
        (problem,) = world.node(0).cleanup.problems
        assert path in problem


def test_a_job_does_not_take_a_segment_with_a_damaged_trailer_for_an_empty_one() -> None:
    """Without its trailer the file looks unsealed, and has no index."""
    world = World(1)
    world.create_topic(COMPACT)
    world.write(0, (b"first", b"must survive"))
    world.seal()
    world.advance(3_000)
    path, disk = world.paths(0)[0], world.disk(0)
    disk.overwrite(path, disk.content(path).index(b"SEALOGFT"), b"X")
    world.write(0, (b"second", b"value"))
    world.seal()
    world.advance(3_000)
    assert world.is_on_disk(b"must survive")
    (problem,) = world.node(0).cleanup.problems
    assert path in problem
