"""Allocates producer ids and Raft group ids that are never reused, even after a crash.

The metadata store records the end of the current block, and a restart begins a new block. Any record that uses an
id follows the block's record in the store's log, so it cannot be durable unless the block's record is.
"""

from __future__ import annotations

from txn.store import ABSENT, MetaStore, Put

BLOCK_SIZE = 1000


def reserve_block(store: MetaStore, key: str) -> tuple[range, int]:
    """Return the next block of ids under `key`, and the lsn at which it is reserved. Raises StoreFailed."""
    record = store.get(key)
    first = record.value if record else 1
    lsn = store.apply([Put(key, first + BLOCK_SIZE, record.version if record else ABSENT)]).lsn
    return range(first, first + BLOCK_SIZE), lsn


class IdBlocks:
    """Allocates ids starting at 1. The store keeps the first id of the next block under `key`."""

    def __init__(self, store: MetaStore, key: str) -> None:
        self._store = store
        self._key = key
        self._next = 0
        self._end = 0
        self._lsn = 0

    def allocate(self) -> tuple[int, int]:
        """Return (id, lsn). The lsn must be durable before anything outside the store relies on the id.

        Raises:
            StoreFailed: The store does not accept writes.
        """
        if self._next == self._end:
            # The block becomes usable only after the store accepts its record.
            block, self._lsn = reserve_block(self._store, self._key)
            self._next, self._end = block.start, block.stop
        number = self._next
        self._next += 1
        return number, self._lsn
