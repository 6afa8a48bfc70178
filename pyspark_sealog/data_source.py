"""The entry point that Spark registers under the name "sealog".

Readers and writers are imported lazily, for two reasons. Spark starts a Python process for each planning step, and
imports dominate its run time. And an import error here would stop Spark from finding any Python data source, so this
module must load on PySpark versions that are too old for the rest of the package.
"""

from __future__ import annotations

import re
from functools import cached_property
from typing import TYPE_CHECKING, Any, Final

import pyspark
from pyspark.sql.datasource import DataSource

from pyspark_sealog.errors import OptionError, SealogError
from pyspark_sealog.worker_memory import tune_worker_memory

if TYPE_CHECKING:
    from pyspark.sql.datasource import DataSourceArrowWriter, DataSourceReader, DataSourceStreamArrowWriter
    from pyspark.sql.types import StructType

    from pyspark_sealog.source.columns import BatchBuilder
    from pyspark_sealog.source.stream_reader import StreamReader

MINIMUM_PYSPARK: Final = (4, 1)
_ADMISSION_CONTROL_SINCE: Final = (4, 2)


def _pyspark_version() -> tuple[int, ...]:
    return tuple(map(int, re.findall(r"\d+", pyspark.__version__)[:2]))


class DefaultSource(DataSource):
    """Reads and writes sealog topics, and reads sealed segment files. See docs/reference/spark-options.md.

    Raises:
        SealogError: PySpark is too old.
    """

    def __init__(self, options: Any) -> None:
        if _pyspark_version() < MINIMUM_PYSPARK:
            raise SealogError(
                f"format('sealog') needs PySpark {MINIMUM_PYSPARK[0]}.{MINIMUM_PYSPARK[1]} or newer, but this is "
                f"PySpark {pyspark.__version__}. Upgrade PySpark, or use format('kafka'), which also works with sealog."
            )
        super().__init__(options)

    @classmethod
    def name(cls) -> str:
        return "sealog"

    @property
    def _reads_segment_files(self) -> bool:
        return any(name.lower() == "segments" for name in self.options)

    @cached_property
    def _builder(self) -> BatchBuilder:
        """Spark pickles this object after `schema`, so the readers use the same versions of registered schemas."""
        from pyspark_sealog.source.columns import BatchBuilder
        from pyspark_sealog.source.options import segment_options, source_options

        if self._reads_segment_files:
            return BatchBuilder(segment_options(self.options).columns)
        return BatchBuilder(source_options(self.options, streaming=None).columns)

    def schema(self) -> StructType:
        schema = self._builder.schema
        tune_worker_memory()  # Every planning step of a read comes through here.
        return schema

    def reader(self, schema: StructType) -> DataSourceReader:
        from pyspark_sealog.source.batch_reader import BatchReader
        from pyspark_sealog.source.options import segment_options, source_options
        from pyspark_sealog.source.segment_reader import SegmentReader

        self._check_schema(schema)
        if self._reads_segment_files:
            return SegmentReader(segment_options(self.options), self._builder)
        return BatchReader(source_options(self.options, streaming=False), self._builder)

    def streamReader(self, schema: StructType) -> StreamReader:
        from pyspark_sealog.source.options import source_options
        from pyspark_sealog.source.stream_reader import RememberingReader

        if self._reads_segment_files:
            raise OptionError("option segments is only valid for batch queries")
        self._check_schema(schema)
        options = source_options(self.options, streaming=True)
        if _pyspark_version() < _ADMISSION_CONTROL_SINCE:
            return RememberingReader(options, self._builder)
        from pyspark_sealog.source.admission import AdmissionControlledReader

        return AdmissionControlledReader(options, self._builder)

    def _check_schema(self, schema: StructType) -> None:
        if schema != self.schema():
            raise OptionError(
                "the source has a fixed schema: remove schema(...), and use the option columns to select columns. "
                "If a new schema version was just registered, call load() again"
            )

    def writer(self, schema: StructType, overwrite: bool) -> DataSourceArrowWriter:
        from pyspark_sealog.sink.options import sink_options
        from pyspark_sealog.sink.writers import BatchWriter

        if overwrite:
            raise OptionError("a topic cannot be overwritten: use mode('append')")
        return BatchWriter(sink_options(self.options, streaming=False), schema)

    def streamWriter(self, schema: StructType, overwrite: bool) -> DataSourceStreamArrowWriter:
        from pyspark_sealog.sink.options import sink_options
        from pyspark_sealog.sink.writers import StreamWriter

        # `overwrite` is set in complete mode. Like the Kafka connector, the sink then appends the whole result.
        return StreamWriter(sink_options(self.options, streaming=True), schema)
