"""The store's in-memory state: a sorted map of records. No I/O and no clock.

`plan` validates a batch and computes its net effect without changing anything, so `commit` cannot fail. A batch is
therefore atomic, and readers never see part of one.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from itertools import zip_longest

from msgspec import Struct

from txn.store.core.errors import Conflict, InvalidOperation, LimitExceeded
from txn.store.core.ops import (
    ABSENT,
    ANY,
    WITHIN_BATCH,
    Delete,
    Effect,
    Op,
    Put,
    Record,
    Value,
)
from txn.store.core.sorted_set import LazySortedSet

_FIRST_CHUNK = 32
_CHUNK = 512
_new = tuple.__new__  # equivalent to a NamedTuple's constructor, at half the cost


class Batch(Struct, frozen=True):
    """The net changes of a validated batch, ready for `commit`. No key is in both `puts` and `deletes`."""

    lsn: int
    puts: dict[str, Value]
    deletes: list[str]
    replaced: list[Record | None]
    """The previous records of the keys in `puts`, and then of those in `deletes`."""

    @property
    def effects(self) -> list[Effect]:
        """Built on demand, because only watches and rollbacks need them."""
        written = [_new(Record, (value, self.lsn)) for value in self.puts.values()]
        return list(zip_longest([*self.puts, *self.deletes], self.replaced, written))


class State:
    """The records and the lsn of the last batch."""

    def __init__(self, *, max_key_bytes: int, records: dict[str, Record] | None = None, lsn: int = 0) -> None:
        self.lsn = lsn
        self._max_key_bytes = max_key_bytes
        self._records: dict[str, Record] = {} if records is None else records
        self._keys = LazySortedSet(self._records)

    def replace(self, records: dict[str, Record], lsn: int) -> None:
        """Replace the whole state."""
        self._records = records
        self._keys = LazySortedSet(records)
        self.lsn = lsn

    def __len__(self) -> int:
        return len(self._records)

    def get(self, key: str) -> Record | None:
        return self._records.get(key)

    # -- changing

    def plan(self, ops: Sequence[Op], lsn: int = 0) -> Batch:
        """Validate a batch and compute its effects. Each operation sees the effects of the preceding ones.

        `lsn` is the lsn to give the batch; 0 means the next one. Raises `Conflict`, `InvalidOperation` or
        `LimitExceeded`.
        """
        puts: dict[str, Value] = {}
        deletes: dict[str, None] = {}
        records = self._records
        for op in ops:
            if type(op) is Put:
                key = op.key
                if key not in records:
                    self._check_key(key)
                if op.expect != ANY:
                    self._expect(key, op.expect, puts, deletes)
                puts[key] = op.value
                deletes.pop(key, None)
            elif type(op) is Delete:
                key = op.key
                if op.expect != ANY:
                    self._expect(key, op.expect, puts, deletes)
                puts.pop(key, None)
                if key in records:
                    deletes[key] = None
            else:
                raise InvalidOperation(f"not an operation: {op!r}")
        return Batch(lsn or self.lsn + 1, puts, [*deletes], [*map(records.get, puts | deletes)])

    def plan_given(self, lsn: int, puts: dict[str, Value], deletes: list[str]) -> Batch:
        """Rebuild a batch from the net effects that another node planned against the same state.

        Raises:
            ValueError: The states have diverged: the lsn is not newer, or a deleted key does not exist or is repeated.
        """
        if lsn <= self.lsn:
            raise ValueError(f"batch {lsn} after batch {self.lsn}")
        if len({*puts, *deletes}) < len(puts) + len(deletes):
            raise ValueError(f"batch {lsn} changes a key twice")
        for key in deletes:
            if key not in self._records:
                raise ValueError(f"batch {lsn} deletes {key}, which is not there")
        return Batch(lsn, puts, deletes, [*map(self._records.get, [*puts, *deletes])])

    def commit(self, batch: Batch) -> None:
        """Apply the most recently planned batch."""
        lsn, records = batch.lsn, self._records
        assert lsn > self.lsn, f"batch {lsn} after {self.lsn}"
        for key, value in batch.puts.items():
            if key not in records:
                self._keys.add(key)
            records[key] = _new(Record, (value, lsn))
        for key in batch.deletes:
            del records[key]
            self._keys.remove(key)
        self.lsn = lsn

    def undo(self, batches: Sequence[Batch], lsn: int) -> None:
        """Roll back the most recent batches, given oldest first, and restore `lsn`."""
        for batch in reversed(batches):
            for key, old, new in reversed(batch.effects):
                if old is None:
                    del self._records[key]
                    self._keys.remove(key)
                else:
                    if new is None:
                        self._keys.add(key)
                    self._records[key] = old
        self.lsn = lsn

    def _check_key(self, key: object) -> None:
        if type(key) is not str or not key:
            raise InvalidOperation(f"a key must be a string that is not empty, not {key!r}")
        if len(key.encode("utf-8", "surrogatepass")) > self._max_key_bytes:
            raise LimitExceeded(f"the key {key[:100]}... is longer than {self._max_key_bytes} bytes")

    def _expect(self, key: str, expect: int, puts: dict[str, Value], deletes: dict[str, None]) -> None:
        if expect < ANY:
            raise InvalidOperation(f"{key}: invalid expected version {expect}")
        if key in puts:
            actual = WITHIN_BATCH
        else:
            record = self._records.get(key)
            actual = ABSENT if record is None or key in deletes else record.version
        if expect not in (ANY, actual):
            raise Conflict(key, expect, actual)

    # -- reading

    def copy_records(self) -> dict[str, Record]:
        """Return all records, in no particular order."""
        return self._records.copy()

    def count(self, prefix: str) -> int:
        """Return the number of records under `prefix`, without iterating over them."""
        if not prefix:
            return len(self._records)
        end = _end_of(prefix)
        high = len(self._records) if end is None else self._keys.rank(end)
        return high - self._keys.rank(prefix)

    def scan(self, prefix: str, after: str | None, limit: int | None) -> Iterator[tuple[str, Record]]:
        """Yield up to `limit` records under `prefix` with keys greater than `after`, in key order.

        The state may change during iteration. Deleted records are skipped, changed records are returned with their
        current value, and added records may be missed.
        """
        start = prefix
        above = after is not None and after >= prefix
        if after is not None and above:
            start = after
        stop = _end_of(prefix)
        size = _FIRST_CHUNK
        left = len(self._records) if limit is None else limit
        while left > 0:
            keys = self._keys.between(start, stop, size, above=above)
            for key in keys:
                record = self._records.get(key)
                if record is not None:
                    yield key, record
                    left -= 1
                    if left == 0:
                        return
            if len(keys) < size:
                return
            start, above, size = keys[-1], True, _CHUNK


def _end_of(prefix: str) -> str | None:
    """Return the smallest string greater than all strings with this prefix, or None if there is none."""
    stem = prefix.rstrip("\U0010ffff")
    return stem[:-1] + chr(ord(stem[-1]) + 1) if stem else None
