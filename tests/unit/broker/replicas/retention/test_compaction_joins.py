"""Adjacent small compacted segments are joined into one, and no crash loses or restores a record."""

from __future__ import annotations

from contextlib import suppress

from storage.cleanup.compaction import JOIN_AT_LEAST
from storage.log.sealed import SealedSegment
from storage.recovery.check import check_directory
from tests.support.campaigns import sized
from tests.support.sim.admin import delete_records, run_iterations
from tests.support.sim.disk import PowerCut
from tests.support.sim.internals import header_count
from tests.support.sim.layout import replicas, seal, segment_paths, segments_in_use, split
from tests.support.sim.node import SimNode
from tests.support.sim.producer import Producer, batches, create_topic, fetch_one, list_offset, produce_fields
from tests.support.sim.sealed import all_resolved, sealed_paths
from wire.apis import ApiKey
from wire.errors import ErrorCode
from wire.records.batch import TRANSACTIONAL_BIT, parse_header
from wire.records.encoding import Record, build_batch, iterate_records

PARTITIONS = 2


def world_with_topic(**configs: str) -> SimNode:
    """Compaction runs only when a test starts it."""
    world = SimNode(compaction_interval_ms=1 << 40, retention_check_interval_ms=1_000)
    defaults = {"cleanup.policy": "compact", "min.cleanable.dirty.ratio": "0.01"}
    create_topic(world.client(), "t", PARTITIONS, **(defaults | configs))
    return world


def write(world: SimNode, producer: Producer, partition: int, key: bytes, value: bytes) -> None:
    sequence = producer.sequences.get(("t", partition), 0)
    producer.sequences["t", partition] = sequence + 1
    data = build_batch(
        [Record(key, value, timestamp=world.scheduler.now_ms())],
        producer_id=producer.producer_id,
        producer_epoch=producer.epoch,
        base_sequence=sequence,
        attributes=TRANSACTIONAL_BIT,
    )
    fields = produce_fields("t", {partition: data}, transactional_id=producer.name)
    answer = world.client().ask(ApiKey.PRODUCE, 12, **fields)
    assert answer.responses[0].partition_responses[0].error_code is ErrorCode.none


def write_segments(world: SimNode, count: int = JOIN_AT_LEAST + 1) -> None:
    """Each segment gets a unique key, a key shared by all segments, and an aborted record."""
    producer = Producer(world.client(), "p")
    producer.init()
    for number in range(count):
        for partition in range(PARTITIONS):
            write(world, producer, partition, b"own-%d" % number, b"%d" % number)
            write(world, producer, partition, b"same", b"%d" % number)
        assert producer.end() is ErrorCode.none
        write(world, producer, 0, b"aborted", b"%d" % number)
        assert producer.end(commit=False) is ErrorCode.none
        world.scheduler.advance(300)
        seal(world)


def read(
    world: SimNode, partition: int = 0, start: int | None = None
) -> dict[int, tuple[bytes | None, bytes | None]]:
    """Read to the reported end offset, and return {offset: (key, value)}."""
    client = world.client()
    found: dict[int, tuple[bytes | None, bytes | None]] = {}
    position = list_offset(client, "t", partition, at=-2) if start is None else start
    end = list_offset(client, "t", partition)
    while position < end:
        one = fetch_one(client, "t", position, partition, max_bytes=200)
        assert one.error_code is ErrorCode.none
        assert one.records, f"a reader is stuck at {position} of {end}"
        for data in batches(one.records):
            header = parse_header(data)
            if not header.is_control:
                found |= {r.offset: (r.key, r.value) for r in iterate_records(data) if r.offset >= position}
            position = header.last_offset + 1
    return found


def expected(count: int = JOIN_AT_LEAST + 1, partition: int = 0) -> dict[int, tuple[bytes, bytes]]:
    each = 3 if partition == 0 else 2
    own = {each * number: (b"own-%d" % number, b"%d" % number) for number in range(count)}
    return own | {each * (count - 1) + 1: (b"same", b"%d" % (count - 1))}


def compact(world: SimNode, ms: int = 3_000) -> None:
    """Run compaction jobs until none is left."""
    world.member.cleanup.start_next_job()
    world.scheduler.advance(ms)


def layout(world: SimNode) -> list[tuple[int, list[int], int]]:
    """Return the id, parents and generation of each segment. A parent that ranges share is listed once for each."""
    return [
        (one.segment_id, list(log.chain.parents_of(one)), one.generation)
        for log in replicas(world)
        for one in log.segments
    ]


