"""Turns what a format's library returns into values that Arrow accepts, including all logical types.

Dates and timestamps stay integers, because Python's `datetime` ends with the year 9999.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping
from dataclasses import dataclass
from decimal import Decimal
from typing import Any, Final, NamedTuple

import numpy as np

from pyspark_sealog.formats.shapes import MAX_DECIMAL_PRECISION, Shape, array_of, map_of

Convert = Callable[[Any], Any]

_INFINITIES: Final = {"infinity": 9223372036825200000, "-infinity": -9223372036832400000}
"""Debezium's numbers for PostgreSQL's infinite timestamps, which are the same in every unit."""
UNBOUNDED_PRECISION: Final = 1_000
"""Stands for a decimal whose schema gives no precision."""
_MAX_SCALE: Final = 131_072
"""PostgreSQL's limit. The scale is the number of zeros that a few bytes can add to a decimal's text."""


@dataclass(frozen=True, slots=True, eq=False)
class WriterSchema:
    """The schema with which a record was written."""

    shape: Shape
    decode: Callable[[bytes], Any]
    """Turns a payload into a value for `arrow_type(shape)`. Raises DecodeError or one of `VALUE_ERRORS`."""


VALUE_ERRORS: Final = (ValueError, TypeError, ArithmeticError)
"""What a conversion or Arrow raises for a value that contradicts its schema."""


class Mapped(NamedTuple):
    """A shape, and the function that converts non-null values for it, unless Arrow takes them as they are."""

    shape: Shape
    convert: Convert | None = None

    def apply(self, value: Any) -> Any:
        return value if value is None or self.convert is None else self.convert(value)

    def then(self, outer: Mapped) -> Mapped:
        """Return a logical type that is stored as this type."""
        if self.convert is None:
            return outer
        return Mapped(outer.shape, lambda value: outer.apply(self.apply(value)))


def mapped_struct(shape: Shape, fields: Mapping[str, Mapped]) -> Mapped:
    """Convert a dictionary in place, and visit only the fields that need it."""
    converters = [(name, field.convert) for name, field in fields.items() if field.convert is not None]

    def convert(record: dict[str, Any]) -> dict[str, Any]:
        for name, function in converters:
            if (value := record.get(name)) is not None:
                record[name] = function(value)
        return record

    return Mapped(shape, convert if converters else None)


def mapped_array(element: Mapped) -> Mapped:
    if element.convert is None:
        return Mapped(array_of(element.shape))
    return Mapped(array_of(element.shape), lambda items: [element.apply(item) for item in items])


def mapped_map(key: Mapped, value: Mapped) -> Mapped:
    """Convert a mapping or a list of pairs."""

    def convert(items: Any) -> list[tuple[Any, Any]]:
        return [(key.apply(k), value.apply(v)) for k, v in (items if type(items) is list else items.items())]

    return Mapped(map_of(key.shape, value.shape), convert)


def mapped_decimal(precision: int, scale: int) -> Mapped:
    """Convert a number, or the big-endian bytes of its unscaled value. Spark has no negative scales."""
    stored_scale = max(scale, 0)
    shape = Shape(
        "decimal", precision=max(precision - scale + stored_scale, stored_scale, 1), scale=stored_scale
    )
    if shape.precision > MAX_DECIMAL_PRECISION:
        return Mapped(shape, lambda value: f"{_decimal(value, scale):f}")
    return Mapped(shape, lambda value: _decimal(value, scale))


def _decimal(value: bytes | int | Decimal, scale: int) -> Decimal:
    # Unlike arithmetic, the constructor does not round to the context's 28 digits.
    number = Decimal(f"{int.from_bytes(value, signed=True)}e{-scale}" if isinstance(value, bytes) else value)
    if abs(number.adjusted()) > _MAX_SCALE:
        raise ValueError(f"a decimal has more than {_MAX_SCALE:,} digits")
    return number


def _micros(millis: int) -> int:
    return millis if millis in _INFINITIES.values() else millis * 1000


def _parse_utc(text: str) -> int:
    return _INFINITIES.get(text) or int(np.datetime64(text.removesuffix("Z"), "us").astype(np.int64))


def _time(micros_per_unit: int) -> Mapped:
    """Delta Lake and Iceberg's Spark runtime have no time of day, so it becomes ISO 8601 text."""

    def convert(value: int) -> str:
        seconds, micros = divmod(abs(value) * micros_per_unit, 1_000_000)
        text = f"{'-' * (value < 0)}{seconds // 3600:02}:{seconds // 60 % 60:02}:{seconds % 60:02}"
        return f"{text}.{micros:06}" if micros else text

    return Mapped(Shape("string", name="time"), convert)


LOGICAL_TYPES: Final[dict[tuple[str, str | None], Mapped]] = {
    ("int", "date"): Mapped(Shape("date")),
    ("int", "time-millis"): _time(1000),
    ("long", "time-micros"): _time(1),
    ("long", "timestamp-millis"): Mapped(Shape("timestamp"), _micros),
    ("long", "timestamp-micros"): Mapped(Shape("timestamp")),
    ("long", "local-timestamp-millis"): Mapped(Shape("timestamp_ntz"), _micros),
    ("long", "local-timestamp-micros"): Mapped(Shape("timestamp_ntz")),
    ("int", "org.apache.kafka.connect.data.Date"): Mapped(Shape("date")),
    ("int", "org.apache.kafka.connect.data.Time"): _time(1000),
    ("long", "org.apache.kafka.connect.data.Timestamp"): Mapped(Shape("timestamp"), _micros),
    ("int", "io.debezium.time.Date"): Mapped(Shape("date")),
    ("int", "io.debezium.time.Time"): _time(1000),
    ("long", "io.debezium.time.MicroTime"): _time(1),
    ("long", "io.debezium.time.Timestamp"): Mapped(Shape("timestamp_ntz"), _micros),
    ("long", "io.debezium.time.MicroTimestamp"): Mapped(Shape("timestamp_ntz")),
    ("string", "io.debezium.time.ZonedTimestamp"): Mapped(Shape("timestamp"), _parse_utc),
    ("record", "io.debezium.data.VariableScaleDecimal"): Mapped(
        Shape("decimal", precision=UNBOUNDED_PRECISION),
        lambda number: f"{_decimal(number.get('value'), number.get('scale')):f}",
    ),
}
"""By the kind of the stored value, and Avro's `logicalType` or the name of a Kafka Connect schema."""
