"""The entry point that Spark registers under the name "sealog".

Readers and writers are imported lazily, for two reasons. Spark starts a Python process for each planning step, and
imports dominate its run time. And an import error here would stop Spark from finding any Python data source, so this
module must load on PySpark versions that are too old for the rest of the package.
"""

from __future__ import annotations

import re
from typing import TYPE_CHECKING, Any, Final

import pyspark
from pyspark.sql.datasource import DataSource

from pyspark_sealog.errors import OptionError, SealogError

if TYPE_CHECKING:
    from pyspark.sql.datasource import DataSourceArrowWriter, DataSourceReader, DataSourceStreamArrowWriter
    from pyspark.sql.types import StructType

    from pyspark_sealog.source.readers import StreamReader

MINIMUM_PYSPARK: Final = (4, 2)
"""The first version with admission control for Python streaming sources."""


class DefaultSource(DataSource):
    """Reads and writes sealog topics, and reads sealed segment files. See docs/reference/spark-options.md.

    Raises:
        SealogError: PySpark is older than `MINIMUM_PYSPARK`.
    """

    def __init__(self, options: Any) -> None:
        if tuple(map(int, re.findall(r"\d+", pyspark.__version__)[:2])) < MINIMUM_PYSPARK:
            raise SealogError(
                f"format('sealog') needs PySpark {'.'.join(map(str, MINIMUM_PYSPARK))} or newer, but this is "
                f"PySpark {pyspark.__version__}. Upgrade PySpark, or use format('kafka'), which also works with sealog."
            )
        super().__init__(options)

    @classmethod
    def name(cls) -> str:
        return "sealog"

    @property
    def _reads_segment_files(self) -> bool:
        return any(name.lower() == "segments" for name in self.options)

    def schema(self) -> StructType:
        from pyspark_sealog.source.columns import source_schema
        from pyspark_sealog.source.options import segment_options, source_options

        if self._reads_segment_files:
            return source_schema(segment_options(self.options).columns)
        return source_schema(source_options(self.options, streaming=None).columns)

    def reader(self, schema: StructType) -> DataSourceReader:
        from pyspark_sealog.source.options import segment_options, source_options
        from pyspark_sealog.source.readers import BatchReader
        from pyspark_sealog.source.segment_reader import SegmentReader

        self._check_schema(schema)
        if self._reads_segment_files:
            return SegmentReader(segment_options(self.options), schema)
        return BatchReader(source_options(self.options, streaming=False), schema)

    def streamReader(self, schema: StructType) -> StreamReader:
        from pyspark_sealog.source.options import source_options
        from pyspark_sealog.source.readers import StreamReader

        if self._reads_segment_files:
            raise OptionError("option segments is only valid for batch queries")
        self._check_schema(schema)
        return StreamReader(source_options(self.options, streaming=True), schema)

    def _check_schema(self, schema: StructType) -> None:
        if schema != self.schema():
            raise OptionError(
                "the source has a fixed schema: remove schema(...), and use the option columns to select columns"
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
