"""Records, versions and the operations of a batch.

A record's version is the log sequence number (lsn) of the batch that last wrote it. Versions are store-wide,
increase monotonically and survive restarts, so a key that is deleted and rewritten never gets an old version again.
A version is final only once its batch is durable; after a crash, a lost batch's lsn may be reused.
"""

from __future__ import annotations

from typing import Any, NamedTuple, TypeAlias

from msgspec import Struct

ANY = -1
"""No condition."""

ABSENT = 0
"""As a condition: the key must have no record. As an actual version: the key has no record."""

WITHIN_BATCH = -2
"""Only in `Conflict.actual`: the key was written by an earlier operation of the same batch."""

RESERVED = 1
"""The content of an unused field in encoded batches and snapshots. Readers ignore it."""

Value: TypeAlias = Any
"""Plain msgpack data: None, bool, 64-bit int, float, str, bytes, list or dict. Must not be mutated once applied.

Tuples and subclasses (enums, named tuples) are rejected, because they would be read back as a different type.
"""


class Record(NamedTuple):
    value: Value
    version: int


class Put(Struct, frozen=True):
    """Write `value` under `key` if its version is as expected (`ANY`, `ABSENT` or a version)."""

    key: str
    value: Value
    expect: int = ANY


class Delete(Struct, frozen=True):
    """Delete `key` if its version is as expected. With `ANY`, a missing key is not an error."""

    key: str
    expect: int = ANY


Op: TypeAlias = Put | Delete


class Applied(Struct, frozen=True):
    """The result of a batch."""

    lsn: int


Effect: TypeAlias = tuple[str, Record | None, Record | None]
"""(key, old record, new record): the net change that a batch makes to one key."""
