"""Allocates the memory of large requests within the ledger's limits, and frees it gradually.

Unmapping 100 MB at once would block the event loop for 10 to 20 ms, so memory is released in pieces with pauses.
The charge covers requests that are arriving and those being handled. A request that does not fit is refused.
"""

from __future__ import annotations

import contextlib
import mmap
from collections.abc import Callable
from typing import Any, Final

from txn.ledger import Ledger, Resource
from wire.framing import FrameError

PIECE_BYTES: Final = 1 << 20
REST_MS: Final = 1.0


class _Memory(mmap.mmap):
    """A mapping that returns to its pool when the last view of it is dropped."""

    pool: LargeRequests | None = None
    owner = ""

    def __del__(self) -> None:
        if self.pool is not None:
            pool, self.pool = self.pool, None
            pool.released(self)


class LargeRequests:
    """The memory pool that the connections of one server share."""

    def __init__(
        self,
        call_soon_threadsafe: Callable[..., Any],
        call_later: Callable[[float, Callable[[], None]], Any],
        ledger: Ledger,
    ) -> None:
        """`call_later` takes its delay in milliseconds."""
        self._call_soon = call_soon_threadsafe
        self._call_later = call_later
        self._ledger = ledger

    def allocate(self, size_bytes: int, owner: str = "") -> memoryview:
        """Allocate a buffer for a large request. Raises FrameError at the limit."""
        if reason := self._ledger.refusal(Resource.BUFFERED_BYTES, owner, size_bytes):
            raise FrameError(f"a request of {size_bytes} bytes does not fit: {reason}")
        memory = _Memory(-1, size_bytes, flags=mmap.MAP_PRIVATE | mmap.MAP_ANONYMOUS)
        memory.pool, memory.owner = self, owner
        self._ledger.charge(Resource.BUFFERED_BYTES, owner, size_bytes)
        return memoryview(memory)

    def released(self, memory: _Memory) -> None:
        """Start freeing `memory`. Runs in the thread that dropped the last view."""
        with contextlib.suppress(RuntimeError):  # The loop is closed because the process is exiting.
            self._call_soon(self._give_back, memory, 0)

    def _give_back(self, memory: _Memory, start: int) -> None:
        size = min(PIECE_BYTES, len(memory) - start)
        memory.madvise(mmap.MADV_DONTNEED, start, size)
        self._ledger.charge(Resource.BUFFERED_BYTES, memory.owner, -size)
        if start + size < len(memory):
            self._call_later(REST_MS, lambda: self._give_back(memory, start + size))
        else:
            memory.close()
