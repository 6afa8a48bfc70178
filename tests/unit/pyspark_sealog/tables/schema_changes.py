"""Schema changes that a registry accepts, with the rows that a table must have afterwards."""

from decimal import Decimal
from typing import Any, NamedTuple

from tests.support.schema_registry import avro_record, framed, record_schema, register

DATE = {"type": "int", "logicalType": "date"}
MILLIS = {"type": "long", "logicalType": "timestamp-millis"}
YEAR_10000_MS = 253_402_300_800_000
FEE, CREDIT, DEBIT = (record_schema(f"bank.{name}", n="int") for name in ("Fee", "Credit", "Debit"))


class Step(NamedTuple):
    schema: Any
    written: Any
    """A payload, a value for fastavro, or None for a tombstone."""
    row: dict[str, Any]
    """As `plain_values` returns it, once the table has all steps."""

    def value(self, url: str, subject: str) -> bytes | None:
        return None if self.written is None else encoded(url, subject, self.schema, self.written)


def _field(type_: Any, written: Any, stored: Any) -> Step:
    value = written if isinstance(written, bytes) else {"x": written}
    return Step(record_schema("Row", x=type_), value, {"x": stored})


def _decimal(precision: int, text: str) -> Step:
    type_ = {"type": "bytes", "logicalType": "decimal", "precision": precision, "scale": 2}
    return _field(type_, Decimal(text), Decimal(text))


def _proto(text: str, payload: bytes, **row: Any) -> Step:
    return Step(f'syntax = "proto3"; {text}', payload, row)


_PING = record_schema("Ping", at=["null", "int"])
_ORDER = "message Order { int32 id = 1; }"
_EVENT = "message Event { oneof kind { Ping ping = 1; int32 n = 2; } }"
CHANGES = {
    "a branch is put first": [
        _field([CREDIT, DEBIT], ("bank.Debit", {"n": 1}), {"Debit": {"n": 1}}),
        _field([FEE, CREDIT, DEBIT], ("bank.Credit", {"n": 2}), {"Credit": {"n": 2}}),
    ],
    "a branch with the same name is put first": [
        _field([CREDIT, DEBIT], b"\0\2", {"Credit": {"n": 1}}),
        _field([record_schema("shop.Credit", n="int"), CREDIT, DEBIT], b"\0\4", {"shop_Credit": {"n": 2}}),
    ],
    "a timestamp beside a date": [_field([DATE, MILLIS], b"\2\x54", {"timestamp": ("timestamp", 42_000)})],
    "an int beside a timestamp": [_field([MILLIS, "int"], b"\2\x54", {"int": 42})],
    "a field is dropped": [
        Step(
            record_schema("Row", id="int", email="string"), {"id": 1, "email": "a"}, {"id": 1, "email": "a"}
        ),
        Step(record_schema("Row", id="int"), {"id": 2}, {"id": 2}),
    ],
    "a required field is added": [
        Step(record_schema("Row", id="int"), {"id": 1}, {"id": 1}),
        Step(record_schema("Row", id="int", n="int"), {"id": 2, "n": 3}, {"id": 2, "n": 3}),
    ],
    "a record is renamed with an alias": [
        Step(FEE, {"n": 1}, {"n": 1}),
        Step(DEBIT | {"aliases": ["Fee"]}, {"n": 2}, {"n": 2}),
    ],
    "a record becomes one of several event types": [
        Step(CREDIT, {"n": 1}, {"Credit": {"n": 1}}),
        Step([DEBIT, CREDIT], ("bank.Debit", {"n": 2}), {"Debit": {"n": 2}}),
    ],
    "a record of nulls and a tombstone precede a union": [
        Step(_PING, {"at": None}, {"Ping": {}}),
        Step(_PING, None, {}),
        Step([DEBIT, _PING], ("bank.Debit", {"n": 2}), {"Debit": {"n": 2}}),
    ],
    "a decimal grows": [_decimal(10, "1.25"), _decimal(12, "1234567890.12")],
    "an optional field gains a branch": [
        _field(["null", "string"], "a", {"string": "a"}),
        _field(["null", "string", "long"], 7, {"long": 7}),
    ],
    "the year 10000": [_field(MILLIS, YEAR_10000_MS, ("timestamp", YEAR_10000_MS * 1000))],
    "a helper message is put first": [
        _proto(_ORDER, b"\0\x08\1", id=1),
        _proto("message Helper { string s = 1; } " + _ORDER, b"\2\2\x08\2", id=2),
    ],
    "an empty oneof arm gains a field": [
        _proto(_EVENT + " message Ping {}", b"\0\x0a\0", ping={}),
        _proto(_EVENT + " message Ping { int32 at = 1; }", b"\0\x0a\2\x08\5", ping={"at": 5}),
    ],
}


def format_of(steps: list[Step]) -> str:
    return "protobuf" if isinstance(steps[0].schema, str) else "avro"


def encoded(url: str, subject: str, schema: Any, written: Any) -> bytes:
    """Register a schema, and return a record of it."""
    schema_id = register(url, subject, schema)
    return (
        framed(schema_id, written) if isinstance(written, bytes) else avro_record(schema_id, schema, written)
    )
