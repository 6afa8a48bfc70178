"""Random Avro schemas, chains of compatible changes, and values. The encoder here shares no code with the decoder."""

import itertools
import re
import struct
from decimal import Decimal
from random import Random
from typing import Any, NamedTuple

from tests.support.schema_registry import framed, register

_PROMOTIONS = {
    "int": ["long", "float", "double"],
    "long": ["float", "double"],
    "float": ["double"],
    "string": ["bytes"],
    "bytes": ["string"],
}
_TEMPORAL = {
    "date": ("int", "date", 1),
    "timestamp-millis": ("long", "timestamp", 1000),
    "timestamp-micros": ("long", "timestamp", 1),
    "local-timestamp-millis": ("long", "timestamp_ntz", 1000),
    "local-timestamp-micros": ("long", "timestamp_ntz", 1),
}
"""The stored type, the column's type, and the factor between their units."""


class Branch(NamedTuple):
    label: str
    value: Any


def history(random: Random, url: str, subject: str, *, fields: int = 3) -> list[tuple[bytes, Any]]:
    """Register four versions of a schema, and return records of each with the values that they hold."""
    generator = _Generator(random)
    schema, records = generator.record(2, fields), []
    for _ in range(4):
        schema_id = register(url, subject, schema)
        for data, value in (generator.value(schema) for _ in range(3)):
            records.append((framed(schema_id, data), value))
        schema = generator.changed_type(schema)
    return records


def assert_same(written: Any, stored: Any) -> None:
    """Compare a generated value with one of `plain_values`, allowing for Avro's promotions."""
    if isinstance(stored, dict) and any(not re.fullmatch(r"f\d+", name) for name in stored):
        ((label, stored),) = stored.items()
        if isinstance(written, Branch):
            assert label == written.label
            written = written.value
    assert not isinstance(written, Branch), stored
    if isinstance(written, dict):
        assert set(stored) <= set(written)
        for name, value in written.items():
            assert_same(value, stored.get(name))
    elif isinstance(written, list | tuple):
        for pair in zip(written, stored, strict=True):
            assert_same(*pair)
    elif isinstance(written, str) and isinstance(stored, bytes):
        assert stored == written.encode()
    elif isinstance(written, Decimal | int) and isinstance(stored, str):
        assert Decimal(stored) == written
    else:
        assert stored == (float(written) if isinstance(stored, float) else written)


def _long(number: int) -> bytes:
    rest, data = number << 1 ^ number >> 63, bytearray()
    while rest > 0x7F:
        data.append(rest & 0x7F | 0x80)
        rest >>= 7
    return bytes([*data, rest])


def _sized(data: bytes) -> bytes:
    return _long(len(data)) + data


def _label(schema: dict[str, Any]) -> str:
    logical = schema.get("logicalType")
    return _TEMPORAL[logical][1] if logical in _TEMPORAL else schema.get("name") or logical or schema["type"]


