"""Writes the files that let other programs, such as Spark's `segments` option, read segments without a broker.

- Each sealed segment whose transactions have ended gets a `.settled` file (`storage.segment.sidecar`).
- Each directory gets a `log-starts` file (`storage.segment.log_starts`), which tells what has been deleted.

The broker does not depend on them. If a power cut loses one, the next start writes it again.
"""

from __future__ import annotations

import logging
from collections.abc import Awaitable, Callable, Iterable
from contextlib import closing, suppress
from functools import partial
from typing import Final

from raftish.tasks import TaskScope, completion, next_iteration, sleep
from storage.cleanup.log import CleanupLog
from storage.io.clock import Scheduler
from storage.io.disk import Disk, load_ends
from storage.io.small_files import create_anew
from storage.segment.format import TEMPORARY_SUFFIX, CorruptLog, sidecar_path
from storage.segment.log_starts import encode_log_starts, log_starts_path, read_log_starts
from storage.segment.segment_file import Segment
from storage.segment.sidecar import Owner, encode_sidecar

logger = logging.getLogger("sealog")

SETTLED_DELAY_MS: Final = 1_000
LOG_STARTS_DELAY_MS: Final = 10
RETRY_MS: Final = 60_000


class _Updates:
    """Calls `update` for one log at a time, `delay_ms` after it was added. Runs no timer while no log waits."""

    def __init__(
        self, scheduler: Scheduler, delay_ms: int, update: Callable[[CleanupLog], Awaitable[None]]
    ) -> None:
        self._scheduler = scheduler
        self._delay_ms = delay_ms
        self._update = update
        self._waiting: dict[str, CleanupLog] = {}
        self.is_running = False
        self.tasks = TaskScope()

    def add(self, log: CleanupLog) -> None:
        # A replica that was replaced must not displace its successor.
        if log.is_open:
            self._waiting[log.directory] = log
            if not self.is_running:
                self.is_running = True
                self.tasks.spawn(self._run())

    async def _run(self) -> None:
        while self._waiting:
            await sleep(self._scheduler, self._delay_ms)
            for directory in list(self._waiting):
                log = self._waiting.pop(directory)
                try:
                    if log.is_open:
                        await self._update(log)
                except OSError as error:
                    logger.warning("Cannot write the sidecar files in %s, will retry: %s", directory, error)
                    self.add(log)
                    await sleep(self._scheduler, RETRY_MS)
                await next_iteration(self._scheduler)
        self.is_running = False


class SidecarFiles:
    """Keeps both kinds of file up to date, in the background."""

    def __init__(self, disk: Disk, scheduler: Scheduler) -> None:
        self._disk = disk
        self._scheduler = scheduler
        self._settled = _Updates(scheduler, SETTLED_DELAY_MS, self._write_missing)
        self._log_starts = _Updates(scheduler, LOG_STARTS_DELAY_MS, self._write_log_starts)

    def close(self) -> None:
        self._settled.tasks.close()
        self._log_starts.tasks.close()

    def check(self, log: CleanupLog) -> None:
        """Call this when the log is opened, a segment is sealed or rewritten, or a log start offset has moved."""
        self._settled.add(log)
        if log.log_starts():
            self._log_starts.add(log)

    async def _write_missing(self, log: CleanupLog) -> None:
        present = {f"{log.directory}/{name}" for name in self._disk.list(log.directory)}
        for segment in log.replica.segments:
            if segment.state == "SEALED" and sidecar_path(segment.path) not in present:
                if log.is_settled(segment):
                    await self._write_settled(log, segment)
                else:
                    self._settled.add(log)

    async def _write_settled(self, log: CleanupLog, segment: Segment) -> None:
        owner = Owner(log.topic, log.topic_id, segment.segment_id, segment.header.generation)
        pieces = encode_sidecar(segment.salt, owner, log.outcomes(segment))
        await self._replace(
            sidecar_path(segment.path), pieces, lambda: log.is_open and segment in log.replica.segments
        )

    async def _write_log_starts(self, log: CleanupLog) -> None:
        path = log_starts_path(log.directory)
        await completion(partial(load_ends, self._disk, path))
        written = self._read_log_starts(log)
        # Never lower a stored log start offset: a replica that has just started may still have stale ones.
        newer = {
            number: offset for number, offset in log.log_starts().items() if offset > written.get(number, 0)
        }
        if newer:
            await self._replace(
                path, [(0, encode_log_starts(log.topic_id, written | newer))], lambda: log.is_open
            )

    def _read_log_starts(self, log: CleanupLog) -> dict[int, int]:
        try:
            found = read_log_starts(self._disk, log.directory)
        except (CorruptLog, OSError) as error:
            logger.warning("Replacing the unreadable log-starts file in %s: %s", log.directory, error)
            return {}
        return found.offsets if found is not None and found.topic_id == log.topic_id else {}

    async def _replace(
        self, path: str, pieces: Iterable[tuple[int, bytes]], is_wanted: Callable[[], bool]
    ) -> None:
        """Write (position, data) pieces, one per event-loop iteration, and name the file once it is flushed.

        Nothing is left behind if `is_wanted` returns False before that. Raises OSError.
        """
        if not is_wanted():
            return
        disk, temporary = self._disk, path + TEMPORARY_SUFFIX
        try:
            with closing(create_anew(disk, temporary)) as file:
                for position, data in pieces:
                    file.pwritev((data,), position)
                    await next_iteration(self._scheduler)
                await completion(partial(disk.start_flush, file))
            if is_wanted():
                disk.rename(temporary, path)
                await completion(partial(disk.start_flush_dir, path.rpartition("/")[0]))
            else:
                disk.remove(temporary)
        except OSError:
            with suppress(OSError):
                disk.remove(temporary)
            if is_wanted():
                raise
