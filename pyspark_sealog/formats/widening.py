"""Converts an Arrow column from the shape in which it was written to the shape of a table or a query. No I/O."""

from __future__ import annotations

from typing import Any

import pyarrow as pa
import pyarrow.compute as pc

from pyspark_sealog.formats.shapes import (
    Default,
    Field,
    Shape,
    arrow_type,
    branches,
    common_kind,
    pair_branches,
    pair_fields,
)


def widen(array: pa.Array, source: Shape, target: Shape) -> pa.Array:
    """Return the values in the `target` shape. If that `holds` the source, this drops nothing and cannot fail.

    Otherwise the fields that `target` lacks are left out.

    Raises:
        ValueError: A value has a type or a size for which `target` has no place.
    """
    type_ = arrow_type(target)
    if source == target and array.type == type_:
        return array
    if array.null_count == len(array):
        return pa.nulls(len(array), type_)
    if "union" in (source.kind, target.kind):
        return _widen_union(array, source, target)
    if common_kind(source, target) is None:
        raise ValueError(f"it is of type {source.name or source.kind}, not {target.name or target.kind}")
    if not target.fields:
        # Avro promotes long to double although that rounds.
        return array.cast(type_, safe=target.kind not in ("float", "double"))
    if target.kind == "record":
        written = {at: source.fields[index] for index, at in pair_fields(source, target).items()}
        children = [
            widen(child(array, written[at].name), written[at].shape, field.shape)
            if at in written
            else defaults(field, len(array))
            for at, field in enumerate(target.fields)
        ]
        return pa.StructArray.from_arrays(children, fields=list(type_), mask=array.is_null())
    offsets, parts = entries(array)
    children = [
        widen(part, old.shape, new.shape)
        for part, old, new in zip(parts, source.fields, target.fields, strict=True)
    ]
    return type(array).from_arrays(offsets, *children, type=type_, mask=array.is_null())


def _widen_union(array: pa.Array, source: Shape, target: Shape) -> pa.Array:
    targets, pairs = branches(target), pair_branches(source, target)
    children = [pa.nulls(len(array), arrow_type(branch.shape)) for branch in targets]
    for index, branch in enumerate(branches(source)):
        values = child(array, branch.name) if source.kind == "union" else array
        promoted = (at for at, other in enumerate(targets) if common_kind(branch.shape, other.shape))
        at = pairs[index] if index in pairs else next(promoted, 0)
        values = widen(values, branch.shape, targets[at].shape)
        children[at] = values if children[at].null_count == len(array) else pc.coalesce(children[at], values)
    if target.kind != "union":
        return children[0]
    return pa.StructArray.from_arrays(children, fields=list(arrow_type(target)), mask=array.is_null())


def child(array: pa.StructArray, name: str) -> pa.Array:
    """Return a field's values, with null where the struct is null."""
    return pc.struct_field(array, [array.type.get_field_index(name)])


def entries(array: pa.ListArray) -> tuple[pa.Array, list[pa.Array]]:
    """Return the offsets of a column of arrays or maps, and its elements or its keys and values."""
    array = pa.concat_arrays([array])  # The children of a slice also have the entries of the rows outside it.
    return array.offsets, [array.keys, array.items] if isinstance(array, pa.MapArray) else [array.values]


def default_of(value: Any, shape: Shape) -> Default | None:
    """Return a `Field.default` for a value that Arrow can convert."""
    if value is None:
        return None
    return Default(
        shape, pa.record_batch({"": pa.array([value], arrow_type(shape))}).serialize().to_pybytes()
    )


def defaults(field: Field, count: int) -> pa.Array:
    """Return a field's values for `count` records that were written without it."""
    if field.default is None:
        return pa.nulls(count, arrow_type(field.shape))
    shape = field.default.shape
    batch = pa.ipc.read_record_batch(pa.py_buffer(field.default.data), pa.schema({"": arrow_type(shape)}))
    return widen(batch.column(0), shape, field.shape).take(pa.repeat(0, count))
