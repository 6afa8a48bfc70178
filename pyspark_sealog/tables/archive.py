"""Copy sealed, settled segments to a Parquet table, each offset exactly once.

The job reads segment files directly, so it must run where the broker's data directory is readable. It can be killed
at
any point: the next run resumes after the last archived offset. With --delete-archived it also calls DeleteRecords
for
the archived offsets, but only after it has read each file back and checked its record count, offsets and checksum.
"""

from __future__ import annotations

import sys
import time
from collections.abc import Iterator
from typing import NamedTuple

import click

from pyspark_sealog.client.cluster import Cluster
from pyspark_sealog.client.decode import Records, decode
from pyspark_sealog.client.partitions import EARLIEST, LATEST, OffsetRange, TopicPartition
from pyspark_sealog.client.settings import client_settings
from pyspark_sealog.errors import DataLossError, SealogError
from pyspark_sealog.tables.archive_table import ArchiveTable
from pyspark_sealog.tables.segment_files import SegmentRange, Topic, committed_batches, find_topics
from wire.errors import KafkaError


class Progress(NamedTuple):
    """Archiving progress of one partition. All offsets are exclusive ends; `log_end` is None without a broker."""

    part: TopicPartition
    archived: int
    settled: int
    log_end: int | None

    @property
    def lag(self) -> int:
        """The number of offsets not yet archived, up to the log end if it is known, else up to the settled end."""
        return (self.settled if self.log_end is None else self.log_end) - self.archived


class Archiver:
    """Archives the segment files under `segments` into `table`. `run` can be called repeatedly."""

    def __init__(
        self,
        table: ArchiveTable,
        segments: tuple[str, ...],
        topics: tuple[str, ...] = (),
        cluster: Cluster | None = None,
        *,
        fail_on_data_loss: bool = True,
    ) -> None:
        self._table = table
        self._segments = segments
        self._topics = topics
        self._cluster = cluster
        self._fail_on_data_loss = fail_on_data_loss
        self._verified: set[OffsetRange] = set()
        """The files that this process has written or verified."""

    def run(self) -> list[Progress]:
        """Archive all settled offsets that the table does not have yet, and return each partition's progress.

        Raises:
            DataLossError: Offsets were deleted before they were archived, and `fail_on_data_loss` is set.
            SealogError: A file is damaged, or the table holds a different topic with the same name.
        """
        progress = []
        for topic in self._find():
            for partition, pieces in topic.parts.items():
                part = TopicPartition(topic.name, partition)
                archived = self._archive(topic, part, pieces)
                progress.append(Progress(part, archived, pieces[-1].range.end if pieces else archived, None))
        if self._cluster is not None and progress:
            ends = self._cluster.list_offsets({one.part: LATEST for one in progress})
            progress = [one._replace(log_end=ends[one.part]) for one in progress]
        return progress

    def _find(self) -> list[Topic]:
        # A gap between two segment files is no loss if the table already has those offsets; `_archive` checks that.
        found = find_topics(self._segments, fail_on_data_loss=False)
        return [topic for topic in found if not self._topics or topic.name in self._topics]

    def _archive(self, topic: Topic, part: TopicPartition, pieces: list[SegmentRange]) -> int:
        files = self._table.files(part)
        if files and self._table.about(files[-1].path).get("topicId") != str(topic.topic_id):
            raise SealogError(
                f"archive: {part} in the table belongs to a deleted topic of the same name. Use a new --table"
            )
        end = files[-1].range.end if files else None
        for piece in pieces:
            if end is not None and piece.range.end <= end:
                continue
            start = piece.range.start if end is None else max(piece.range.start, end)
            if (
                start > (topic.starts.get(part.partition, 0) if end is None else end)
                and self._fail_on_data_loss
            ):
                raise DataLossError(
                    f"archive: {part}: offsets {end or 0} to {start - 1} were deleted before they were archived. "
                    "Use --skip-lost to continue after them."
                )
            wanted = OffsetRange(part, start, piece.range.end)
            file = self._table.write(wanted, topic.topic_id, _records(SegmentRange(piece.path, wanted)))
            self._verified.add(file.range)
            rows = self._table.about(file.path)["rows"]
            say(f"{part}: offsets {wanted.start} to {wanted.end - 1} archived and verified, {rows} records")
            end = wanted.end
        return end if end is not None else topic.starts.get(part.partition, 0)

    def delete_archived(self) -> None:
        """Delete archived offsets from the log with DeleteRecords, verifying each archive file first.

        Raises:
            SealogError: An archive file is damaged or belongs to a different topic with the same name.
            KafkaError: The broker rejected a request.
        """
        assert self._cluster is not None
        ids = {topic.name: topic.topic_id for topic in self._find()}
        parts = [part for part in self._table.partitions() if part.topic in ids]
        starts = self._cluster.list_offsets(dict.fromkeys(parts, EARLIEST))
        ends = self._cluster.list_offsets(dict.fromkeys(parts, LATEST))
        for part in parts:
            end = starts[part]
            for file in self._table.files(part):
                if file.range.end <= end:
                    continue
                if file.range.start > end or file.range.end > ends[part]:
                    break
                if self._table.about(file.path).get("topicId") != str(ids[part.topic]):
                    raise SealogError(f"archive: {file.path} belongs to a different topic of the same name")
                if file.range not in self._verified:
                    self._table.verify(file)
                    self._verified.add(file.range)
                end = file.range.end
            if end > starts[part]:
                self._cluster.delete_records(part, end)
                say(f"{part}: the log begins at {end} now")

    def verify(self) -> int:
        """Verify every file of the table and return the record count. Raises SealogError at the first damaged file."""
        rows = 0
        for part in self._table.partitions():
            for file in self._table.files(part):
                rows += self._table.verify(file).rows
        return rows


