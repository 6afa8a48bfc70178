"""Keeps the `log-starts` file (`storage.segment.log_starts`) in each log's directory up to date.

The broker does not depend on the file. It tells programs that read segment files which records have been deleted.
"""

from __future__ import annotations

import contextlib
import logging
from functools import partial
from typing import Final

from storage.cleanup.log import CleanupLog
from storage.io.clock import Scheduler, Timer
from storage.io.disk import Disk, File, load_ends
from storage.io.small_files import write_anew
from storage.segment.format import TEMPORARY_SUFFIX, CorruptLog
from storage.segment.log_starts import encode_log_starts, log_starts_path, read_log_starts

logger = logging.getLogger("sealog")

DELAY_MS: Final = 10
RETRY_MS: Final = 60_000
LOGS_PER_STEP: Final = 16


class LogStartFiles:
    """Writes one file at a time, in the background. Runs no timer while every file is current."""

    def __init__(self, disk: Disk, scheduler: Scheduler) -> None:
        self._disk = disk
        self._scheduler = scheduler
        self._waiting: dict[str, CleanupLog] = {}
        self._file: File | None = None
        self._timer: Timer | None = None
        self._is_loading = self._is_closed = False

    def close(self) -> None:
        self._is_closed = True
        if self._timer is not None:
            self._timer.cancel()
        if self._file is not None:
            self._file.close()

    def check(self, log: CleanupLog) -> None:
        """Update the log's file if it is behind. Call this when the log is opened or a log start offset has moved."""
        self._waiting[log.directory] = log
        self._step_in(DELAY_MS)

    def _step_in(self, delay_ms: int) -> None:
        is_busy = self._timer is not None or self._is_loading or self._file is not None
        if self._waiting and not is_busy and not self._is_closed:
            self._timer = self._scheduler.call_later(delay_ms, self._step)

    def _step(self) -> None:
        self._timer = None
        for _ in range(min(LOGS_PER_STEP, len(self._waiting))):
            log = self._waiting.pop(next(iter(self._waiting)))
            if log.is_open and log.log_starts():
                self._is_loading = True
                load_ends(self._disk, log_starts_path(log.directory), partial(self._update, log))
                return
        self._step_in(0)

    def _update(self, log: CleanupLog) -> None:
        self._is_loading = False
        starts = log.log_starts() if log.is_open and not self._is_closed else {}
        written = self._read(log) if starts else {}
        # Never lower a stored log start offset: a replica that has just started may still have stale ones.
        newer = {number: offset for number, offset in starts.items() if offset > written.get(number, 0)}
        if newer:
            self._write(log, written | newer)
        self._step_in(0)

    def _read(self, log: CleanupLog) -> dict[int, int]:
        try:
            found = read_log_starts(self._disk, log.directory)
        except (CorruptLog, OSError) as error:
            logger.warning("Replacing the unreadable log-starts file in %s: %s", log.directory, error)
            return {}
        return found.offsets if found is not None and found.topic_id == log.topic_id else {}

    def _write(self, log: CleanupLog, starts: dict[int, int]) -> None:
        path = log_starts_path(log.directory) + TEMPORARY_SUFFIX
        try:
            self._file = write_anew(self._disk, path, encode_log_starts(log.topic_id, starts))
            self._disk.start_flush(self._file, lambda error: self._flushed(log, error))
        except OSError as error:
            self._flushed(log, error)

    def _flushed(self, log: CleanupLog, error: OSError | None) -> None:
        if self._is_closed:
            return
        if self._file is not None:
            self._file.close()
            self._file = None
        path = log_starts_path(log.directory)
        if not log.is_open:
            # The directory may be gone already.
            with contextlib.suppress(OSError):
                self._disk.remove(path + TEMPORARY_SUFFIX)
        elif error is None:
            try:
                self._disk.rename(path + TEMPORARY_SUFFIX, path)
                # If the new name is lost in a power cut, the next start writes the file again.
                self._disk.start_flush_dir(log.directory, lambda _: None)
            except OSError as failure:
                error = failure
        if error is not None and log.is_open:
            logger.warning("Cannot write %s, will retry: %s", path, error)
            self._waiting.setdefault(log.directory, log)
            self._step_in(RETRY_MS)
        self._step_in(0)
