"""The worker threads that take long pure computations off the event loop."""

from __future__ import annotations

import asyncio
import sys
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from typing import Any, Final

THREADS: Final = 2
"""Each thread holds at most one decompressed batch, so this also bounds the memory used for decompression."""
SWITCH_INTERVAL_S: Final = 0.0005
"""How long the event loop waits for the GIL, after each system call, while a worker runs Python code."""


class Workers:
    """A first-in, first-out pool. A connection pauses while its job is pending, so connections take turns."""

    def __init__(self) -> None:
        self._pool = ThreadPoolExecutor(THREADS, thread_name_prefix="sealog-worker")
        sys.setswitchinterval(min(sys.getswitchinterval(), SWITCH_INTERVAL_S))

    def offload(self, work: Callable[[], Any], done: Callable[[Callable[[], Any]], None]) -> None:
        """See `broker.net.pacing.Offload`."""
        future = asyncio.get_running_loop().run_in_executor(self._pool, work)
        future.add_done_callback(lambda finished: done(finished.result))

    def close(self) -> None:
        """Drop the jobs that have not started. Call this after the connections are closed."""
        self._pool.shutdown(wait=False, cancel_futures=True)
