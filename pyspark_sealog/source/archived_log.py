"""Presents a topic's archived history and its tail on the broker as one log."""

from __future__ import annotations

from collections.abc import Mapping

from pyspark_sealog.client.cluster import Cluster
from pyspark_sealog.client.partitions import EARLIEST, OffsetRange, TopicPartition
from pyspark_sealog.source.offsets import split_ranges
from pyspark_sealog.source.options import SourceOptions
from pyspark_sealog.tables.archive_table import ArchiveTable


class ArchivedLog(Cluster):
    """A cluster whose offset look-ups also consider the archive table."""

    def __init__(self, options: SourceOptions, table: ArchiveTable) -> None:
        super().__init__(options.client)
        self._table = table

    def list_offsets(self, timestamps: Mapping[TopicPartition, int]) -> dict[TopicPartition, int]:
        offsets = super().list_offsets(timestamps)
        for part, timestamp in timestamps.items():
            archived = None
            if timestamp == EARLIEST:
                files = self._table.files(part)
                archived = files[0].range.start if files else None
            elif timestamp >= 0:
                archived = self._table.offset_by_time(part, timestamp)
            if archived is not None and (offsets[part] < 0 or archived < offsets[part]):
                offsets[part] = archived
        return offsets


def open_log(options: SourceOptions) -> Cluster:
    """Return a client for the source, which includes the archive if the `archive` option is set."""
    if options.archive is None:
        return Cluster(options.client)
    return ArchivedLog(options, ArchiveTable(options.archive))


def split_for_tasks(options: SourceOptions, ranges: list[OffsetRange]) -> list[OffsetRange]:
    """Split ranges as `minPartitions` and `maxRecordsPerPartition` ask, and at the borders of archive files."""
    pieces = split_ranges(ranges, options.min_partitions, options.max_records_per_partition)
    if options.archive is None:
        return pieces
    table = ArchiveTable(options.archive)
    return [of_file for piece in pieces for _, of_file in table.cut(piece)]
