"""Keeps record data from filling the disk, so that metadata writes and deletions always have room.

Segments reserve space before they are written, so the guard is consulted only when a segment file grows. See
docs/operations/disk-full-and-repair.md.
"""

from __future__ import annotations

import contextlib
import errno
import logging
from collections.abc import Callable
from typing import Final

from storage.io.clock import Scheduler, Timer
from storage.io.disk import Disk

logger = logging.getLogger("sealog")

CHECK_INTERVAL_MS: Final = 500
PROBE_NAME: Final = "disk-probe"
NO_SPACE: Final = frozenset({errno.ENOSPC, errno.EDQUOT})
LOW_FRACTION: Final = 0.1
LOW_MAX_BYTES: Final = 10 << 30
"""Ten percent of a large disk is plenty, so a disk is low only if it also has less room than this."""
UNKNOWN_ROOM: Final = 1 << 62


def effective_reserve(total_bytes: int, reserve_bytes: int) -> int:
    """Return the space that stays free on a file system of this size, given `disk_reserve_bytes`."""
    return min(reserve_bytes, total_bytes // 10)


def is_low(total_bytes: int, free_bytes: int, reserve_bytes: int) -> bool:
    """Return whether the free space is approaching the reserve, at which writes stop."""
    margin = min(total_bytes * LOW_FRACTION, LOW_MAX_BYTES)
    return 0 <= free_bytes < effective_reserve(total_bytes, reserve_bytes) + margin


def check_space(disk: Disk, size_bytes: int, reserve_bytes: int, *, use_half: bool = False) -> None:
    """Raise OSError(ENOSPC) if writing `size_bytes` would cut into the reserve, or with `use_half` into half of it."""
    total_bytes, free_bytes = disk.space()
    reserve_bytes = effective_reserve(total_bytes, reserve_bytes) // (2 if use_half else 1)
    # Some virtual file systems report no size at all.
    if total_bytes and free_bytes - size_bytes < reserve_bytes:
        raise OSError(errno.ENOSPC, f"less than {reserve_bytes:,} bytes would stay free (disk_reserve_bytes)")


def probe_space(disk: Disk, size_bytes: int) -> None:
    """Allocate space and give it back, or raise OSError. A quota can be exhausted while the file system has room."""
    with contextlib.closing(disk.open(PROBE_NAME, create=not disk.exists(PROBE_NAME))) as file:
        disk.remove(PROBE_NAME)
        try:
            file.allocate(0, size_bytes)
        finally:
            file.truncate(0)  # Closing alone would free the space only in the background.


class DiskGuard:
    """Decides whether a segment may grow, and tracks whether the disk counts as full.

    Args:
        reserve_bytes: The free space that producers must leave. At most a tenth of the file system is reserved.

    Attributes:
        is_full: A write was refused for lack of space, and there is still no room for it.
        while_full: Called every `CHECK_INTERVAL_MS` while `is_full`.
    """

    def __init__(self, disk: Disk, scheduler: Scheduler, reserve_bytes: int) -> None:
        self.is_full = False
        self.while_full: Callable[[], None] = lambda: None
        self._disk = disk
        self._scheduler = scheduler
        self._reserve_bytes = reserve_bytes
        self._wanted_bytes = 0
        """The largest allocation that was refused since the disk became full."""
        self._timer: Timer | None = None
        self._is_closed = False

    def close(self) -> None:
        self._is_closed = True
        if self._timer is not None:
            self._timer.cancel()

    def room(self) -> tuple[int, bool]:
        """Return the free bytes above the reserve, rounded down so that they seldom change, and `is_low`."""
        try:
            total_bytes, free_bytes = self._disk.space()
        except OSError:
            return 0, True
        if self.is_full or not total_bytes:
            return 0 if self.is_full else UNKNOWN_ROOM, self.is_full
        room = max(0, free_bytes - effective_reserve(total_bytes, self._reserve_bytes))
        shift = max(0, room.bit_length() - 4)
        return room >> shift << shift, is_low(total_bytes, free_bytes, self._reserve_bytes)

    def grow(
        self,
        size_bytes: int,
        allocate: Callable[[], None],
        *,
        replicating: bool = False,
        is_internal: bool = False,
    ) -> None:
        """Call `allocate`, which takes `size_bytes` of disk space, unless that would cut into the reserve.

        Args:
            replicating: The space is for records that a leader has accepted. They may use half of the reserve, so that
                followers keep up when all nodes fill at the same rate.
            is_internal: The space is for the broker's own records, which may use all of the reserve.

        Raises:
            OSError: ENOSPC if the guard refuses, or the error of `allocate`.
        """
        try:
            if not is_internal:
                check_space(self._disk, size_bytes, self._reserve_bytes, use_half=replicating)
            allocate()
        except OSError as error:
            self.note_error(error, size_bytes)
            raise

    def note_error(self, error: OSError, size_bytes: int = 1 << 20) -> None:
        """Count the disk as full if `error` says so."""
        if error.errno not in NO_SPACE:
            return
        self._wanted_bytes = max(self._wanted_bytes, size_bytes)
        if not self.is_full and not self._is_closed:
            self.is_full = True
            logger.error("The disk is full: %s. Writes are refused until there is space again.", error)
            self._timer = self._scheduler.call_later(0, self._check, False)

    def _check(self, may_resume: bool = True) -> None:
        if may_resume and self._has_room():
            self.is_full = False
            self._wanted_bytes = 0
            logger.warning("The disk has space again. Writes are accepted.")
            return
        self._timer = self._scheduler.call_later(CHECK_INTERVAL_MS, self._check)
        self.while_full()

    def _has_room(self) -> bool:
        try:
            check_space(self._disk, self._wanted_bytes, self._reserve_bytes)
            probe_space(self._disk, self._wanted_bytes)
        except OSError as error:
            logger.debug("The disk is still full: %s", error)
            return False
        return True
