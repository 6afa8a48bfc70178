"""Finds the changes that a table's schema needs before it can take a batch. No I/O."""

from __future__ import annotations

from collections.abc import Iterator
from typing import Final

from pyspark.sql import types as T

from pyspark_sealog.errors import TableError

_WIDENINGS: Final = {("int", "bigint"), ("float", "double")}


def is_widening(old: T.DataType, new: T.DataType) -> bool:
    """Return whether both table formats can make this change of type without rewriting files."""
    if isinstance(old, T.DecimalType) and isinstance(new, T.DecimalType):
        return old.scale == new.scale and old.precision < new.precision
    return (old.simpleString(), new.simpleString()) in _WIDENINGS


def quoted(*names: str) -> str:
    """Return a dotted SQL identifier."""
    return ".".join("`" + name.replace("`", "``") + "`" for name in names)


def type_sql(type_: T.DataType) -> str:
    """Return a type in SQL. Everything is nullable, so that a field can be removed from later records."""
    if isinstance(type_, T.StructType):
        return f"struct<{', '.join(f'{quoted(field.name)}: {type_sql(field.dataType)}' for field in type_)}>"
    if isinstance(type_, T.ArrayType):
        return f"array<{type_sql(type_.elementType)}>"
    if isinstance(type_, T.MapType):
        return f"map<{type_sql(type_.keyType)}, {type_sql(type_.valueType)}>"
    return type_.simpleString()


def alterations(table: T.DataType, batch: T.DataType, path: tuple[str, ...] = ()) -> Iterator[str]:
    """Yield the ALTER TABLE clauses that add the batch's new fields and widen types. Columns are never dropped.

    Raises:
        TableError: A column has changed to a type that the table cannot take.
    """
    if isinstance(table, T.StructType) and isinstance(batch, T.StructType):
        existing = {field.name.lower(): field.dataType for field in table}
        for field in batch:
            if field.name.lower() in existing:
                yield from alterations(existing[field.name.lower()], field.dataType, (*path, field.name))
            else:
                yield f"ADD COLUMNS ({quoted(*path, field.name)} {type_sql(field.dataType)})"
    elif isinstance(table, T.ArrayType) and isinstance(batch, T.ArrayType):
        yield from alterations(table.elementType, batch.elementType, (*path, "element"))
    elif isinstance(table, T.MapType) and isinstance(batch, T.MapType):
        yield from alterations(table.keyType, batch.keyType, (*path, "key"))
        yield from alterations(table.valueType, batch.valueType, (*path, "value"))
    elif is_widening(table, batch):
        yield f"ALTER COLUMN {quoted(*path)} TYPE {batch.simpleString()}"
    elif (old := table.simpleString()) != (new := batch.simpleString()) and not is_widening(batch, table):
        raise TableError(
            f"column {'.'.join(path)} is {old} in the table but {new} in the topic; "
            "check the format options, or use another table"
        )
