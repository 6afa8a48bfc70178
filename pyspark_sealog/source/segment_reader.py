"""The batch reader for the `segments` option, which reads sealed segment files without a broker."""

from __future__ import annotations

import re
from collections.abc import Iterator, Sequence

import pyarrow as pa
from pyspark.sql.datasource import DataSourceReader, InputPartition

from pyspark_sealog.client.decode import decode
from pyspark_sealog.errors import OptionError
from pyspark_sealog.source.columns import BatchBuilder
from pyspark_sealog.source.offsets import split_ranges
from pyspark_sealog.source.options import SegmentOptions
from pyspark_sealog.source.segment_files import SegmentRange, Topic, committed_batches, find_topics
from pyspark_sealog.worker_memory import tune_worker_memory


class SegmentPartition(InputPartition):
    """The input of one task: ranges of one file."""

    def __init__(self, ranges: Sequence[SegmentRange]) -> None:
        super().__init__(list(ranges))
        self.ranges = ranges


class SegmentReader(DataSourceReader):
    """Plans one task per file, or more if `minPartitions` asks for them."""

    def __init__(self, options: SegmentOptions, builder: BatchBuilder) -> None:
        self._options = options
        self._builder = builder

    def partitions(self) -> Sequence[InputPartition]:
        options = self._options
        topics = self._subscribed(find_topics(options.paths, fail_on_data_loss=options.fail_on_data_loss))
        sources = [source for topic in topics for of_part in topic.parts.values() for source in of_part]
        by_file: dict[str, list[SegmentRange]] = {}
        for source in sources:
            by_file.setdefault(source.path, []).append(source)
        if not by_file or len(by_file) >= options.min_partitions:
            return [SegmentPartition(ranges) for ranges in by_file.values()] or [SegmentPartition([])]
        path_at = {(source.range.part, source.range.start): source.path for source in sources}
        partitions, path = [], ""
        for piece in split_ranges([source.range for source in sources], options.min_partitions, 0):
            path = path_at.get((piece.part, piece.start), path)  # The pieces of one range are consecutive.
            partitions.append(SegmentPartition([SegmentRange(path, piece)]))
        return partitions

    def _subscribed(self, topics: list[Topic]) -> list[Topic]:
        options = self._options
        names = {topic.name for topic in topics}
        if missing := [name for name in options.topics if name not in names]:
            raise OptionError(
                f"option subscribe: found no readable segment of {', '.join(missing)}; "
                f"topics found: {', '.join(sorted(names)) or 'none'}"
            )
        return [
            topic
            for topic in topics
            if (not options.topics or topic.name in options.topics)
            and (options.pattern is None or re.fullmatch(options.pattern, topic.name))
        ]

    def read(self, partition: InputPartition) -> Iterator[pa.RecordBatch]:
        tune_worker_memory()
        assert isinstance(partition, SegmentPartition)
        builder = self._builder
        for source in partition.ranges:
            wanted = source.range
            for batches in committed_batches(source):
                for records in decode(batches, wanted.start, wanted.end, with_headers=builder.needs_headers):
                    yield from builder.build(wanted.part, records)
