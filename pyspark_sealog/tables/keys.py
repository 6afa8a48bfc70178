"""The bytes by which upserts compare keys. They depend on a key's value, not on its encoding. No I/O.

Tables store these bytes, so a key's must stay the same however the table's key shape grows.
"""

from __future__ import annotations

import itertools
import json
from decimal import Decimal
from typing import Any

import pyarrow as pa

from pyspark_sealog.formats.shapes import Shape
from pyspark_sealog.formats.widening import child, defaults, entries


def key_ids(keys: pa.Array, shape: Shape) -> pa.Array:
    """Return the ids of keys that were widened to the table's key shape. A null key has none."""
    return pa.array(_texts(keys, shape), pa.binary())


def json_key_id(text: bytes) -> bytes:
    """Return the id of a JSON key. Whitespace, the order of members, and members that are null make no difference."""

    def canonical(value: Any) -> str:
        if isinstance(value, dict):
            return _object({name: canonical(item) for name, item in value.items() if item is not None})
        if isinstance(value, list):
            return f"[{','.join(map(canonical, value))}]"
        return _number(value) if isinstance(value, Decimal) else json.dumps(value)

    return canonical(json.loads(text, parse_float=Decimal, parse_int=Decimal)).encode()


def _texts(array: pa.Array, shape: Shape) -> list[str | None]:
    texts: list[Any]
    match shape.kind:
        case "record":
            # A field at its default is left out, as it was from the ids that were stored before the field existed.
            columns = [
                (one.name, _texts(child(array, one.name), one.shape), _texts(defaults(one, 1), one.shape)[0])
                for one in shape.fields
            ]
            texts = [
                _object({name: values[row] for name, values, default in columns if values[row] != default})
                for row in range(len(array))
            ]
        case "union":
            texts = [None] * len(array)
            for index, branch in enumerate(shape.fields):
                # The first branch may have been the column's only type, so its ids have no tag.
                tag = branch.name if index and branch.shape.name else ""
                for row, text in enumerate(_texts(child(array, branch.name), branch.shape)):
                    if text is not None:
                        texts[row] = tag + text
        case "array" | "map":
            offsets, parts = entries(array)
            sides = [_texts(part, one.shape) for part, one in zip(parts, shape.fields, strict=True)]
            items = [":".join(map(str, entry)) for entry in zip(*sides, strict=True)]
            lists = (items[start:end] for start, end in itertools.pairwise(offsets.to_pylist()))
            texts = [
                f"{shape.kind}[{','.join(sorted(one) if shape.kind == 'map' else one)}]" for one in lists
            ]
        case "date" | "timestamp" | "timestamp_ntz":
            numbers = array.view(pa.int32() if shape.kind == "date" else pa.int64())
            texts = [f"{shape.kind} {number}" for number in numbers.to_pylist()]
        case "string" | "bytes":
            texts = [
                json.dumps((data or b"").decode("latin-1")) for data in array.cast(pa.binary()).to_pylist()
            ]
        case "enum":
            # A number for which the writer's schema has no symbol is decoded as its digits.
            symbols = dict(shape.symbols)
            texts = [_number(Decimal(symbols.get(name, name) or 0)) for name in array.to_pylist()]
        case "boolean":
            texts = list(map(json.dumps, array.to_pylist()))
        case _:
            texts = [_number(Decimal(number or 0)) for number in array.to_pylist()]
    return [text if valid else None for text, valid in zip(texts, array.is_valid().to_pylist(), strict=True)]


def _object(members: dict[str, str | None]) -> str:
    return "{" + ",".join(f"{json.dumps(name)}:{members[name]}" for name in sorted(members)) + "}"


def _number(number: Decimal) -> str:
    """Return the same text for equal numbers of any type and scale. `Decimal.normalize` would round."""
    digits, _, exponent = f"{number or Decimal(0):e}".partition("e")
    return f"{digits.rstrip('0').rstrip('.') if '.' in digits else digits}e{exponent}"
