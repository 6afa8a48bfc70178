"""The reader of batch queries. All methods except `read` run on the driver."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from contextlib import closing

import pyarrow as pa
from pyspark.sql.datasource import DataSourceReader, InputPartition

from pyspark_sealog.source.columns import BatchBuilder
from pyspark_sealog.source.cuts import Cut
from pyspark_sealog.source.logs import find_uploaded, open_log
from pyspark_sealog.source.offsets import split_ranges
from pyspark_sealog.source.options import SourceOptions
from pyspark_sealog.source.planning import find_partitions, readable_ranges, resolve, take_snapshot
from pyspark_sealog.source.task import RangePartition, plan_tasks, read_partition
from wire.client.metadata import EARLIEST, LATEST


class BatchReader(DataSourceReader):
    """Reads between `startingOffsets` and `endingOffsets`.

    Spark plans a Python source once per DataFrame and reuses the plan for every action. So that a later action sees
    new records, the tasks resolve `earliest` and `latest` when they run, as the Kafka connector's tasks do.
    """

    def __init__(self, options: SourceOptions, builder: BatchBuilder) -> None:
        self._options = options
        self._builder = builder

    def partitions(self) -> Sequence[InputPartition]:
        options = self._options
        with closing(open_log(options)) as log:
            parts = find_partitions(log, options, must_exist=True)
            start = resolve(log, options, parts, options.starting, "starting")
            # Retention may advance the log start at any moment, which is no loss for a query that starts there.
            start = {
                part: offset for part, offset in start.items() if not options.starting.is_at(part, EARLIEST)
            }
            if options.whole_transactions:
                tasks = plan_tasks(log, options, Cut(start), take_snapshot(log, options, parts))
                return tasks or [RangePartition(None)]
            end = resolve(log, options, parts, options.ending, "ending")
            ranges = {whole.part: whole for whole in readable_ranges(log, options, start, end)}
            pieces = split_ranges(
                list(ranges.values()), options.min_partitions, options.max_records_per_partition
            )
            if not options.snapshot:
                pieces += [whole for whole in ranges.values() if not len(whole)]
            uploaded = find_uploaded(log, options, pieces)
        if options.snapshot:
            return [RangePartition(piece, uploaded.get(piece)) for piece in pieces] or [RangePartition(None)]
        return [
            RangePartition(
                piece,
                uploaded.get(piece),
                from_log_start=options.starting.is_at(piece.part, EARLIEST),
                to_log_end=options.ending.is_at(piece.part, LATEST) and piece.end == ranges[piece.part].end,
            )
            for piece in pieces
        ] or [RangePartition(None)]

    def read(self, partition: InputPartition) -> Iterator[pa.RecordBatch]:
        return read_partition(self._options, self._builder, partition)
