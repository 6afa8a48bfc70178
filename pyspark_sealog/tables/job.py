"""The loop that copies a topic to a table, one batch of offsets at a time.

Each step reads the table's position, reads the following offsets with a batch query, and commits the rows together
with the new position. A crash at any point leaves the table before or after that commit, so there is no checkpoint.
"""

from __future__ import annotations

import json
from collections.abc import Iterator, Mapping
from dataclasses import dataclass, field
from typing import Final, NamedTuple

from pyspark.sql import DataFrame, SparkSession
from pyspark.sql import functions as F

from pyspark_sealog.client.cluster import Cluster
from pyspark_sealog.client.settings import client_settings
from pyspark_sealog.errors import OptionError, TableError, UnknownTopicError
from pyspark_sealog.source.offsets import Offsets, to_json
from pyspark_sealog.source.options import source_options
from pyspark_sealog.tables.position import Position, lag, next_batch
from pyspark_sealog.tables.rows import Format, dead_letters, decode, table_rows
from pyspark_sealog.tables.table import Table
from wire.client.metadata import EARLIEST, LATEST, TopicPartition

MAX_CONFLICTS: Final = 10
"""The job gives up after this many commits in a row that left the table's position unchanged."""
_OWN_OPTIONS: Final = (
    *("subscribe", "subscribePattern", "assign", "segments"),
    *("columns", "includeHeaders", "keyFormat", "valueFormat", "decodeMode"),
    *("startingOffsets", "startingTimestamp", "startingOffsetsByTimestamp"),
    *("endingOffsets", "endingTimestamp", "endingOffsetsByTimestamp"),
    *("maxOffsetsPerTrigger", "minOffsetsPerTrigger", "kafka.isolation.level"),
)


@dataclass(frozen=True, slots=True)
class JobSettings:
    """What to read and how to write it. See docs/guides/tables.md.

    Raises:
        OptionError: An option is invalid, or is one that the job sets itself.
    """

    topic: str
    options: Mapping[str, str]
    """Options of the source, such as `kafka.bootstrap.servers` and `schema.registry.url`."""
    mode: str = "append"
    """`append` or `upsert`."""
    key: Format = field(default_factory=Format)
    value: Format = field(default_factory=Format)
    max_offsets_per_batch: int = 1_000_000
    compact_every: int = 20
    """The number of batches between two compactions, or 0 for none."""
    starting_offsets: Mapping[int, int] | None = None
    """By partition, where to start if the table has no position."""

    def __post_init__(self) -> None:
        if self.mode not in ("append", "upsert"):
            raise OptionError(f"the mode {self.mode!r} is not append or upsert")
        given = {name.lower() for name in self.options}
        for name in _OWN_OPTIONS:
            if name.lower() in given:
                raise OptionError(f"option {name} cannot be set, because the table job controls it")
        source_options(self.read_options() | {"subscribe": self.topic}, streaming=False)

    def read_options(self) -> dict[str, str]:
        """Return the source's options, except for the partitions and offsets."""
        formats = {"keyFormat": self.key.source_format, "valueFormat": self.value.source_format}
        return {**self.options, **formats, "decodeMode": "permissive"}


class Progress(NamedTuple):
    """The result of one committed batch."""

    position: Position
    records: int
    """The number of valid records, including tombstones."""
    dead_letters: int
    lag: int
    """How many offsets the topic has after the position."""