def assert_whole(world: SimNode, *, from_offsets: bool = False) -> None:
    for partition in range(PARTITIONS):
        wanted = expected(partition=partition)
        assert read(world, partition) == wanted
        for start in range(0, 14, 3) if from_offsets else ():
            assert read(world, partition, start) == {at: kv for at, kv in wanted.items() if at >= start}
    assert not [finding for finding in check_directory(world.disk) if finding.damaged]
    assert segment_paths(world) == segments_in_use(world), "no orphan"


def test_small_neighbours_become_one() -> None:
    world = world_with_topic()
    write_segments(world)
    before = layout(world)
    compact(world)
    (first, _, _), *_, (last, _, _), (active, _, _) = before
    assert layout(world) == [(last, [], 1 + world_generation(world, last)), (active, [last], 0)]
    assert_whole(world, from_offsets=True)
    assert all_resolved(world)
    with SealedSegment(world.disk, sealed_paths(world)[0]) as segment:
        found = [r.value for b in segment.committed(0) for r in iterate_records(b.data)]
        assert found == [value for _, value in expected().values()]
        assert segment.header.parents == ()
        assert segment.partitions[0].start_offset == 0
        assert first not in segment.header.parents
    for ending in ("kill", "cut_power", "restart"):
        getattr(world, ending)()
        assert_whole(world, from_offsets=True)
        assert header_count(world) == 0, "no resolved transaction is treated as unknown"
    # New segments are joined with each other, and the producer's sequence continues.
    producer = Producer(world.client(), "p")
    producer.init()
    for number in range(JOIN_AT_LEAST):
        write(world, producer, 1, b"later-%d" % number, b"x")
        producer.end()
        world.scheduler.advance(1_000)
        seal(world)
    compact(world)
    assert len(layout(world)) == 2, "the one from before is small, too"
    later = {at: kv for at, kv in read(world, 1).items() if kv[0].startswith(b"later")}  # type: ignore[union-attr]
    assert len(later) == JOIN_AT_LEAST
    world.cut_power(keep="none")
    assert read(world, 0) == expected()


def world_generation(world: SimNode, segment_id: int) -> int:
    """The name of the last segment before the join."""
    return next(generation for found, _, generation in layout(world) if found == segment_id) - 1


def test_a_power_cut_at_every_disk_operation() -> None:
    cuts, stride = 0, sized(3, soak=1)
    for change in range(1, 400, stride):
        world = world_with_topic()
        write_segments(world)
        world.scheduler.advance(4_000)
        world.member.cleanup.start_next_job()
        # Finish the compaction first, so that the power cuts hit only the join.
        while not any(generation for _, _, generation in layout(world)):
            run_iterations(world, 1)
        world.disk.stop_after(change)
        over = False
        with suppress(PowerCut):
            world.scheduler.advance(3_000)
            over = True
        if not over:
            world.kill() if change % 5 == 0 else world.cut_power(keep=("none", "sectors")[change % 2])
        assert_whole(world)
        world.member.cleanup.start_next_job()
        world.disk.stop_after(1 << 40)
        world.scheduler.advance(4_000)
        assert_whole(world)
        assert len(layout(world)) == 2
        assert all_resolved(world)
        if over:
            break
        cuts += 1
    assert cuts >= 20 // stride


def test_a_shared_parent_is_joined_with_its_predecessor() -> None:
    world = world_with_topic()
    write_segments(world)
    split(world, 1)
    world.scheduler.advance(2_000)
    compact(world)
    assert_whole(world)
    shape = layout(world)
    assert len(shape) == 4, shape
    for (parent, _, generation), (_, parents, _) in (shape[:2], shape[2:]):
        assert generation > 0
        assert parents == [parent]
    for ending in ("kill", "cut_power"):
        getattr(world, ending)()
        assert_whole(world)


def test_log_start_and_deletion_still_work_after_a_join() -> None:
    world = world_with_topic(**{"cleanup.policy": "compact,delete"})
    write_segments(world)
    delete_records(world.client(), "t", {0: 4})
    compact(world)
    assert read(world) == {at: kv for at, kv in expected().items() if at >= 4}
    with SealedSegment(world.disk, sealed_paths(world)[0]) as segment:
        assert segment.settled is not None
        assert segment.settled.partitions[0].first == 4
        assert segment.settled.partitions[1].first == 0
    world.cut_power(keep="none")
    assert read(world) == {at: kv for at, kv in expected().items() if at >= 4}
    end = list_offset(world.client(), "t"), list_offset(world.client(), "t", 1)
    delete_records(world.client(), "t", {0: end[0], 1: end[1]})
    world.scheduler.fast_forward(25 * 3_600_000 // 100)
    assert read(world) == {}
    assert (list_offset(world.client(), "t"), list_offset(world.client(), "t", 1)) == end
