"""The type of decoded values in any format, and the rules by which two such types merge into one. No I/O.

A Spark type is not enough for that, because it has neither unions nor the names of records.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator, Sequence
from functools import lru_cache, reduce
from typing import Final

import pyarrow as pa
from msgspec import Struct
from msgspec.structs import replace
from pyspark.sql import types as T

MAX_DECIMAL_PRECISION: Final = 38
"""Spark's limit. Longer decimals are stored as text."""
_SCALARS: Final[dict[str, tuple[pa.DataType, T.DataType]]] = {
    "null": (pa.string(), T.StringType()),  # Parquet has no type for a column that is always null.
    "boolean": (pa.bool_(), T.BooleanType()),
    "int": (pa.int32(), T.IntegerType()),
    "long": (pa.int64(), T.LongType()),
    "float": (pa.float32(), T.FloatType()),
    "double": (pa.float64(), T.DoubleType()),
    "decimal": (pa.string(), T.StringType()),
    "string": (pa.string(), T.StringType()),
    "enum": (pa.string(), T.StringType()),
    "bytes": (pa.binary(), T.BinaryType()),
    "date": (pa.date32(), T.DateType()),
    "timestamp": (pa.timestamp("us", "UTC"), T.TimestampType()),
    "timestamp_ntz": (pa.timestamp("us"), T.TimestampNTZType()),
}
_PROMOTIONS: Final = {
    "long": {"int", "long"},
    "double": {"int", "long", "float", "double"},
    "decimal": {"int", "long", "decimal"},
    "bytes": {"string", "bytes"},
}
"""Two different kinds merge into the first of these that takes both."""
_INTEGER_DIGITS: Final = {"int": 10, "long": 19}


class Shape(Struct, frozen=True, omit_defaults=True, cache_hash=True):
    """A type whose values may also be null. Tables store their shapes as JSON."""

    kind: str
    """`record`, `union`, `array`, `map`, or a key of `_SCALARS`."""
    fields: tuple[Field, ...] = ()
    """The fields of a record, the branches of a union, an array's `element`, or a map's `key` and `value`."""
    name: str = ""
    """The full name, if the schema gives the type one."""
    aliases: tuple[str, ...] = ()
    """Earlier and later names, without their namespaces."""
    is_message: bool = False
    """A Protobuf message is identified by its full name. Avro ignores the namespace."""
    precision: int = 0
    scale: int = 0
    symbols: tuple[tuple[str, int], ...] = ()
    """The names and numbers of a Protobuf `enum`, sorted. An Avro enum has no numbers, and is a named `string`."""

    @property
    def label(self) -> str:
        """The name of this type's branch in a union."""
        return self.name.rpartition(".")[2] or self.kind

    @property
    def is_struct(self) -> bool:
        return self.kind in ("record", "union")


class Default(Struct, frozen=True):
    """The value of a field in records that were written without it."""

    shape: Shape
    data: bytes
    """An Arrow IPC message with one row and one column."""


class Field(Struct, frozen=True, omit_defaults=True):
    name: str
    shape: Shape
    number: int = 0
    """Protobuf's field number."""
    aliases: tuple[str, ...] = ()
    default: Default | None = None


NULL: Final = Shape("null")


def record_of(fields: Iterable[Field]) -> Shape:
    """Parquet has no empty structs, so a record without fields gets one that is always null."""
    return Shape("record", tuple(fields) or (Field("_empty", Shape("boolean")),))


def array_of(element: Shape) -> Shape:
    return Shape("array", (Field("element", element),))


def map_of(key: Shape, value: Shape) -> Shape:
    return Shape("map", (Field("key", key), Field("value", value)))


def union_of(shapes: Iterable[Shape], existing: Sequence[Field] = ()) -> Shape:
    """Add branches to `existing`. A branch whose label is taken is named with its namespace."""
    fields = list(existing)
    for shape in shapes:
        taken = {field.name.lower() for field in fields}
        name = shape.label
        if name.lower() in taken:
            name = shape.name.replace(".", "_") or name
        while name.lower() in taken:
            name += "_"
        fields.append(Field(name, shape))
    return Shape("union", tuple(fields))


def branches(shape: Shape) -> tuple[Field, ...]:
    """Return the branches of a union. Any other shape counts as a union with one branch."""
    return shape.fields if shape.kind == "union" else (Field(shape.label, shape),)


@lru_cache(maxsize=1024)
def arrow_type(shape: Shape) -> pa.DataType:
    inner = [pa.field(field.name, arrow_type(field.shape)) for field in shape.fields]
    match shape.kind:
        case "record" | "union":
            return pa.struct(inner)
        case "array":
            return pa.list_(inner[0])
        case "map":
            return pa.map_(inner[0].type, inner[1].type)
        case "decimal" if shape.precision <= MAX_DECIMAL_PRECISION:
            return pa.decimal128(shape.precision, shape.scale)
    return _SCALARS[shape.kind][0]


def spark_type(shape: Shape) -> T.DataType:
    inner = [T.StructField(field.name, spark_type(field.shape)) for field in shape.fields]
    match shape.kind:
        case "record" | "union":
            return T.StructType(inner)
        case "array":
            return T.ArrayType(inner[0].dataType)
        case "map":
            return T.MapType(inner[0].dataType, inner[1].dataType)
        case "decimal" if shape.precision <= MAX_DECIMAL_PRECISION:
            return T.DecimalType(shape.precision, shape.scale)
    return _SCALARS[shape.kind][1]


