"""Gives a full segment its footer, in the background, once the roll entry that ends it is committed.

    IDLE -> DRAINING    the segment's last entries are being flushed
         -> ENDING      its end mark is being flushed
         -> WRITING     its footer is written, one piece per event-loop iteration
         -> SEALING     the footer and then the trailer are flushed
         -> IDLE

A segment gets its footer only when all its entries are durable, and its trailer only when the footer is. After a crash
it is therefore either sealed, or readable by a scan.
"""

from __future__ import annotations

import contextlib
from collections.abc import Iterator, Mapping
from typing import Final, Literal, Protocol

from storage.io.clock import Scheduler
from storage.io.disk import Disk
from storage.segment.format import checkpoint_name
from storage.segment.layout import LogConfig
from storage.segment.segment_file import Segment

State = Literal["IDLE", "DRAINING", "ENDING", "WRITING", "SEALING", "STOPPED"]

TRANSITIONS: Final[Mapping[State, frozenset[State]]] = {
    "IDLE": frozenset({"DRAINING", "STOPPED"}),
    "DRAINING": frozenset({"ENDING", "IDLE", "STOPPED"}),
    "ENDING": frozenset({"WRITING", "STOPPED"}),
    "WRITING": frozenset({"IDLE", "SEALING", "STOPPED"}),
    "SEALING": frozenset({"IDLE", "STOPPED"}),
    "STOPPED": frozenset(),
}


class SealedLog(Protocol):
    """The range log as the sealer uses it."""

    config: LogConfig
    directory: str

    def sealing_ended(self, sealed: Segment | None) -> None: ...

    def fail(self, error: OSError) -> None: ...


class Sealer:
    """Seals one segment at a time."""

    def __init__(self, disk: Disk, scheduler: Scheduler, log: SealedLog) -> None:
        self._disk = disk
        self._scheduler = scheduler
        self._log = log
        self._state: State = "IDLE"
        self._parent: Segment | None = None
        self._producers = b""
        self._steps: Iterator[None] = iter(())

    @property
    def state(self) -> State:
        return self._state

    def _change_state(self, state: State) -> None:
        if state not in TRANSITIONS[self._state]:
            raise ValueError(f"a sealer that is {self._state} cannot become {state}")
        self._state = state

    def stop(self) -> None:
        """Stop because the range is closed or has failed, and leave the files as they are for recovery."""
        self._change_state("STOPPED")

    def start(self, parent: Segment, producers: bytes) -> None:
        """Seal a segment that the log has already stopped appending to. `producers` is the snapshot for its footer."""
        self._change_state("DRAINING")
        self._parent, self._producers = parent, producers
        self.proceed()

    def proceed(self) -> None:
        """Start sealing the parent if it is completely durable. Called after every flush of the range."""
        parent = self._parent
        if self._state != "DRAINING" or parent is None or parent.durable_end < parent.end:
            return
        try:
            parent.write_end_mark()
        except OSError:
            self._end()
            return
        self._change_state("ENDING")
        self._disk.start_flush(parent.file(), self._ended)

    def _ended(self, error: OSError | None) -> None:
        parent = self._parent
        if self._state != "ENDING" or parent is None:
            return
        if error is not None:
            self._log.fail(error)
            return
        self._change_state("WRITING")
        self._steps = parent.footer_steps(self._producers, self._log.config.footer_step_bytes)
        self._scheduler.call_soon(self._step)

    def _step(self) -> None:
        if self._state != "WRITING":
            return
        assert self._parent is not None
        try:
            next(self._steps)
        except StopIteration:
            self._change_state("SEALING")
            self._disk.start_flush(self._parent.file(), self._footer_flushed)
            return
        except OSError:
            # No space for the footer. The segment is readable without one, and the next startup writes it.
            self._end()
            return
        self._scheduler.call_soon(self._step)

    def _footer_flushed(self, error: OSError | None) -> None:
        if self._state != "SEALING":
            return
        assert self._parent is not None
        if error is not None:
            self._log.fail(error)
            return
        try:
            self._parent.write_trailer()
        except OSError:
            self._end()
            return
        if self._parent.file().is_behind:
            # Otherwise the flush would report a lack of space, and a failed flush fails the log.
            self._parent.file().when_written(self._trailer_written)
        else:
            self._trailer_written(None)

    def _trailer_written(self, error: OSError | None) -> None:
        if self._state != "SEALING":
            return
        assert self._parent is not None
        if error is not None:
            self._end()
        else:
            self._disk.start_flush(self._parent.file(), self._sealed)

    def _sealed(self, error: OSError | None) -> None:
        if self._state != "SEALING":
            return
        parent = self._parent
        assert parent is not None
        if error is not None:
            self._log.fail(error)
            return
        parent.sealed()
        with contextlib.suppress(OSError):
            # Startup removes the checkpoint if this fails.
            self._disk.remove(f"{self._log.directory}/{checkpoint_name(parent.segment_id)}")
        self._end(sealed=parent)

    def _end(self, *, sealed: Segment | None = None) -> None:
        self._parent = None
        self._producers = b""
        self._steps = iter(())
        self._change_state("IDLE")
        self._log.sealing_ended(sealed)