class TableJob:
    """Keeps one table up to date. While it runs, no other thread may write Delta tables through the same session.

    Args:
        spark: The session of both tables.
        settings: What to read and how to write it.
        table: The destination, which is created if necessary.
        dead_letter_table: The destination of undecodable records, which is created for the first of them.
    """

    def __init__(
        self, spark: SparkSession, settings: JobSettings, table: Table, dead_letter_table: Table
    ) -> None:
        self._spark = spark
        self._settings = settings
        self._table = table
        self._dead_letter_table = dead_letter_table
        self._position: Position | None = None
        """The last position seen in the table. It may be stale, because `Table.commit` refuses a stale batch."""

    def catch_up(self) -> Iterator[Progress]:
        """Commit batches until the table has everything that was committed to the topic before this call.

        Raises:
            TableError: The table does not match the topic or the settings, or other writers keep winning.
            UnknownTopicError: The topic does not exist.
        """
        settings, conflicts = self._settings, 0
        topic_id, earliest, target = self._describe_topic()
        if self._position is None or lag(self._position.offsets, target):
            # Since the last call, the table may have been written by another job, rolled back or dropped.
            self._position = self._stored_position(topic_id, target)
        while True:
            before = self._position
            before.check_continues(settings.topic, topic_id, settings.mode)
            start, end = next_batch(before.offsets, earliest, target, settings.max_offsets_per_batch)
            if start == end:
                return
            position = Position(settings.topic, topic_id, settings.mode, before.batch + 1, end)
            records, dead = self._write(start, position)
            self._position = self._stored_position(topic_id, target)
            conflicts = conflicts + 1 if self._position.offsets == before.offsets else 0
            if conflicts >= MAX_CONFLICTS:
                raise TableError(
                    f"{conflicts} commits in a row were discarded; is another program writing the table?"
                )
            if self._position == position:
                if settings.compact_every and position.batch % settings.compact_every == 0:
                    self._compact()
                yield Progress(position, records, dead, lag(end, self._describe_topic()[2]))

    def _describe_topic(self) -> tuple[str, Offsets, Offsets]:
        """Return the topic's id, log start offsets and last stable offsets."""
        topic = self._settings.topic
        with Cluster(client_settings(self._settings.options)) as cluster:
            info = cluster.describe_topics([topic]).get(topic)
            if info is None:
                raise UnknownTopicError(f"topic {topic} does not exist at {cluster.settings.servers_text}")
            parts = [TopicPartition(topic, index) for index in range(info.partitions)]
            earliest = cluster.list_offsets(dict.fromkeys(parts, EARLIEST))
            return str(info.topic_id), earliest, cluster.list_offsets(dict.fromkeys(parts, LATEST))

    def _stored_position(self, topic_id: str, latest: Offsets) -> Position:
        """Return the table's position, or the one before the first batch."""
        settings, table, batch = self._settings, self._table, 0
        if table.exists():
            # In this order, rows that another job commits in between come with a position.
            has_rows = self._position is None and not table.is_empty()
            if (position := table.position()) is not None:
                return position
            if settings.starting_offsets is not None:
                batch = table.first_batch() - 1
            elif has_rows or (self._position is not None and self._position.offsets):
                raise TableError(
                    "the table has rows, but its history does not say which offsets they cover. It was written by "
                    "another program, restored, or its history has expired. Continue with --starting-offsets"
                )
        offsets = {
            TopicPartition(settings.topic, index): at
            for index, at in (settings.starting_offsets or {}).items()
        }
        if offsets and (set(offsets) != set(latest) or any(offsets[part] > latest[part] for part in latest)):
            ends = json.dumps(to_json(latest)[settings.topic])
            raise TableError(
                f"--starting-offsets must list every partition, and not exceed the end offsets {ends}"
            )
        return Position(settings.topic, topic_id, settings.mode, batch, offsets)

    def _write(self, start: Offsets, position: Position) -> tuple[int, int]:
        """Write one batch, and return the numbers of valid and invalid records."""
        settings = self._settings
        upsert = settings.mode == "upsert"
        decoded = decode(
            self._read(start, position.offsets), settings.key, settings.value, upsert=upsert
        ).persist()
        try:
            total, dead = decoded.agg(F.count("*"), F.count("error")).collect()[0]
            rows = self._table.prepare(table_rows(decoded, upsert=upsert))
            if dead:
                # Dead letters go first. After a crash the batch is read again, and those that exist are skipped.
                self._dead_letter_table.insert_missing(self._dead_letter_table.prepare(dead_letters(decoded)))
            self._table.commit(rows, position)
        finally:
            decoded.unpersist()
        return total - dead, dead

    def _read(self, start: Offsets, end: Offsets) -> DataFrame:
        """The source fetches the latest registered schemas now, so they are not older than any of these records."""
        parts = [part for part in start if start[part] < end[part]]
        return (
            self._spark.read.format("sealog")
            .options(**self._settings.read_options())
            .option("assign", json.dumps({self._settings.topic: [part.partition for part in parts]}))
            .option("startingOffsets", json.dumps(to_json({part: start[part] for part in parts})))
            .option("endingOffsets", json.dumps(to_json({part: end[part] for part in parts})))
            .load()
        )

    def _compact(self) -> None:
        for table in (self._table, self._dead_letter_table):
            if table.exists():
                table.compact()