class _Generator:
    def __init__(self, random: Random) -> None:
        self._random = random
        self._numbers = itertools.count()

    def record(self, depth: int, fields: int) -> dict[str, Any]:
        return self._named("record", fields=[self._field(depth) for _ in range(fields)])

    def _named(self, type_: str, **more: Any) -> dict[str, Any]:
        return {"type": type_, "name": f"T{next(self._numbers)}", **more}

    def _field(self, depth: int) -> dict[str, Any]:
        return {"name": f"f{next(self._numbers)}", "type": self._schema(depth)}

    def _schema(self, depth: int) -> Any:
        if self._random.random() < 0.3:
            return self._union([self._type(depth) for _ in range(self._random.randint(1, 4))])
        return self._type(depth)

    def _union(self, types: list[Any]) -> list[Any]:
        types = [*[{"type": "null"}] * self._random.randint(0, 1), *types]
        distinct = list({one.get("name", one["type"]): one for one in types}.values())
        return self._random.sample(distinct, len(distinct))

    def _type(self, depth: int) -> dict[str, Any]:
        random = self._random
        nested = ["record", "record", "array", "map"] * depth
        match kind := random.choice(
            [*_PROMOTIONS, *_TEMPORAL, "null", "boolean", "decimal", "enum", "fixed", *nested]
        ):
            case "record":
                return self.record(depth - 1, random.randint(0, 3))
            case "array" | "map":
                return {"type": kind, "items" if kind == "array" else "values": self._schema(depth - 1)}
            case "enum":
                return self._named(kind, symbols=["A", "B"])
            case "fixed":
                return self._named(kind, size=3)
            case "decimal":
                return {
                    "type": "bytes",
                    "logicalType": kind,
                    "precision": random.choice([4, 18, 37]),
                    "scale": 2,
                }
        return {"type": _TEMPORAL[kind][0], "logicalType": kind} if kind in _TEMPORAL else {"type": kind}

    def _changed(self, schema: Any) -> Any:
        """A type gains or loses branches, and each of them may change."""
        types = [self.changed_type(one) for one in (schema if isinstance(schema, list) else [schema])]
        if self._random.random() < 0.2:
            return self._union([self._type(1), *types])
        return self._union(types) if isinstance(schema, list) and self._random.random() < 0.8 else types[0]

    def changed_type(self, schema: dict[str, Any]) -> dict[str, Any]:
        random = self._random
        match schema:
            case {"fields": old}:
                fields = [one | {"type": self._changed(one["type"])} for one in old if random.random() < 0.85]
                fields += [self._field(1) for _ in range(random.randint(0, 1))]
                return schema | {"fields": random.sample(fields, len(fields))}
            case {"items": items}:
                return schema | {"items": self._changed(items)}
            case {"values": values}:
                return schema | {"values": self._changed(values)}
            case {"symbols": symbols}:
                return schema | {"symbols": [f"S{len(symbols)}", *symbols]}
            case {"precision": precision, "scale": scale}:
                return schema | {"precision": precision + 1, "scale": scale + random.randint(0, 1)}
        if schema["type"] in _PROMOTIONS and random.random() < 0.3:
            return {"type": random.choice(_PROMOTIONS[schema["type"]])}
        return schema

    def _integer(self, limit: int) -> int:
        return self._random.choice([0, 42, limit, -limit, self._random.randint(-limit, limit)])

    def value(self, schema: Any) -> tuple[bytes, Any]:
        """Return an encoded value, and the same value for `assert_same`."""
        random = self._random
        match schema:
            case list():
                index = random.randrange(len(schema))
                data, value = self.value(schema[index])
                is_choice = value is not None and sum(one["type"] != "null" for one in schema) > 1
                return _long(index) + data, Branch(_label(schema[index]), value) if is_choice else value
            case {"fields": fields}:
                parts = {one["name"]: self.value(one["type"]) for one in fields}
                return b"".join(data for data, _ in parts.values()), {
                    name: one[1] for name, one in parts.items()
                }
            case {"items": inner} | {"values": inner}:
                items = [self.value(inner) for _ in range(random.randint(0, 3))]
                if "values" in schema:
                    items = [
                        (_sized(b"%d" % at) + data, (str(at), value))
                        for at, (data, value) in enumerate(items)
                    ]
                return b"".join(_long(1) + data for data, _ in items) + b"\0", [value for _, value in items]
            case {"symbols": symbols}:
                index = random.randrange(len(symbols))
                return _long(index), symbols[index]
            case {"precision": precision, "scale": scale}:
                number = self._integer(10**precision - 1)
                return _sized(number.to_bytes(20, signed=True)), Decimal(f"{number}e-{scale}")
            case {"type": "int" | "long" as stored}:
                _, kind, factor = _TEMPORAL.get(schema.get("logicalType"), (None, None, 1))
                number = self._integer((2 ** (31 if stored == "int" else 63) - 1) // factor)
                return _long(number), (kind, number * factor) if kind else number
            case {"type": "float" | "double" as stored}:
                code = f"<{stored[0]}"
                data = struct.pack(code, random.choice([42, float("inf"), random.random()]))
                return data, struct.unpack(code, data)[0]
            case {"type": "bytes" | "fixed" as stored}:
                data = random.randbytes(3)
                return _sized(data) if stored == "bytes" else data, data
            case {"type": "string"}:
                text = random.choice(["", "A", "\0é😀"])
                return _sized(text.encode()), text
            case {"type": "boolean"}:
                return random.choice([(b"\0", False), (b"\1", True)])
        return b"", None
