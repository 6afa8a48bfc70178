"""Brings tables from one snapshot of their topics to the next, and reads them at a snapshot that they share."""

from __future__ import annotations

import uuid
from collections.abc import Iterator
from typing import Final, NamedTuple

from pyspark.sql import DataFrame

from pyspark_sealog.client.cluster import Cluster
from pyspark_sealog.errors import OptionError, TableError, UnknownTopicError
from pyspark_sealog.source.cuts import Cut
from pyspark_sealog.source.offsets import Offsets
from pyspark_sealog.source.task import plan_tasks
from pyspark_sealog.tables.position import Position, lag, latest_common
from pyspark_sealog.tables.table import Table
from pyspark_sealog.tables.writer import CommitConflictError, Progress, TableWriter
from wire.client.metadata import EARLIEST, LATEST, TopicPartition

MAX_CONFLICTS: Final = 10
"""The job gives up after this many discarded commits in a row during which no table has advanced."""


class TableJob:
    """Keeps tables up to date. All of them get a version for each snapshot, even those without new records.

    Raises:
        OptionError: There is no writer, or the writers' topics are in different clusters.
    """

    def __init__(self, *writers: TableWriter) -> None:
        if len({writer.settings.source().client.servers for writer in writers}) != 1:
            raise OptionError("a job needs at least one table, and the same kafka.bootstrap.servers for all")
        self._writers = writers

    def catch_up(self) -> Iterator[Progress]:
        """Commit batches until the tables have everything that was committed to their topics before this call.

        Raises:
            TableError: A table does not match its topic or its settings, or other writers keep winning.
            UnknownTopicError: A topic does not exist.
            DataLossError: Records were deleted before the job read them.
        """
        with Cluster(self._writers[0].settings.source().client) as cluster:
            conflicts = 0
            while not self._is_current(cluster):
                positions = [writer.position for writer in self._writers]
                try:
                    yield from self._write_snapshot(cluster)
                    return
                except CommitConflictError as error:
                    conflicts = conflicts + 1 if positions == [one.position for one in self._writers] else 0
                    if conflicts >= MAX_CONFLICTS:
                        raise TableError(f"{conflicts} commits in a row were discarded: {error}") from error

    def _is_current(self, cluster: Cluster) -> bool:
        """Return whether the last known positions need no new snapshot. An excluded transaction may end unnoticed."""
        for writer in self._writers:
            topic_id, latest = _offsets(cluster, writer.settings.topic, LATEST)
            if writer.position is None or (writer.position.topic_id, writer.position.cut) != (
                topic_id,
                Cut(latest),
            ):
                return False
        return self._share_a_snapshot()

    def _share_a_snapshot(self) -> bool:
        snapshots = {writer.position and writer.position.snapshot for writer in self._writers}
        return len(snapshots) == 1 and None not in snapshots

    def _write_snapshot(self, cluster: Cluster) -> Iterator[Progress]:
        # The positions are read first. The snapshot then has all that they have, whichever job committed them.
        positions = []
        for writer in self._writers:
            topic_id, earliest = _offsets(cluster, writer.settings.topic, EARLIEST)
            latest = cluster.list_offsets(dict.fromkeys(earliest, LATEST))
            positions.append(writer.load_position(topic_id, earliest, latest))
        if self._is_current(cluster):
            return
        topics = {one.topic: one for one in cluster.take_snapshot(position.topic for position in positions)}
        for one in positions:
            one.check_continues(one.topic, str(topics[one.topic].topic_id), one.mode, one.key_format)
        targets = [Cut.of_snapshot([topics[position.topic]]) for position in positions]
        if self._share_a_snapshot() and targets == [position.cut for position in positions]:
            return
        snapshot = uuid.uuid4().hex
        for writer, position, target in zip(self._writers, positions, targets, strict=True):
            yield from _advance(cluster, writer, position, target, snapshot)


def _advance(
    cluster: Cluster, writer: TableWriter, position: Position, target: Cut, snapshot: str
) -> Iterator[Progress]:
    while position.snapshot != snapshot:
        # A partition that was added starts at 0, so that records which expired unread are reported as lost.
        start = Cut(dict.fromkeys(target.ends, 0) | position.cut.ends, position.cut.excluded)
        end = target.step_from(start.ends, writer.settings.max_offsets_per_batch)
        if writer.position is None and writer.settings.starting_offsets is None and end == target:
            start = Cut({})  # Retention goes on during a new table's first batch, which is no loss.
        tasks = plan_tasks(cluster, writer.settings.source(), start, end)
        progress = writer.write(position, tasks, end, snapshot if end == target else None)
        position = progress.position
        yield progress._replace(lag=lag(end.ends, _offsets(cluster, position.topic, LATEST)[1]))


def _offsets(cluster: Cluster, topic: str, sentinel: int) -> tuple[str, Offsets]:
    """Return the topic's id, and its log start offsets (EARLIEST) or high watermarks (LATEST)."""
    info = cluster.describe_topics([topic]).get(topic)
    if info is None:
        raise UnknownTopicError(f"topic {topic} does not exist at {cluster.settings.servers_text}")
    wanted = {TopicPartition(topic, index): sentinel for index in range(info.partitions)}
    return str(info.topic_id), cluster.list_offsets(wanted)


class TableAtSnapshot(NamedTuple):
    rows: DataFrame
    version: int
    """Delta Lake's version or Iceberg's snapshot id, with which any other engine reads the same rows."""
    position: Position
    """Has the `snapshot`, and the number of its records that are `dead_letters` and so missing from `rows`."""


def read_common_snapshot(*tables: Table) -> list[TableAtSnapshot]:
    """Read tables that one job writes, as of the latest snapshot that all of them have.

    Together they hold all records of a transaction or none. See docs/guides/tables.md, "Whole transactions".

    Raises:
        TableError: The tables have no snapshot in common.
    """
    versions = latest_common([table.versions() if table.exists() else () for table in tables])
    if versions is None:
        raise TableError(
            "the tables have no snapshot in common: one job must write all of them, and have caught up once"
        )
    return [TableAtSnapshot(table.read(one.id), *one) for table, one in zip(tables, versions, strict=True)]
