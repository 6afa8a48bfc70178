"""Writes the batches of one topic to its table, its dead letters and its remembered deletes.

Only the table's commit counts. The other two tables are written before it, in ways that are safe to repeat, so a crash
at any point leaves the table before or after a batch, and the job needs no checkpoint.
"""

from __future__ import annotations

import json
import logging
import time
from collections.abc import Sequence
from contextlib import closing, suppress
from typing import Final, NamedTuple

from msgspec.structs import replace
from pyspark.sql import DataFrame
from pyspark.sql import functions as F

from pyspark_sealog.errors import TableError
from pyspark_sealog.formats.shapes import spark_type
from pyspark_sealog.source.columns import BatchBuilder
from pyspark_sealog.source.cuts import Cut
from pyspark_sealog.source.offsets import Offsets, to_json
from pyspark_sealog.source.task import RangePartition, read_partition
from pyspark_sealog.tables.decoding import RecordDecoder, evolve
from pyspark_sealog.tables.evolution import is_widening, quoted
from pyspark_sealog.tables.layout import Layout
from pyspark_sealog.tables.position import Position
from pyspark_sealog.tables.rows import Batch, converted, decoded, from_dead_letters, from_topic, is_below
from pyspark_sealog.tables.settings import TableSettings
from pyspark_sealog.tables.table import Table, temporary_view
from pyspark_sealog.tables.upserts import DELETED, VERSION, changes_query
from wire.client.metadata import TopicPartition

_log = logging.getLogger(__name__)

DEAD_LETTERS_SUFFIX: Final = "_dead_letters"
DELETES_SUFFIX: Final = "_deletes"
_PLACE: Final = ["_kafka_partition", "_kafka_offset"]
_SAMPLE_RECORDS: Final = 100


class CommitConflictError(TableError):
    """Another writer changed the table first, so a commit was discarded."""


class Progress(NamedTuple):
    """The result of one committed batch."""

    position: Position
    records: int
    """The number of valid records, including tombstones."""
    dead_letters: int
    lag: int = 0
    """How many offsets the topic has after the position."""


