"""Deletes a replica's oldest sealed segments once they lie entirely below the log starts.

    IDLE -> REMOVING -> FLUSHING -> IDLE        one file at a time; each removal is durable before the next
    IDLE -> HELD -> IDLE                        nothing is dropped while compaction works on the files

Invariants:

- Only committed data is dropped, because only committed segments are sealed.
- The newest sealed segment is kept, because startup reads the end offsets and producer state from it. After a split
  or merge, each parent's last segment is kept until the range has sealed one of its own.
- A power cut leaves a chain without gaps, although dropped segments may reappear at its start.
"""

from __future__ import annotations

import logging
from collections import deque
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from typing import Final, Literal

from storage.io.clock import Scheduler, Timer
from storage.io.disk import Disk
from storage.io.flusher import Outcome, notify_all_callbacks
from storage.log.replicated.replica import RangeReplica
from storage.segment.files import files_of
from storage.segment.segment_file import Segment

logger = logging.getLogger("sealog")

FIRST_RETRY_MS: Final = 1_000
LAST_RETRY_MS: Final = 300_000

State = Literal["IDLE", "REMOVING", "FLUSHING", "HELD", "CLOSED"]
TRANSITIONS: Final = {
    "IDLE": {"REMOVING", "HELD", "CLOSED"},
    "REMOVING": {"FLUSHING", "IDLE", "CLOSED"},
    "FLUSHING": {"REMOVING", "IDLE", "CLOSED"},
    "HELD": {"IDLE", "CLOSED"},
    "CLOSED": set[str](),
}


def droppable(replica: RangeReplica) -> list[Segment]:
    """Return the prefix of the replica's segments that can be deleted, oldest first."""
    sealed: list[Segment] = []
    for segment in replica.segments:
        if segment.state != "SEALED":
            break
        sealed.append(segment)
    found: list[Segment] = []
    has_own = any(one.state == "SEALED" for one in replica.chain.own_segments)
    for segment in sealed[:-1]:
        is_needed = not has_own and segment.segment_id in replica.chain.ancestry.lasts
        if is_needed or not is_hidden(replica, segment):
            break
        found.append(segment)
    return found


def is_hidden(replica: RangeReplica, segment: Segment) -> bool:
    """Return whether all of the segment's records are below the log starts."""
    return all(
        not index.runs or index.end_offset <= replica.partition(partition).log_start_offset
        for partition, index in segment.indexes.items()
    )


class SegmentDeleter:
    """Deletes one replica's old segments. A failed removal is retried with backoff, and later ones wait for it."""

    def __init__(self, disk: Disk, scheduler: Scheduler, replica: RangeReplica) -> None:
        self._disk = disk
        self._scheduler = scheduler
        self._replica = replica
        self._state: State = "IDLE"
        self._pins = 0
        self._paths: deque[str] = deque()
        self._waiting: list[Outcome] = []
        self._retry: Timer | None = None
        self._retry_ms = FIRST_RETRY_MS

    def _move(self, state: State) -> None:
        if state not in TRANSITIONS[self._state]:
            raise ValueError(f"a removal that is {self._state} cannot become {state}")
        self._state = state

    def drop(self) -> Sequence[int]:
        """Remove the droppable segments from the log, start deleting their files and return their ids. Does not
        block.
        """
        replica = self._replica
        if self._state in ("CLOSED", "HELD") or self._pins or replica.state != "OPEN":
            return ()
        dropped = droppable(replica)
        for segment in dropped:
            replica.chain.drop_segment(segment)
            segment.close()
            self._paths.extend(files_of(self._disk, segment.path))
        if self.is_idle and self._retry is None:
            self._next()
        return [segment.segment_id for segment in dropped]

    def retry_removal(self, path: str, error: OSError) -> None:
        """Take over a file that is no longer part of the log and could not be removed. Its name is never reused."""
        self._paths.append(path)
        self._retry_later(path, error)

    @property
    def is_idle(self) -> bool:
        return self._state == "IDLE"

    def when_idle(self, callback: Outcome) -> None:
        """Call back asynchronously when no removal is in progress and there is no hold. Not called after `close`."""
        if self.is_idle:
            self._scheduler.call_soon(callback, None)
        else:
            self._waiting.append(callback)

    @property
    def is_pinned(self) -> bool:
        return self._pins > 0

    @contextmanager
    def pinned(self) -> Iterator[None]:
        """Keep all segments while a backup copies them. Unlike `hold`, this blocks no request."""
        self._pins += 1
        yield
        self._pins -= 1
        self.drop()

    def hold(self) -> None:
        """Block drops until `release`. The state must be IDLE."""
        self._move("HELD")

    def release(self) -> None:
        if self._state == "HELD":
            self._move("IDLE")
            self._notify_idle()

    def close(self) -> None:
        """Stop removing files. The remaining ones are removed after a restart or with the whole directory."""
        if self._state != "CLOSED":
            self._move("CLOSED")
        self._paths.clear()
        if self._retry is not None:
            self._retry.cancel()

    def _next(self) -> None:
        if not self._paths:
            if self._state != "IDLE":
                self._move("IDLE")
            self._notify_idle()
            return
        self._move("REMOVING")
        self._disk.start_remove(self._paths[0], self._removed)

    def _removed(self, error: OSError | None) -> None:
        if self._state != "REMOVING":
            return
        if error is not None and not isinstance(error, FileNotFoundError):
            self._give_up(error)
            return
        self._move("FLUSHING")
        self._disk.start_flush_dir(self._replica.directory, self._flushed)

    def _flushed(self, error: OSError | None) -> None:
        if self._state != "FLUSHING":
            return
        if error is not None:
            self._give_up(error)
            return
        path = self._paths.popleft()
        if self._retry_ms > FIRST_RETRY_MS:
            self._retry_ms = FIRST_RETRY_MS
            logger.warning("removed %s after retrying", path)
        self._next()

    def _give_up(self, error: OSError) -> None:
        """Stop after a failed removal, because removing a later file would leave a gap."""
        self._retry_later(self._paths[0], error)
        self._move("IDLE")
        self._notify_idle()

    def _retry_later(self, path: str, error: OSError) -> None:
        if self._retry is None:
            logger.warning("cannot remove %s, retrying in %d s: %s", path, self._retry_ms // 1000, error)
            self._retry = self._scheduler.call_later(self._retry_ms, self._resume)
            self._retry_ms = min(2 * self._retry_ms, LAST_RETRY_MS)

    def _resume(self) -> None:
        self._retry = None
        if self._state == "HELD":
            self._retry = self._scheduler.call_later(FIRST_RETRY_MS, self._resume)
        elif self.is_idle and self._replica.state == "OPEN":
            self._next()

    def _notify_idle(self) -> None:
        waiting, self._waiting = self._waiting, []
        notify_all_callbacks(self._scheduler, waiting, None)
