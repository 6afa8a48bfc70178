"""The columns in which a table stores keys and values, and how its rows move to a wider layout. No I/O."""

from __future__ import annotations

from typing import Final

import pyarrow as pa
from msgspec import Struct

from pyspark_sealog.formats.shapes import NULL, Field, Shape, retyped, without_defaults
from pyspark_sealog.formats.widening import widen

OWN_PREFIX: Final = "_kafka_"
"""Begins the names of the job's own columns. Iceberg reserves shorter names such as `_partition`."""
KEY: Final = "_kafka_key"
TOMBSTONE: Final = "_kafka_tombstone"
"""Tells a null value from a record of nulls in an append table, because they differ once the record is in a union."""


class Layout(Struct, frozen=True, omit_defaults=True):
    """The merged shapes of all writer schemas in a table. NULL before the first, and for formats that have none."""

    key: Shape = NULL
    value: Shape = NULL

    def columns(self) -> list[Field]:
        values = self.value.fields if self.value.is_struct else (Field("value", self.value),)
        return [
            *(values if self.value != NULL else ()),
            *([Field(KEY, self.key)] if self.key != NULL else []),
        ]

    def retyped_in(self, wider: Layout) -> list[tuple[str, Shape, Shape]]:
        """Return the path, the old shape and the new shape of whatever is stored as another type in `wider`."""
        sides = (self.key, wider.key, "key"), (self.value, wider.value, "value")
        return [change for old, new, side in sides if old != NULL for change in retyped(old, new, side)]

    def convert(self, rows: pa.RecordBatch, wider: Layout) -> pa.RecordBatch:
        """Return a table's rows with the columns of `wider`, followed by those that belong to neither layout."""
        nothing = pa.nulls(len(rows))
        if self.value.is_struct:
            fields = [field.name for field in self.value.fields]
            is_null = rows[TOMBSTONE].fill_null(False) if TOMBSTONE in rows.schema.names else None
            values = pa.StructArray.from_arrays(rows.select(fields).columns, fields, mask=is_null)
        else:
            values = nothing if self.value == NULL else rows["value"]
        values = widen(values, self.value, wider.value)
        arrays = values.flatten() if wider.value.is_struct else [values] * (wider.value != NULL)
        if wider.key != NULL:
            keys = nothing if self.key == NULL else rows[KEY]
            arrays.append(widen(keys, self.key, without_defaults(wider.key)))
        others = self.other_columns(rows.schema.names, wider)
        names = [*(field.name for field in wider.columns()), *others]
        return pa.record_batch([*arrays, *(rows[name] for name in others)], names)

    def other_columns(self, names: list[str], wider: Layout) -> list[str]:
        own = {field.name.lower() for field in (*self.columns(), *wider.columns())}
        return [name for name in names if name.lower() not in own]
