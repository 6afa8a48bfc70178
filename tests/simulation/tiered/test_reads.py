"""Clients read and search offsets that are only in the object store."""

from __future__ import annotations

from tests.simulation.tiered.world import (
    EARLIEST,
    EARLIEST_LOCAL,
    EARLIEST_PENDING_UPLOAD,
    LATEST_TIERED,
    MAX_TIMESTAMP,
    TieredWorld,
)
from tests.support.sim.producer import batches, fetch_fields, fetch_one
from wire.apis import ApiKey
from wire.errors import ErrorCode


def test_consumers_read_remote_and_local_records_as_one_log(world: TieredWorld) -> None:
    world.create_tiered()
    world.append_mixture(6)
    world.offload()
    world.until(lambda: not world.is_on_disk(b"0/0:"))
    world.append_mixture(1)
    world.assert_consumers_read()
    world.assert_bucket_matches()
    world.restart()
    world.assert_consumers_read()
    world.assert_files_are_valid()


def test_a_fetch_keeps_its_size_limit_but_returns_at_least_one_batch(world: TieredWorld) -> None:
    world.create_tiered()
    world.append(0, 6)
    world.offload()
    for max_bytes, count in (1, 1), (20_000, 2), (1 << 20, 5):
        assert len(batches(fetch_one(world.leader(), "t", 1, max_bytes=max_bytes).records)) == count


def test_a_fetch_session_is_answered_as_soon_as_its_block_arrives(world: TieredWorld) -> None:
    world.create_tiered()
    for _ in range(3):
        world.append(0, 2)
        world.offload()
    client, session_id, began_ms = world.leader(), 0, world.scheduler.now_ms()
    for epoch, offset in enumerate((0, 4)):
        fields = fetch_fields("t", offset, max_wait_ms=60_000) | {
            "session_id": session_id,
            "session_epoch": epoch,
        }
        response = client.ask(ApiKey.FETCH, 11, **fields)
        session_id = response.session_id
        assert session_id
        assert len(batches(response.responses[0].partitions[0].records)) == 2
    assert world.scheduler.now_ms() - began_ms < 1_000


def test_list_offsets_reports_the_remote_and_the_local_log(world: TieredWorld) -> None:
    def offsets() -> list[int]:
        kinds = EARLIEST, EARLIEST_LOCAL, LATEST_TIERED, EARLIEST_PENDING_UPLOAD
        return [world.offset(0, kind).offset for kind in kinds]

    world.create_tiered({"local.retention.bytes": -1})
    world.append(0, 3)
    assert offsets() == [0, 0, -1, 0]
    world.seal()
    world.append(0, 2)
    world.until(lambda: offsets() == [0, 0, 2, 3])
    world.alter({"local.retention.bytes": 0})
    world.until(lambda: offsets() == [0, 3, 2, 3])
    world.delete_records(0, 4)
    assert offsets() == [4, 4, -1, 4]


def test_look_ups_by_time_search_the_remote_log(world: TieredWorld) -> None:
    def found(timestamp: int) -> tuple[int, int]:
        response = world.offset(0, timestamp)
        return response.offset, response.timestamp

    world.create_tiered()
    for timestamps in (100, 900, 300), (200, 800, 400):
        for timestamp in timestamps:
            world.append(0, timestamp=timestamp)
        world.offload()
    world.append(0, timestamp=500)
    assert [found(at) for at in (0, 101, 901, MAX_TIMESTAMP)] == [(0, 100), (1, 900), (-1, -1), (1, 900)]
    world.delete_records(0, 2)
    assert [found(at) for at in (0, 301, 801, MAX_TIMESTAMP)] == [(2, 300), (4, 800), (-1, -1), (4, 800)]
    world.delete_records(0, 5)
    assert [found(at) for at in (401, MAX_TIMESTAMP)] == [(6, 500), (6, 500)]


