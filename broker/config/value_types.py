"""Parsers for setting values that follow Apache Kafka's `ConfigDef`.

Kafka parses values with the Java standard library, so it accepts spellings that Python does not (`0.5d`) and rejects
some that Python accepts (`1_000`, `nan`). Tools copy values between clusters verbatim, so the parsers must agree.
"""

from __future__ import annotations

import enum
import math
import re
from collections.abc import Callable
from dataclasses import dataclass
from decimal import Decimal
from typing import Final, Generic, TypeVar

from wire.errors import ErrorCode, KafkaError

T_co = TypeVar("T_co", covariant=True)

INT_MAX: Final = (1 << 31) - 1
LONG_MAX: Final = (1 << 63) - 1

_JAVA_WHITESPACE: Final = "".join(map(chr, range(0x21)))
"""What `String.trim` removes. Unlike `str.strip` it removes control characters and keeps Unicode spaces."""

_INTEGER: Final = re.compile(r"([+-]?)0*(\d{1,19})")
_DECIMAL: Final = re.compile(r"([+-]?(?:[0-9]+(?:\.[0-9]*)?|\.[0-9]+)(?:[eE][+-]?[0-9]+)?)[fFdD]?")
_HEXADECIMAL: Final = re.compile(
    r"([+-]?0x(?:[0-9a-f]+(?:\.[0-9a-f]*)?|\.[0-9a-f]+)p[+-]?[0-9]{1,9})[fd]?", re.IGNORECASE
)
_REPLICA: Final = re.compile(r"(?:[0-9]+:[0-9]+)?")


class ConfigType(enum.IntEnum):
    """The `config_type` of a DescribeConfigs response."""

    BOOLEAN = 1
    STRING = 2
    INT = 3
    SHORT = 4
    LONG = 5
    DOUBLE = 6
    LIST = 7
    CLASS = 8
    PASSWORD = 9


@dataclass(frozen=True, slots=True)
class ValueType(Generic[T_co]):
    """The values that a setting accepts.

    Attributes:
        config_type: The type that DescribeConfigs reports.
        valid: The accepted values in words, for error messages and the documentation.
        convert: Returns the value of trimmed text, or None if the text is not acceptable.
    """

    config_type: ConfigType
    valid: str
    convert: Callable[[str], T_co | None]

    def parse(self, text: str) -> T_co:
        """Return the value that `text` spells.

        Raises:
            ValueError: The text is malformed or the value is out of range.
        """
        value = self.convert(trim(text))
        if value is None:
            raise ValueError(f"expected {self.valid}")
        return value

    def check(self, name: str, text: str | None) -> T_co:
        """Return the value that a request gives the setting `name`. Raises KafkaError(INVALID_CONFIG)."""
        if text is None:
            raise KafkaError(ErrorCode.invalid_config, f"{name} needs a value")
        try:
            return self.parse(text)
        except ValueError as reason:
            message = f"invalid value {text[:100]!r} for {name}: {reason}"
            raise KafkaError(ErrorCode.invalid_config, message) from reason


def format_value(value: object) -> str:
    """Return a value as Kafka's DescribeConfigs spells it."""
    if isinstance(value, bool):
        return str(value).lower()
    if isinstance(value, float):
        return _format_double(value)
    if isinstance(value, list | tuple):
        return ",".join(map(str, value))
    return "" if value is None else str(value)


def trim(text: str) -> str:
    return text.strip(_JAVA_WHITESPACE)


def split_list(text: str) -> tuple[str, ...]:
    """Split a comma-separated value. Items are trimmed."""
    if not trim(text):
        return ()
    return tuple(trim(item) for item in text.split(","))


def boolean() -> ValueType[bool]:
    """`true` or `false`, in any letter case."""
    return ValueType(
        ConfigType.BOOLEAN, "true or false", lambda text: {"true": True, "false": False}.get(text.lower())
    )


def int32(minimum: int = -INT_MAX - 1, maximum: int = INT_MAX, *, also: int | None = None) -> ValueType[int]:
    """A 32-bit integer within inclusive bounds, or equal to `also`."""
    valid = f"an integer from {minimum} to {maximum}" + (f", or {also}" if also is not None else "")
    return ValueType(ConfigType.INT, valid, lambda text: _integer(text, minimum, maximum, also))


def int64(minimum: int | None = None) -> ValueType[int]:
    """A 64-bit integer that is at least `minimum`."""
    valid = "a 64-bit integer" + (f" of at least {minimum}" if minimum is not None else "")
    lowest = -LONG_MAX - 1 if minimum is None else minimum
    return ValueType(ConfigType.LONG, valid, lambda text: _integer(text, lowest, LONG_MAX, None))


def ratio() -> ValueType[float]:
    """A double from 0 to 1. Kafka's range check lets `NaN` through, so this one does too."""

    def convert(text: str) -> float | None:
        value = _double(text)
        return None if value is None or value < 0 or value > 1 else value

    return ValueType(ConfigType.DOUBLE, "a number from 0 to 1", convert)


def one_of(*choices: str) -> ValueType[str]:
    """One of the given strings. Letter case matters."""
    valid = f"one of {', '.join(choices)}"
    return ValueType(ConfigType.STRING, valid, lambda text: text if text in choices else None)


def list_of(*choices: str) -> ValueType[tuple[str, ...]]:
    """A comma-separated list of the given strings, possibly empty. Repeated items are dropped."""

    def convert(text: str) -> tuple[str, ...] | None:
        items = tuple(dict.fromkeys(split_list(text)))
        return items if all(item in choices for item in items) else None

    return ValueType(ConfigType.LIST, f"a comma-separated list of {', '.join(choices)}", convert)


def replica_list() -> ValueType[tuple[str, ...]]:
    """The value of Kafka's `*.replication.throttled.replicas` settings (KIP-73)."""

    def convert(text: str) -> tuple[str, ...] | None:
        items = split_list(text)
        return items if items == ("*",) or all(_REPLICA.fullmatch(item) for item in items) else None

    return ValueType(ConfigType.LIST, "a comma-separated list of PARTITION:BROKER, or *", convert)


def _integer(text: str, minimum: int, maximum: int, also: int | None) -> int | None:
    match = _INTEGER.fullmatch(text)
    if match is None:
        return None
    value = int(match[1] + match[2])
    return value if minimum <= value <= maximum or value == also else None


def _double(text: str) -> float | None:
    """Parse like Java's `Double.parseDouble`, without the infinities, which no setting accepts."""
    if text in ("NaN", "+NaN", "-NaN"):
        return math.nan
    if match := _DECIMAL.fullmatch(text):
        return float(match[1])
    if match := _HEXADECIMAL.fullmatch(text):
        try:
            return float.fromhex(match[1])
        except OverflowError:
            return None
    return None


def _format_double(value: float) -> str:
    """Format like Java's `Double.toString`."""
    if math.isnan(value):
        return "NaN"
    if value == 0 or 1e-3 <= abs(value) < 1e7:
        return repr(value)
    mantissa, exponent = f"{Decimal(repr(value)).normalize():E}".split("E")
    return f"{mantissa if '.' in mantissa else mantissa + '.0'}E{int(exponent)}"
