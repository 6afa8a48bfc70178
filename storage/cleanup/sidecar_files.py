"""Writes a `.settled` sidecar (`storage.segment.sidecar`) for each sealed segment whose transactions have ended.

The broker does not read sidecars. They let other programs, such as Spark's `segments` option, read segment files.
"""

from __future__ import annotations

import logging
from collections import deque
from itertools import islice
from typing import Final

from storage.cleanup.log import CleanupLog
from storage.io.clock import Scheduler, Timer
from storage.io.disk import Disk
from storage.segment.format import sidecar_path
from storage.segment.segment_file import Segment
from storage.segment.sidecar import Owner, SidecarWriter, write_steps

logger = logging.getLogger("sealog")

INTERVAL_MS: Final = 1_000
RETRY_MS: Final = 60_000
SEGMENTS_PER_STEP: Final = 64
LOGS_PER_STEP: Final = 16


class SidecarFiles:
    """Writes one sidecar at a time, in the background. Runs no timer while every sealed segment has one."""

    def __init__(self, disk: Disk, scheduler: Scheduler) -> None:
        self._disk = disk
        self._scheduler = scheduler
        self._next_round: dict[str, CleanupLog] = {}
        """By directory, the logs that may lack a sidecar."""
        self._this_round: deque[CleanupLog] = deque()
        self._ready: deque[tuple[CleanupLog, Segment]] = deque()
        self._writer: SidecarWriter | None = None
        self._timer: Timer | None = None
        self._is_closed = False

    def close(self) -> None:
        self._is_closed = True
        if self._timer is not None:
            self._timer.cancel()
        if self._writer is not None:
            self._writer.stop()

    def check(self, log: CleanupLog) -> None:
        """Write the log's missing sidecars. Call this when the log is opened, or a segment is sealed or rewritten."""
        self._next_round[log.directory] = log
        self._step_in(INTERVAL_MS)

    def _step_in(self, delay_ms: int) -> None:
        if self._timer is None and self._writer is None and not self._is_closed:
            self._timer = self._scheduler.call_later(delay_ms, self._step)

    def _schedule(self) -> None:
        if self._ready or self._this_round:
            self._step_in(0)
        elif self._next_round:
            self._step_in(INTERVAL_MS)

    def _step(self) -> None:
        self._timer = None
        if not self._ready:
            if not self._this_round:
                self._this_round.extend(self._next_round.values())
                self._next_round.clear()
            for _ in range(min(LOGS_PER_STEP, len(self._this_round))):
                self._find_missing(self._this_round.popleft())
        while self._ready and self._writer is None:
            self._write(*self._ready.popleft())
        self._schedule()

    def _find_missing(self, log: CleanupLog) -> None:
        if not log.is_open:
            return
        present = {f"{log.directory}/{name}" for name in self._disk.list(log.directory)}
        missing = [
            segment
            for segment in log.replica.segments
            if segment.state == "SEALED" and sidecar_path(segment.path) not in present
        ]
        ready = [segment for segment in islice(missing, SEGMENTS_PER_STEP) if log.is_settled(segment)]
        self._ready.extend((log, segment) for segment in ready)
        if len(ready) == SEGMENTS_PER_STEP:
            self._this_round.append(log)
        elif len(ready) < len(missing):
            self._next_round.setdefault(log.directory, log)

    def _write(self, log: CleanupLog, segment: Segment) -> None:
        def wanted() -> bool:
            return log.is_open and segment in log.replica.segments

        def done(error: OSError | None) -> None:
            self._writer = None
            if error is not None and wanted():
                logger.warning("Cannot write the sidecar of %s, will retry: %s", segment.path, error)
                self._next_round.setdefault(log.directory, log)
                self._step_in(RETRY_MS)
            self._schedule()

        if wanted() and not self._disk.exists(sidecar_path(segment.path)):
            owner = Owner(log.topic, log.topic_id, segment.segment_id, segment.header.generation)
            steps = write_steps(self._disk, segment.path, segment.salt, owner, log.outcomes(segment))
            self._writer = SidecarWriter(self._disk, self._scheduler, segment.path, steps, wanted, done)
