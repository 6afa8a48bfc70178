"""Codec for the ConsumerProtocol messages that classic consumers embed in JoinGroup and SyncGroup.

A classic group treats them as opaque. A KIP-848 group must read the subscriptions and assignments of its classic
members and write assignments for them. For any input, decoding returns a value or raises MalformedProtocol, and
uses memory proportional to the input size.

Source: Kafka's ConsumerProtocolSubscription and ConsumerProtocolAssignment, versions 0-3. Later versions only
append fields.
"""

from __future__ import annotations

import struct
from collections.abc import Mapping
from dataclasses import dataclass
from typing import Final

PROTOCOL_TYPE: Final = "consumer"
"""The protocol type of groups that use these messages."""

HIGHEST_VERSION: Final = 3
_OWNED_SINCE, _GENERATION_SINCE, _RACK_SINCE = 1, 2, 3

_INT16: Final = struct.Struct(">h")
_INT32: Final = struct.Struct(">i")


class MalformedProtocol(ValueError):
    """The bytes are not a valid ConsumerProtocol message."""


@dataclass(frozen=True, slots=True)
class Subscription:
    """A classic consumer's subscription. `version` is also the assignment version that the consumer can read."""

    version: int
    topics: frozenset[str]
    owned: Mapping[str, frozenset[int]]
    """The partitions that a cooperative consumer still owns, by topic name."""
    rack_id: str | None


@dataclass(slots=True)
class Allowance:
    """How many more array items may be decoded. The messages that one event-loop iteration decodes share one."""

    items: int = 200_000


def read_version(data: bytes) -> int:
    """Return the version of a subscription. Raises MalformedProtocol."""
    return _Reader(data).version()


def read_subscription(data: bytes, allowance: Allowance | None = None) -> Subscription:
    """Decode a ConsumerProtocolSubscription. Raises MalformedProtocol."""
    reader = _Reader(data, allowance)
    version = reader.version()
    topics = frozenset(reader.string() for _ in range(reader.count(2)))
    reader.nullable_bytes()  # user data
    owned = reader.partitions() if version >= _OWNED_SINCE else {}
    if version >= _GENERATION_SINCE:
        reader.int32()
    rack_id = reader.nullable_string() if version >= _RACK_SINCE else None
    return Subscription(min(version, HIGHEST_VERSION), topics, owned, rack_id)


def read_assignment(
    data: bytes, allowance: Allowance | None = None
) -> tuple[dict[str, frozenset[int]], bytes]:
    """Decode an assignment into (partitions by topic name, user data). Raises MalformedProtocol."""
    reader = _Reader(data, allowance)
    reader.version()
    partitions = reader.partitions()
    return partitions, reader.nullable_bytes() or b""


def write_assignment(version: int, partitions: Mapping[str, frozenset[int]]) -> bytes:
    """Encode a ConsumerProtocolAssignment without user data."""
    out = bytearray(_INT16.pack(min(version, HIGHEST_VERSION)))
    out += _INT32.pack(len(partitions))
    for topic in sorted(partitions):
        name = topic.encode()
        out += _INT16.pack(len(name)) + name
        numbers = sorted(partitions[topic])
        out += struct.pack(f">i{len(numbers)}i", len(numbers), *numbers)
    out += _INT32.pack(-1)
    return bytes(out)


class _Reader:
    def __init__(self, data: bytes, allowance: Allowance | None = None) -> None:
        self._data = data
        self._at = 0
        self._allowance = allowance or Allowance()

    def _take(self, size: int) -> bytes:
        end = self._at + size
        if size < 0 or end > len(self._data):
            raise MalformedProtocol(f"cannot read {size} bytes at position {self._at} of {len(self._data)}")
        taken = self._data[self._at : end]
        self._at = end
        return taken

    def int16(self) -> int:
        (value,) = _INT16.unpack(self._take(2))
        return int(value)

    def int32(self) -> int:
        (value,) = _INT32.unpack(self._take(4))
        return int(value)

    def version(self) -> int:
        version = self.int16()
        if version < 0:
            raise MalformedProtocol(f"invalid version {version}")
        return version

    def count(self, item_bytes: int) -> int:
        """Read an array length and check that items of at least `item_bytes` each fit in the input."""
        count = self.int32()
        if count < 0 or count * item_bytes > len(self._data) - self._at:
            raise MalformedProtocol(
                f"invalid array length {count} at position {self._at} of {len(self._data)}"
            )
        self._allowance.items -= count
        if self._allowance.items < 0:
            raise MalformedProtocol("the members' metadata names too many topics and partitions")
        return count

    def string(self) -> str:
        value = self.nullable_string()
        if value is None:
            raise MalformedProtocol("a non-nullable string is null")
        return value

    def nullable_string(self) -> str | None:
        size = self.int16()
        if size == -1:
            return None
        try:
            return self._take(size).decode()
        except UnicodeDecodeError as error:
            raise MalformedProtocol(str(error)) from None

    def nullable_bytes(self) -> bytes | None:
        size = self.int32()
        return None if size == -1 else self._take(size)

    def partitions(self) -> dict[str, frozenset[int]]:
        found: dict[str, set[int]] = {}
        for _ in range(self.count(6)):
            topic = self.string()
            numbers = struct.unpack(f">{(count := self.count(4))}i", self._take(4 * count))
            found.setdefault(topic, set()).update(numbers)
        return {topic: frozenset(numbers) for topic, numbers in found.items()}
