"""The archive job refuses to work with a table that it cannot trust."""

import uuid
from pathlib import Path

import pyarrow.parquet as pq
import pytest

from pyspark_sealog.client.partitions import OffsetRange, TopicPartition
from pyspark_sealog.tables.archive import Archiver
from pyspark_sealog.tables.archive_table import ArchiveTable, _records
from tests.unit.pyspark_sealog.tables.segment_data import export_topic, node_with_history


def test_damaged_files_recreated_topics_and_concurrent_jobs_are_refused(tmp_path: Path) -> None:
    world = node_with_history()
    folder, table = export_topic(world, tmp_path / "data", "t"), ArchiveTable(tmp_path / "table")
    Archiver(table, (str(folder),)).run()
    file = table.files(TopicPartition("t", 1))[0]
    whole = file.path.read_bytes()
    for change, words in (
        (lambda: file.path.write_bytes(whole[:-20]), str(file.path)),
        (
            lambda: file.path.write_bytes(table.files(TopicPartition("t", 2))[-1].path.read_bytes()),
            "offsets out of order, or of another range",
        ),
    ):
        change()
        with pytest.raises(Exception, match=words):
            Archiver(table, ()).verify()
    file.path.write_bytes(whole)
    with table.locked(), pytest.raises(Exception, match="another job writes"), table.locked():
        pass
    last = table.files(TopicPartition("t", 1))[-1]
    longer = last.path.with_name(f"{last.range.start - 1:020d}-{last.range.end + 5:020d}.parquet")
    longer.write_bytes(whole)
    with pytest.raises(Exception, match="hold the same offsets"):
        table.files(TopicPartition("t", 1))
    longer.unlink()
    # A recreated topic has the same name but a new id, and its offsets start again.
    table.write(
        OffsetRange(TopicPartition("t", 1), last.range.end, last.range.end + 5), uuid.uuid4(), iter(())
    )
    with pytest.raises(Exception, match="topic of the same name"):
        Archiver(table, (str(folder),)).run()
    # Records that were deleted before they were archived are an error by default.
    (next(iter(sorted(folder.glob("*.seg"))))).unlink()
    with pytest.raises(Exception, match="were deleted before they were archived"):
        Archiver(ArchiveTable(tmp_path / "second"), (str(folder),)).run()
    Archiver(ArchiveTable(tmp_path / "second"), (str(folder),), fail_on_data_loss=False).run()


def test_file_written_in_small_chunks_passes_verification(tmp_path: Path) -> None:
    """Verification reads a file back in chunks of its own size."""
    folder, table = (
        export_topic(node_with_history(), tmp_path / "data", "t"),
        ArchiveTable(tmp_path / "table"),
    )
    Archiver(table, (str(folder),)).run()
    file = max(table.files(TopicPartition("t", 1)), key=lambda one: table.verify(one).rows)
    chunks = [_records(batch) for batch in pq.ParquetFile(file.path).iter_batches(1)]
    assert len(chunks) > 1
    second = ArchiveTable(tmp_path / "second")
    copy = second.write(file.range, uuid.uuid4(), iter(chunks))
    assert second.verify(copy).digest() == table.verify(file).digest()
