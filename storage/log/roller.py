"""Rolls a range from a full segment (the parent) to a new one (the child) without pausing appends.

    IDLE -> HELD        a split or merge is starting; no roll begins until `adopt` or `release`
    IDLE -> CREATING    the child's file and directory are being flushed
         -> PUBLISHING  the owner makes the new layout durable
         -> DRAINING    appends go to the child while the parent's last entries are flushed
         -> ENDING      the parent's end mark is being flushed
         -> WRITING     its footer is written, one piece per event-loop iteration
         -> SEALING     the footer and then the trailer are flushed
         -> IDLE

The child's file is durable before the layout refers to it, and stays empty until the layout is durable. The parent
gets its footer only when all its entries are durable, and its trailer only when the footer is. A crash therefore
leaves either the parent and an orphan file, or the parent, with or without a footer, and its child. Recovery
handles both.

A replicated range rolls through a Raft entry and calls `adopt` when that entry commits: IDLE -> DRAINING.
"""

from __future__ import annotations

import contextlib
from collections.abc import Iterator, Mapping
from typing import Final, Literal, Protocol

from storage.io.clock import Scheduler
from storage.io.disk import Disk
from storage.segment.format import checkpoint_name
from storage.segment.layout import LogConfig, Publish, RollEvent
from storage.segment.segment_file import Segment

State = Literal[
    "IDLE", "HELD", "CREATING", "PUBLISHING", "DRAINING", "ENDING", "WRITING", "SEALING", "STOPPED"
]

TRANSITIONS: Final[Mapping[State, frozenset[State]]] = {
    "IDLE": frozenset({"HELD", "CREATING", "DRAINING", "STOPPED"}),
    "HELD": frozenset({"IDLE", "DRAINING", "STOPPED"}),
    "CREATING": frozenset({"IDLE", "PUBLISHING", "STOPPED"}),
    "PUBLISHING": frozenset({"DRAINING", "STOPPED"}),
    "DRAINING": frozenset({"ENDING", "IDLE", "STOPPED"}),
    "ENDING": frozenset({"WRITING", "STOPPED"}),
    "WRITING": frozenset({"IDLE", "SEALING", "STOPPED"}),
    "SEALING": frozenset({"IDLE", "STOPPED"}),
    "STOPPED": frozenset(),
}

RETRY_FRACTION: Final = 8
"""A roll that could not create its file is retried after another 1/RETRY_FRACTION of a segment is appended."""


class Rolled(Protocol):
    """The range log as the roller uses it."""

    config: LogConfig

    @property
    def directory(self) -> str: ...

    @property
    def active(self) -> Segment: ...

    def create_child(self) -> Segment:
        """Create the next segment's file. Raises OSError."""
        ...

    def end_offsets(self) -> dict[int, int]: ...

    def switch_to(self, child: Segment) -> bytes:
        """Write the queued batches, make `child` the active segment and return the encoded producer snapshot."""
        ...

    def retry_roll_later(self) -> None: ...

    def segment_sealed(self, segment: Segment) -> None: ...

    def roll_ended(self) -> None:
        """Called when a roll has ended, successfully or not."""
        ...

    def fail(self, error: OSError) -> None: ...


class Roller:
    """Runs one roll at a time."""

    def __init__(self, disk: Disk, scheduler: Scheduler, log: Rolled, publish: Publish) -> None:
        self._disk = disk
        self._scheduler = scheduler
        self._log = log
        self._publish = publish
        self._state: State = "IDLE"
        self._parent: Segment | None = None
        self._child: Segment | None = None
        self._awaited = 0
        self._failed: OSError | None = None
        self._producers = b""
        self._steps: Iterator[None] = iter(())

    @property
    def state(self) -> State:
        return self._state

    def _change_state(self, state: State) -> None:
        if state not in TRANSITIONS[self._state]:
            raise ValueError(f"a roll that is {self._state} cannot become {state}")
        self._state = state

    def stop(self) -> None:
        """Stop because the range is closed or has failed, and leave the files as they are for recovery."""
        self._change_state("STOPPED")
        if self._child is not None and self._child is not self._log.active:
            self._child.close()

    # Splits and merges.

    def hold(self) -> bool:
        """Block new rolls. Returns False if one is in progress; call again when it has ended."""
        if self._state == "IDLE":
            self._change_state("HELD")
        return self._state == "HELD"

    def release(self) -> None:
        if self._state == "HELD":
            self._change_state("IDLE")

    def adopt(self, parent: Segment, producers: bytes) -> None:
        """Seal a segment that the log has already stopped appending to. `producers` is the snapshot for its footer."""
        self._change_state("DRAINING")
        self._parent, self._producers = parent, producers
        self.proceed()

    # Creating the child.

    def start(self) -> None:
        """Start a roll unless one is in progress or rolls are held."""
        if self._state != "IDLE":
            return
        try:
            child = self._log.create_child()
        except OSError:
            # Probably a full disk. Keep appending to the parent and retry later.
            self._log.retry_roll_later()
            return
        self._change_state("CREATING")
        self._parent, self._child = self._log.active, child
        self._awaited, self._failed = 2, None
        self._disk.start_flush(child.file(), self._created)
        self._disk.start_flush_dir(self._log.directory, self._created)

    def _created(self, error: OSError | None) -> None:
        if self._state != "CREATING":
            return
        assert self._child is not None
        assert self._parent is not None
        self._awaited -= 1
        self._failed = self._failed or error
        if self._awaited:
            return
        if self._failed is not None:
            # Discard the file, to which no layout refers. The next roll creates another.
            child, self._child, self._parent = self._child, None, None
            child.close()
            with contextlib.suppress(OSError):
                self._disk.remove(child.path)
            self._change_state("IDLE")
            self._log.retry_roll_later()
            self._log.roll_ended()
            return
        self._change_state("PUBLISHING")
        event = RollEvent(self._parent.segment_id, self._child.segment_id, self._log.end_offsets())
        self._publish(event, self._published)

    def _published(self, error: OSError | None) -> None:
        if self._state != "PUBLISHING":
            return
        if error is not None:
            # It is now unknown whether the layout includes the child. Only a restart can find out.
            self._log.fail(error)
            return
        assert self._child is not None
        self._change_state("DRAINING")
        self._producers = self._log.switch_to(self._child)
        self.proceed()

    # Sealing the parent.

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
        self._parent = self._child = None
        self._producers = b""
        self._steps = iter(())
        self._change_state("IDLE")
        if sealed is not None:
            self._log.segment_sealed(sealed)
        self._log.roll_ended()