def _records(one: SegmentRange) -> Iterator[Records]:
    """Yield the committed records of a range, checking the decoded count against the batch headers."""
    for batches in committed_batches(one):
        inside = all(
            batch.header.base_offset >= one.range.start and batch.header.last_offset < one.range.end
            for batch in batches
        )
        rows = 0
        for records in decode(batches, one.range.start, one.range.end, with_headers=True):
            rows += len(records)
            yield records
        counted = sum(batch.header.record_count for batch in batches)
        if inside and rows != counted:
            raise SealogError(
                f"{one.path}: the batch headers count {counted} records, but {rows} were decoded"
            )


def say(text: str) -> None:
    click.echo(f"{time.strftime('%Y-%m-%dT%H:%M:%S')} {text}")


@click.command(help=__doc__)
@click.option("--table", required=True, help="Directory of the Parquet table; created if missing.")
@click.option(
    "--segments",
    multiple=True,
    help="The broker's data directory, a topic directory in it, or copies of segment files. Repeatable.",
)
@click.option("--topic", "topics", multiple=True, help="Archive only this topic. Repeatable.  [default: all]")
@click.option(
    "--bootstrap-server", help="HOST:PORT of a broker, used to report the table's lag and to delete records."
)
@click.option(
    "--delete-archived", is_flag=True, help="Delete records from the log once they are archived and verified."
)
@click.option("--every", type=float, help="Repeat at this interval, in seconds, until killed.")
@click.option("--skip-lost", is_flag=True, help="Skip offsets that were deleted before they were archived.")
@click.option(
    "--verify",
    is_flag=True,
    help="Only check every file of the table against its stored record count and checksum.",
)
def main(
    table: str,
    segments: tuple[str, ...],
    topics: tuple[str, ...],
    bootstrap_server: str | None,
    delete_archived: bool,
    every: float | None,
    skip_lost: bool,
    verify: bool,
) -> None:
    if delete_archived and not bootstrap_server:
        raise click.UsageError("--delete-archived needs --bootstrap-server")
    if not verify and not segments:
        raise click.UsageError("--segments must say where the segment files are")
    cluster = (
        Cluster(client_settings({"kafka.bootstrap.servers": bootstrap_server})) if bootstrap_server else None
    )
    archiver = Archiver(ArchiveTable(table), segments, topics, cluster, fail_on_data_loss=not skip_lost)
    try:
        if verify:
            say(f"{archiver.verify():,} records in {table}, all as they should be")
            return
        with ArchiveTable(table).locked():
            while True:
                for one in archiver.run():
                    log_end = "" if one.log_end is None else f", the log to {one.log_end}"
                    say(
                        f"{one.part}: archived to {one.archived}, settled to {one.settled}{log_end}, lag {one.lag}"
                    )
                if delete_archived:
                    archiver.delete_archived()
                if every is None:
                    return
                time.sleep(every)
    except (SealogError, KafkaError, OSError) as error:
        click.echo(f"{error}", err=True)
        sys.exit(1)
    finally:
        if cluster is not None:
            cluster.close()


if __name__ == "__main__":
    main()
