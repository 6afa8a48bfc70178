"""Programs that read segment files, such as Spark's `segments` option, see what a read_committed consumer sees."""

from __future__ import annotations

from pathlib import Path

from pyspark_sealog.source.segment_files import committed_batches, find_topics
from storage.segment.format import sidecar_path
from tests.simulation.cleanup.world import Pair, World
from wire.errors import ErrorCode
from wire.records.encoding import iterate_records


def read_files(world: World, node: int, folder: Path) -> dict[int, list[Pair]]:
    """Copy a node's files and read them as the Spark connector does."""
    for path in world.paths(node, suffix=""):
        (folder / path).parent.mkdir(parents=True, exist_ok=True)
        (folder / path).write_bytes(world.disk(node).content(path))
    found: dict[int, list[Pair]] = {}
    for topic in find_topics([str(folder)], fail_on_data_loss=True):
        for partition, ranges in topic.parts.items():
            found[partition] = [
                (record.key, record.value)
                for one in ranges
                for group in committed_batches(one)
                for batch in group
                for record in iterate_records(batch.source)
                if record.offset >= one.range.start
            ]
    return found


def write_transactions(world: World) -> None:
    producer = world.transaction()
    for number in range(4):
        for partition in (0, 1):
            world.write(partition, (b"k", b"%d" % number), producer=producer)
        assert producer.end(commit=number != 2) is ErrorCode.none


def assert_files_match_consumers(world: World, folder: Path) -> None:
    expected = {partition: world.read(partition) for partition in (0, 1)}
    for node in world.nodes:
        assert read_files(world, node, folder / str(node)) == expected
        assert world.paths(node, ".settled") == [sidecar_path(segment.path) for segment in world.sealed(node)]
    world.assert_files_are_valid()


def test_every_node_writes_sidecars_and_log_starts(world: World, tmp_path: Path) -> None:
    world.create_topic({})
    write_transactions(world)
    world.seal()
    world.delete_records(0, 1)
    world.advance(2_500)
    assert world.read(0) == [(b"k", b"1"), (b"k", b"3")]
    assert_files_match_consumers(world, tmp_path)


def test_missing_sidecars_are_written_after_a_restart(world: World, tmp_path: Path) -> None:
    world.create_topic({})
    write_transactions(world)
    world.seal()
    world.delete_records(0, 1)
    world.advance(2_500)
    for node in world.nodes:
        for path in world.paths(node, ".settled") + world.paths(node, "log-starts"):
            world.disk(node).remove(path)
        world.disk(node).flush_dir(world.directories(node)[0])
    world.restart()
    world.advance(2_500)
    assert_files_match_consumers(world, tmp_path)


def test_reading_stops_at_the_segment_of_an_open_transaction(world: World, tmp_path: Path) -> None:
    world.create_topic({})
    producer = world.transaction()
    world.write(1, (b"k", b"undecided"), producer=producer)
    for number in range(2):
        world.write(0, (b"k", b"%d" % number))
        world.seal()
    world.advance(2_500)
    assert not any(read_files(world, 0, tmp_path / "open").values()), (
        "reading only the later segments would leave a gap"
    )
    assert producer.end(commit=False) is ErrorCode.none
    world.advance(2_500)
    assert_files_match_consumers(world, tmp_path)


def test_sidecars_follow_their_segments_through_retention_and_a_split(world: World, tmp_path: Path) -> None:
    world.create_topic({"retention.bytes": 60_000})
    # The first segment is mostly live, so it keeps partition 0's expired batch when the next ones are trimmed.
    world.write(1, (b"k", bytes(40_000)))
    write_transactions(world)
    world.seal()
    world.fill(0, 20 * 16_000)
    world.advance(2_000)
    world.split(1)
    for partition in (0, 1):
        world.write(partition, (b"after", b"the split"))
        world.seal(partition)
    world.advance(3_000)
    assert len(world.read(1)) == 5
    assert all(world.sealed_bytes(node) < 300_000 for node in world.nodes)
    assert_files_match_consumers(world, tmp_path)
    world.restart()
    assert len(world.read(1)) == 5