def test_an_outage_stalls_only_the_consumers_of_remote_offsets(world: TieredWorld) -> None:
    world.create_tiered()
    world.append(0, 3)
    world.offload()
    world.append(1)
    world.bucket.is_down = True
    fields = fetch_fields("t", 0, max_wait_ms=100)
    (remote,) = fields["topics"][0]["partitions"]
    fields["topics"][0]["partitions"] = (remote, {**remote, "partition": 1})
    stalled, served = world.leader().ask(ApiKey.FETCH, 11, **fields).responses[0].partitions
    assert (stalled.error_code, stalled.records or b"") == (ErrorCode.none, b"")
    assert len(batches(served.records)) == 1
    assert world.offset(0, 0).error_code is ErrorCode.kafka_storage_error
    assert "remote_read_failed" in world.problems()
    client = world.leader()
    waiting = client.send(ApiKey.FETCH, 11, **fetch_fields("t", 0, max_wait_ms=60_000))
    world.advance(1_000)
    world.bucket.heal()
    world.until(lambda: waiting in client.answers, max_ms=1_000)
    assert len(batches(client.answers[waiting].responses[0].partitions[0].records)) == 3
    assert "remote_read_failed" not in world.problems()


def test_a_damaged_object_is_never_served() -> None:
    world = TieredWorld(1)
    world.create_tiered()
    world.append(0, 3)
    world.offload()
    (key,) = world.bucket.names("segments", ".log")
    world.bucket.objects[key] = world.bucket.objects[key][:-1] + b"y"
    assert not fetch_one(world.leader(), "t", 0).records
    assert "does not match its checksum" in world.node(0).tiering.reads.failures["t"]


def test_the_cache_stays_within_its_limit_and_downloads_each_block_once() -> None:
    world = TieredWorld(1, segment_bytes=64 << 20)
    world.create_tiered(partitions=8)
    for partition in range(8):
        world.append(partition, 6, size_bytes=300_000)
    world.offload()
    reads, client = world.node(0).tiering.reads, world.leader()
    positions = dict.fromkeys(range(8), 0)
    while wanted := [
        {"partition": p, "fetch_offset": at, "partition_max_bytes": 400_000}
        for p, at in positions.items()
        if at < 6
    ]:
        response = client.ask(
            ApiKey.FETCH, 11, max_bytes=1 << 20, topics=[{"topic": "t", "partitions": wanted}]
        )
        for one in response.responses[0].partitions:
            positions[one.partition_index] += len(batches(one.records or b""))
        assert reads.cached_bytes <= 4 << 20
    assert reads.downloaded_bytes == world.node(0).tiering.uploader.uploaded_bytes


def test_a_long_history_leaves_nothing_behind_in_the_broker(world: TieredWorld) -> None:
    world.create_tiered(partitions=1)
    producer = world.transaction()

    def grow(segments: int) -> tuple[int, int, int]:
        for _ in range(segments):
            world.end(producer, world.append(0, producer=producer, size_bytes=10), commit=False)
            world.seal()
        world.offload()
        world.advance(2_000)
        store = world.node(0).metadata.view
        return len(store), len(world.paths(0)), world.partitions(0)[0].transactions.aborted_count

    short, long = grow(5), grow(65)
    assert all(after <= before for before, after in zip(short, long, strict=True)), (short, long)
    assert [entry.level for entry in world.manifest().entries] == [1, 1, *[0] * 6]
    world.assert_consumers_read()
    world.delete_records(0, 40)
    world.until(lambda: len(world.bucket.names("segments", ".log")) == 30)
    assert (len(world.bucket.names("pages")), world.garbage()) == (1, set())
    world.assert_consumers_read({0: 40})


def test_a_fetch_does_not_wait_for_more_bytes_than_a_remote_block_has(world: TieredWorld) -> None:
    world.create_tiered()
    for _ in range(3):
        world.append(0, 2)
        world.offload()
    began_ms = world.scheduler.now_ms()
    fields = fetch_fields("t", 0, max_wait_ms=5_000) | {"min_bytes": 30_000}
    assert world.leader().ask(ApiKey.FETCH, 11, **fields).responses[0].partitions[0].records
    assert world.scheduler.now_ms() - began_ms < 1_000
