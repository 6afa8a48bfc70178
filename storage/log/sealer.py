"""Gives a full segment its footer, in the background, once the roll entry that ends it is committed.

    IDLE -> DRAINING    the segment's last entries are being flushed
         -> ENDING      its end mark is being flushed
         -> WRITING     its footer is written, one piece per event-loop iteration
         -> SEALING     the footer and then the trailer are flushed
         -> IDLE

A segment gets its footer only when all its entries are durable, and its trailer only when the footer is. After a crash
it is therefore either sealed, or readable by a scan.

A write that fails, usually for lack of space, starts the footer again later. The sealer never skips a segment, because
retention, snapshots and splits all stop at the first one that is not sealed.
"""

from __future__ import annotations

import logging
from collections.abc import Callable, Iterator
from typing import Final, Literal

from storage.io.clock import Scheduler, Timer
from storage.io.disk import Disk
from storage.segment.segment_file import Segment

logger = logging.getLogger("sealog")

RETRY_MS: Final = 1_000

State = Literal["IDLE", "DRAINING", "ENDING", "WRITING", "SEALING", "STOPPED"]


class Sealer:
    """Seals one segment at a time.

    Args:
        on_sealed: Called with a segment whose footer is durable.
        on_failed: Called if a flush fails. It must call `stop`.
    """

    _parent: Segment

    def __init__(
        self,
        disk: Disk,
        scheduler: Scheduler,
        on_sealed: Callable[[Segment], None],
        on_failed: Callable[[OSError], None],
    ) -> None:
        self.state: State = "IDLE"
        self._disk = disk
        self._scheduler = scheduler
        self._on_sealed = on_sealed
        self._on_failed = on_failed
        self._producers, self._step_bytes = b"", 0
        self._steps: Iterator[State] = iter(())
        self._retry: Timer | None = None

    def stop(self) -> None:
        """Stop because the range is closed or has failed, and leave the files as they are for recovery."""
        self.state = "STOPPED"
        if self._retry is not None:
            self._retry.cancel()

    def start(self, parent: Segment, producers: bytes, step_bytes: int) -> None:
        """Seal a segment that the log has already stopped appending to. `producers` is the snapshot for its footer."""
        assert self.state == "IDLE"
        self.state, self._retry = "DRAINING", None
        self._parent, self._producers, self._step_bytes = parent, producers, step_bytes
        self.proceed()

    def proceed(self) -> None:
        """Start sealing the parent if it is completely durable. Called after every flush of the range."""
        if self.state == "DRAINING" and self._parent.durable_end >= self._parent.end:
            self._begin()

    def _begin(self) -> None:
        self._steps = self._write_footer()
        self._step()

    def _write_footer(self) -> Iterator[State]:
        """Yield the state after each write. All but WRITING ask for a flush."""
        parent = self._parent
        if parent.file().is_behind:
            parent.reopen()  # A file takes no more writes after a queued one has failed.
        parent.write_end_mark()
        yield "ENDING"
        yield "WRITING"
        for _ in parent.footer_steps(self._producers, self._step_bytes):
            yield "WRITING"
        yield "SEALING"
        parent.write_trailer()
        yield "SEALING"

    def _step(self, flush_error: OSError | None = None) -> None:
        if self.state == "STOPPED":
            return
        if flush_error is not None:
            self._on_failed(flush_error)
            return
        try:
            self.state = next(self._steps, "IDLE")
        except OSError as error:
            self._written(error)
            return
        if self.state == "IDLE":
            self._producers = b""
            self._parent.sealed()
            self._on_sealed(self._parent)
        elif self.state == "WRITING":
            self._scheduler.call_soon(self._step)
        elif self._parent.file().is_behind:
            # Otherwise the flush would report a lack of space, and a failed flush fails the log.
            self._parent.file().when_written(self._written)
        else:
            self._written(None)

    def _written(self, error: OSError | None) -> None:
        if self.state == "STOPPED":
            return
        if error is None:
            self._disk.start_flush(self._parent.file(), self._step)
            return
        if self._retry is None:
            logger.warning("Cannot write the footer of %s, will retry: %s", self._parent.path, error)
        self.state = "WRITING"
        self._retry = self._scheduler.call_later(RETRY_MS, self._begin)
