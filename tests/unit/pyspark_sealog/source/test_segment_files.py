"""Reading sealed segment files gives the same records as a read_committed consumer gets from the broker."""

from __future__ import annotations

from pathlib import Path

import pytest

from pyspark_sealog.data_source import DefaultSource
from storage.log.sealed import open_sealed
from storage.segment.log_starts import decode_log_starts
from tests.support.sim.admin import delete_records
from tests.support.sim.layout import directory_of, replicas
from tests.support.sim.node import SimNode
from tests.support.sim.sealed import export
from tests.unit.pyspark_sealog.source.segment_data import (
    copy_topic,
    node_with_history,
    read_files,
    read_from_broker,
)


@pytest.fixture(scope="module")
def world() -> SimNode:
    return node_with_history()


@pytest.fixture
def data(world: SimNode, tmp_path: Path) -> Path:
    return export(world, tmp_path / "data")


def test_files_give_the_same_records_as_the_broker(world: SimNode, data: Path, tmp_path: Path) -> None:
    """The files are read in the data directory, as a copied directory, and as a list of names."""
    seen = {topic: read_from_broker(world, topic, n) for topic, n in (("t", 4), ("c", 1))}
    assert len(seen["t"]) > 50
    assert min(offset for _, partition, offset in seen["t"] if partition == 0) >= 3
    assert len(seen["c"]) == 6 + 2, "it was compacted"
    assert read_files(data) == seen["t"] | seen["c"]
    assert read_files(data, subscribe="t") == read_files(data, subscribePattern="t|u") == seen["t"]
    for partitions in (3, 7, 40):
        assert read_files(data, subscribe="t", minPartitions=str(partitions)) == seen["t"]
    copied = copy_topic(world, data, "t", tmp_path / "a copy")
    assert read_files(copied) == seen["t"]
    named = [path for path in sorted(copied.rglob("*.seg")) if path.with_suffix(".settled").exists()]
    assert read_files(",".join(map(str, named))) == seen["t"]


def test_there_is_one_task_per_file_and_headers_are_read(data: Path) -> None:
    source = DefaultSource({"segments": str(data), "includeHeaders": "true"})
    reader = source.reader(source.schema())
    partitions = reader.partitions()
    assert 1 < len(partitions) <= len(list(data.rglob("*.settled")))
    headers = [
        row["headers"] for task in partitions for batch in reader.read(task) for row in batch.to_pylist()
    ]
    assert [found for found in headers if found] == [[{"key": "h", "value": b"1"}]] * 8


def test_streaming_and_broker_options_are_refused(data: Path) -> None:
    source = DefaultSource({"segments": str(data)})
    with pytest.raises(ValueError, match="only valid for batch queries"):
        source.streamReader(source.schema())
    for name in ("kafka.bootstrap.servers", "startingOffsets"):
        with pytest.raises(ValueError, match=f"{name} cannot be combined with segments"):
            read_files(data, **{name: "x"})


def committed_batches(path: Path, partition: int) -> list[bytes]:
    with open_sealed(str(path)) as segment:
        return [bytes(batch.data) for batch in segment.committed(partition)]


def test_missing_unsealed_and_damaged_files_are_named_in_the_error(
    world: SimNode, data: Path, tmp_path: Path
) -> None:
    folder = data / directory_of(world, "t", 1)
    settled = sorted(path for path in folder.glob("*.seg") if path.with_suffix(".settled").exists())
    active = next(path for path in sorted(folder.glob("*.seg")) if path not in settled)
    for path, words in (
        (tmp_path / "nowhere", r"nowhere does not exist"),
        (tmp_path, "no readable segment of x"),
        (active, "it is not sealed"),
    ):
        with pytest.raises(ValueError if path == tmp_path else Exception, match=words):
            read_files(path, subscribe="x")
    middle = settled[len(settled) // 2]
    middle.with_suffix(".settled").rename(tmp_path / "away")
    with pytest.raises(Exception, match="settled file with the transaction outcomes is missing"):
        read_files(middle)
    seen = read_files(folder)
    assert seen, "the earlier segments are readable"
    middle.rename(tmp_path / "away.seg")
    with pytest.raises(Exception, match=r"offsets \d+ to \d+ are in none of the files"):
        read_files(folder)
    assert len(read_files(folder, failOnDataLoss="false")) > len(seen)
    (tmp_path / "away.seg").rename(middle)
    (tmp_path / "away").rename(middle.with_suffix(".settled"))
    middle, batch = next((path, batch) for path in settled for batch in committed_batches(path, 1))
    damaged = bytearray(middle.read_bytes())
    damaged[damaged.index(batch) + len(batch) - 1] ^= 1
    middle.write_bytes(damaged)
    with pytest.raises(Exception, match=f"{middle.name}.*damaged"):
        read_files(folder)
    middle.write_bytes(b"nothing of ours" * 1_000)
    with pytest.raises(Exception, match="not a segment file"):
        read_files(folder)


def test_the_log_starts_file_is_rewritten_after_a_power_cut_and_after_its_removal() -> None:
    world = node_with_history()
    paths = [f"{log.directory}/log-starts" for log in replicas(world)]

    def stored() -> dict[int, int]:
        files = (
            decode_log_starts(world.disk.content(path), path) for path in paths if world.disk.exists(path)
        )
        return {partition: offset for file in files for partition, offset in file.offsets.items()}

    assert stored() == {0: 3, 2: 2}
    delete_records(world.client(), "t", {1: 5})
    world.cut_power()  # The file is not written yet.
    world.scheduler.advance(1_000)
    assert stored() == {0: 3, 1: 5, 2: 2}
    world.disk.remove(paths[0])
    world.restart()
    world.scheduler.advance(1_000)
    assert stored() == {0: 3, 1: 5, 2: 2}