@lru_cache(maxsize=1024)
def by_name_only(shape: Shape) -> Shape:
    """Drop the numbers, aliases and defaults of all fields, so that they match by name and are null if missing."""
    if shape.kind == "enum":
        return Shape("string")
    return replace(
        shape, fields=tuple(Field(field.name, by_name_only(field.shape)) for field in shape.fields)
    )


@lru_cache(maxsize=1024)
def without_defaults(shape: Shape) -> Shape:
    """Drop the defaults of all fields, so that they are null if missing."""
    fields = (replace(field, shape=without_defaults(field.shape), default=None) for field in shape.fields)
    return replace(shape, fields=tuple(fields))


def common_kind(a: Shape, b: Shape) -> str | None:
    """Return the kind of a column that holds values of both shapes, or None if that takes a union."""
    if a.kind != b.kind:
        return next((kind for kind, kinds in _PROMOTIONS.items() if {a.kind, b.kind} <= kinds), None)
    if a.kind == "record" and a.name and b.name and not _share_a_name(a, b):
        return None
    return a.kind


def _share_a_name(a: Shape, b: Shape) -> bool:
    if a.is_message or b.is_message:
        return a.name == b.name
    return not {a.label, *a.aliases}.isdisjoint({b.label, *b.aliases})


def pair_fields(source: Shape, target: Shape) -> dict[int, int]:
    """Map the index of each field of `source` to that of the same field in `target`, if it has one."""
    return _pair(
        source.fields,
        target.fields,
        lambda a, b: a.number == b.number if a.number and b.number else a.name == b.name,
        lambda a, b: not (a.number and b.number) and a.name.lower() == b.name.lower(),
        lambda a, b: (
            not {a.name, *a.aliases}.isdisjoint({b.name, *b.aliases}) and bool(a.aliases or b.aliases)
        ),
    )


def pair_branches(source: Shape, target: Shape) -> dict[int, int]:
    """Like `pair_fields`, for `branches`. They match by their types, never by their positions."""
    return _pair(
        branches(source),
        branches(target),
        lambda a, b: (a.shape.kind, a.shape.name) == (b.shape.kind, b.shape.name),
        lambda a, b: (
            a.shape.kind == b.shape.kind
            and bool(a.shape.aliases or b.shape.aliases)
            and _share_a_name(a.shape, b.shape)
        ),
    )


def _pair(
    sources: Sequence[Field], targets: Sequence[Field], *tests: Callable[[Field, Field], bool]
) -> dict[int, int]:
    """Pair each field at most once. Earlier tests take precedence."""
    pairs: dict[int, int] = {}
    free = dict(enumerate(targets))
    for test in tests:
        for index, source in enumerate(sources):
            if index not in pairs:
                found = next((at for at, target in free.items() if test(source, target)), None)
                if found is not None:
                    pairs[index] = found
                    del free[found]
    return pairs


def merge(*shapes: Shape) -> Shape:
    """Return a shape that `holds` all these. The fields and branches of the first keep their names and positions."""
    merged = NULL
    # A later shape can turn a column into a union, in which the earlier ones then need branches of their own.
    while (wider := reduce(_merge, shapes, merged)) != merged:
        merged = wider
    return merged


def holds(target: Shape, source: Shape) -> bool:
    """Return whether `target` has a place for every field and branch of `source`."""
    return _merge(target, source) == target


@lru_cache(maxsize=1024)
def _merge(old: Shape, new: Shape) -> Shape:
    if new in (old, NULL):
        return old
    if old == NULL:
        return new
    kind = common_kind(old, new)
    if kind is None or kind == "union":
        known, added = _merge_fields(branches(old), branches(new), pair_branches(new, old))
        return union_of((field.shape for field in added), known)
    merged = next((shape for shape in (old, new) if shape.kind == kind), Shape(kind))
    if kind == "enum":
        return replace(merged, symbols=tuple(sorted({*old.symbols, *new.symbols})))
    if kind == "decimal":
        scale = max(old.scale, new.scale)
        digits = max(_INTEGER_DIGITS.get(one.kind, one.precision - one.scale) for one in (old, new))
        return replace(merged, precision=digits + scale, scale=scale)
    known, added = _merge_fields(old.fields, new.fields, pair_fields(new, old))
    return replace(merged, fields=(*known, *added), aliases=_aliases(merged.aliases, new.label, new.aliases))


def _merge_fields(
    old: Sequence[Field], new: Sequence[Field], pairs: dict[int, int]
) -> tuple[list[Field], list[Field]]:
    """Return the old fields merged with their partners, and the new fields that have none."""
    known = list(old)
    for index, at in pairs.items():
        aliases = _aliases(old[at].aliases, new[index].name, new[index].aliases)
        known[at] = replace(old[at], shape=_merge(old[at].shape, new[index].shape), aliases=aliases)
    return known, [field for index, field in enumerate(new) if index not in pairs]


def _aliases(known: tuple[str, ...], name: str, aliases: tuple[str, ...]) -> tuple[str, ...]:
    """Remember a new name, because a later version may drop the alias that links it to the old one."""
    return tuple(sorted({*known, name, *aliases})) if aliases else known


def retyped(old: Shape, new: Shape, path: str) -> Iterator[tuple[str, Shape, Shape]]:
    """Yield the path and both shapes of each part of `old` whose stored type differs in `new = merge(old, ...)`."""
    if old.kind == new.kind == "map" and old.fields[0] != new.fields[0]:
        yield path, old, new
    elif old.fields and old.kind == new.kind:
        for before, after in zip(old.fields, new.fields, strict=False):
            yield from retyped(before.shape, after.shape, f"{path}.{before.name}")
    elif arrow_type(old) != arrow_type(new):
        yield path, old, new