class TableWriter:
    """Writes one table. While it does, no other thread may write Delta tables through the same session.

    Args:
        settings: What to read and how to write it.
        table: The destination, which is created if necessary.
        dead_letter_table: The destination of invalid records, by default TABLE_dead_letters.

    Attributes:
        position: The last position seen in the table. It may be stale, because `Table.commit` refuses a stale batch.
    """

    def __init__(self, settings: TableSettings, table: Table, dead_letter_table: Table | None = None) -> None:
        self.settings = settings
        self.position: Position | None = None
        self._table = table
        self._dead_letters = dead_letter_table or table.sibling(DEAD_LETTERS_SUFFIX)
        self._deletes = table.sibling(DELETES_SUFFIX)

    def load_position(self, topic_id: str, earliest: Offsets, latest: Offsets) -> Position:
        """Return the table's position, or the one before its first batch. The offsets are those of the topic.

        Raises:
            TableError: The table does not match the topic or the settings.
        """
        settings, table, batch = self.settings, self._table, 0
        identity = settings.topic, topic_id, settings.mode, settings.key.name
        if table.exists():
            position = table.position()
            # Rows that another job has just committed come with a position, so look for one again.
            has_rows = position is None and not table.read().isEmpty()
            if (position := position or table.position()) is not None:
                position.check_continues(*identity)
                self.position = position
                return position
            if has_rows and settings.has_writer_schemas:
                raise TableError(
                    "the table has rows, but its history does not say which offsets and schemas they have. "
                    "Restore or roll it back to a version that the job wrote, by number, or use a new table"
                )
            if has_rows and settings.starting_offsets is None:
                raise TableError(
                    "the table has rows, but its history does not say which offsets they cover. It was written by "
                    "another program, restored, or its history has expired. Continue with --starting-offsets"
                )
            batch = table.first_batch() - 1
        given = {
            TopicPartition(settings.topic, index): at
            for index, at in (settings.starting_offsets or {}).items()
        }
        if given and (set(given) != set(latest) or any(given[part] > latest[part] for part in latest)):
            ends = json.dumps(to_json(latest)[settings.topic])
            raise TableError(
                f"--starting-offsets must list every partition, and not exceed the end offsets {ends}"
            )
        self.position = None
        return Position(*identity, batch, to_json(given or earliest))

    def write(
        self, before: Position, tasks: Sequence[RangePartition], end: Cut, snapshot: str | None
    ) -> Progress:
        """Commit the records of `tasks`, which lead from `before` to `end`.

        Raises:
            TableError: The job cannot store a schema, or there are too many dead letters. No row was written.
            CommitConflictError: The table is no longer at `before`.
        """
        settings = self.settings
        if not tasks and self.position is not None:
            after = replace(before, batch=before.batch + 1, offsets=end.to_json(), snapshot=snapshot)
            self._table.commit(self._table.read().limit(0), after)
            self._confirm(after)
            self._compact_if_due(after)
            return Progress(after, 0, 0)
        records = from_topic(self._table.spark, settings.source(), tasks)
        with decoded(records, settings, self._guess_layout(before.layout, tasks)) as batch:
            total = batch.valid + batch.invalid
            if 100 * batch.invalid > settings.max_dead_letter_percent * total:
                raise TableError(
                    f"{batch.invalid:,} of {total:,} new records of topic {settings.topic} are invalid, which exceeds "
                    f"--max-dead-letter-percent {settings.max_dead_letter_percent:g}. "
                    f"Nothing was written. One of the errors is: {batch.example_error}"
                )
            rows, after = self._prepare(before, batch)
            if batch.invalid:
                self._dead_letters.insert_missing(batch.dead_letters(before.topic, before.topic_id))
            dead = before.dead_letters + batch.invalid
            after = replace(after, offsets=end.to_json(), snapshot=snapshot, dead_letters=dead)
            self._commit(rows, after)
        self._compact_if_due(after)
        return Progress(after, batch.valid, batch.invalid)

    def replay_dead_letters(self) -> Progress:
        """Decode the dead letters again, and move those that are valid now into the table. This is safe to repeat.

        Call it after `TableJob.catch_up`. The result counts the moved records and the remaining dead letters.

        Raises:
            TableError: The job cannot store a schema, or another writer changed the table first.
        """
        before = self.position
        if before is None:
            raise TableError("the table must catch up before its dead letters are replayed")
        if not self._dead_letters.exists():
            return Progress(before, 0, 0)
        cut = before.cut
        letters = self._dead_letters.read().where(is_below(before.topic_id, cut.ends)).dropDuplicates(_PLACE)
        # Beyond the stable offsets, another job may have stored a record that this table is yet to read.
        stable = letters.where(is_below(before.topic_id, {part: cut.stable(part) for part in cut.ends}))
        with decoded(from_dead_letters(stable), self.settings, before.layout) as batch:
            rows, after = self._prepare(before, batch)
            after = replace(after, dead_letters=letters.count() - batch.valid)
            missing = rows.join(self._table.read().select(*_PLACE), _PLACE, "left_anti")
            self._commit(rows if self.settings.is_keyed else missing.to(rows.schema), after)
            self._dead_letters.remove(rows.select(*_PLACE, F.lit(before.topic_id).alias("topic_id")))
        return Progress(after, batch.valid, after.dead_letters)

    def _guess_layout(self, layout: Layout, tasks: Sequence[RangePartition]) -> Layout:
        """Look at a new table's first records, so that its first and largest batch is rarely decoded twice."""
        settings, options = self.settings, self.settings.source()
        if layout == Layout() and tasks and settings.has_writer_schemas:
            with closing(read_partition(options, BatchBuilder(options.columns), tasks[0])) as batches:
                if (first := next(batches, None)) is not None:
                    sample = RecordDecoder(settings, layout).decode(first[:_SAMPLE_RECORDS])
                    with suppress(TableError):  # Only the whole batch decides whether the job stops.
                        return evolve(settings, layout, sample["findings"].drop_null().to_pylist())
        return layout

    def _prepare(self, before: Position, batch: Batch) -> tuple[DataFrame, Position]:
        """Give the table the batch's columns. Return the rows, and a position with the next batch number."""
        table, rows = self._table, batch.rows(self.settings)
        changes = [
            f"{path} from {spark_type(old).simpleString()} to {spark_type(new).simpleString()}"
            for path, old, new in before.layout.retyped_in(batch.layout)
            if not (is_widening(spark_type(old), spark_type(new)) and table.widens_in_place())
        ]
        if batch.layout != before.layout and table.exists():
            self._confirm(self.position)  # Another job may have changed the columns in the meantime.
            self._check_new_columns(before.layout, batch.layout)
            # A job that died before its commit may have added empty columns, with the types of fewer schemas.
            changes = changes or [
                f"the type of {one.name}"
                for one in batch.layout.columns()
                if one not in before.layout.columns() and not table.can_take(one.name, spark_type(one.shape))
            ]
        if changes:
            reason = f"a schema of topic {before.topic} changes {' and '.join(changes)}"
            if not self.settings.rewrite:
                raise TableError(f"{reason}, so the table must be rewritten; run once without --no-rewrite")
            _log.warning("rewriting the table, because %s", reason)
            old, before = before.layout, replace(before, batch=before.batch + 1, layout=batch.layout)
            table.rewrite(lambda stored: converted(stored, old, batch.layout), before)
            self._confirm(before)
        return table.prepare(rows), replace(before, batch=before.batch + 1, layout=batch.layout)

    def _check_new_columns(self, old: Layout, new: Layout) -> None:
        """A rewrite keeps only what the layout describes, so the layout must not take over a column with values."""
        stored = self._table.read()
        for name in set(old.other_columns(stored.columns, old)) - set(old.other_columns(stored.columns, new)):
            if not stored.where(f"{quoted(name)} IS NOT NULL").isEmpty():
                raise TableError(
                    f"column {name} has values that another format or program wrote; "
                    "check the format options, or use another table"
                )

    def _commit(self, rows: DataFrame, position: Position) -> None:
        if self.settings.is_keyed:
            rows = self._changes(rows, position)
            deletes = rows.where(DELETED).select(*VERSION)
            if not deletes.isEmpty():
                stamp = {"topic_id": F.lit(position.topic_id), "stored_at": F.current_timestamp()}
                self._deletes.append(deletes.withColumns(stamp))
        self._table.commit(rows, position)
        self._confirm(position)

    def _changes(self, rows: DataFrame, position: Position) -> DataFrame:
        payload = [quoted(name) for name in rows.columns if name not in (*VERSION, DELETED)]
        remembered = rows.limit(0)
        if self._deletes.exists():
            remembered = self._deletes.read().where(is_below(position.topic_id, position.cut.ends))
        with temporary_view(rows) as batch, temporary_view(remembered) as deletes:
            # The result must not be computed again after the tables that it reads have changed.
            return self._table.spark.sql(
                changes_query(batch, self._table.name, deletes, payload)
            ).localCheckpoint()

    def _confirm(self, position: Position | None) -> None:
        self.position = self._table.position()
        if self.position != position:
            raise CommitConflictError(
                f"another writer changed the table of topic {self.settings.topic} first"
            )

    def _expects_older_records(self, position: Position) -> bool:
        """A dead letter can be replayed at any time, and a backlog can hold records of any age."""
        if position.snapshot is None:
            return True
        of_topic = F.col("topic_id") == position.topic_id
        return self._dead_letters.exists() and not self._dead_letters.read().where(of_topic).isEmpty()

    def _compact_if_due(self, position: Position) -> None:
        if not self.settings.compact_every or position.batch % self.settings.compact_every:
            return
        if self._deletes.exists() and not self._expects_older_records(position):
            oldest_s = time.time() - 3600 * self.settings.delete_retention_hours
            self._deletes.delete_where(f"stored_at < timestamp_millis({int(oldest_s * 1000)})")
        for table in (self._table, self._dead_letters, self._deletes):
            if table.exists():
                table.compact()
