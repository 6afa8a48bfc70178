"""Schedules the cleanup jobs of one node: one job at a time, with the logs taking turns."""

from __future__ import annotations

import logging
from collections.abc import Callable, Iterable
from functools import partial
from typing import Final, Generic, TypeVar

from storage.cleanup.compaction_job import BadBatch, Job, Outcome, Worker
from storage.cleanup.log import CleanupLog
from storage.cleanup.planner import JobLimits, plan_job
from storage.cleanup.retention import roll_old_segments
from storage.io.clock import Periodic, Scheduler

logger = logging.getLogger("sealog")

SEAL_DELAY_MS: Final = 1_000
"""How long after rolling a segment the cleaner looks for work again, instead of waiting a whole interval."""


Log = TypeVar("Log", bound=CleanupLog)


class Cleaner(Generic[Log]):
    """Looks for work every `interval_ms`, and again as soon as a job ends.

    Args:
        logs: Returns the logs that may have work.
        on_rewritten: Called with a log whose files a job may have replaced.
    """

    def __init__(
        self,
        scheduler: Scheduler,
        worker: Worker,
        logs: Callable[[], Iterable[Log]],
        on_rewritten: Callable[[Log], None],
        *,
        interval_ms: int,
        limits: JobLimits,
    ) -> None:
        self._scheduler = scheduler
        self._worker = worker
        self._logs = logs
        self._on_rewritten = on_rewritten
        self._limits = limits
        self._is_running = self._is_closed = False
        # The following are keyed by the log's directory.
        self._last_turns: dict[str, int] = {}
        self._turn = 0
        self._resting: set[str] = set()
        """Logs that get no turn until the next interval, because another job would end the same way."""
        self._bad_batches: dict[str, tuple[str, dict[int, BadBatch]]] = {}
        self._failures: dict[str, str] = {}
        self._sweeps = Periodic(scheduler, interval_ms, self._sweep)

    def close(self) -> None:
        self._is_closed = True
        self._sweeps.close()

    @property
    def problems(self) -> list[str]:
        """Describe each uncleanable partition and each log whose last job failed, for the operator."""
        uncleanable = [
            _describe(topic, batch) for topic, found in self._bad_batches.values() for batch in found.values()
        ]
        return uncleanable + list(self._failures.values())

    def _sweep(self) -> None:
        self._resting.clear()
        logs = {log.directory: log for log in self._logs()}
        for known in (self._last_turns, self._bad_batches, self._failures):
            for directory in known.keys() - logs.keys():
                del known[directory]
        now_ms = self._scheduler.now_ms()
        rolled = [roll_old_segments(log, now_ms) for log in logs.values()]
        if any(rolled):
            self._scheduler.call_later(SEAL_DELAY_MS, self.run)
        self.run()

    def run(self) -> None:
        """Start the next job, unless one is running. The log that has waited longest goes first."""
        if self._is_running or self._is_closed:
            return
        now_ms = self._scheduler.now_ms()
        for log in sorted(self._logs(), key=lambda log: self._last_turns.get(log.directory, 0)):
            if log.directory in self._resting or not log.may_rewrite:
                continue
            plan = plan_job(log, now_ms, limits=self._limits, bad_offsets=self._bad_offsets(log))
            if plan is None:
                self._failures.pop(log.directory, None)
                continue
            logger.info("%s: %s job started: %s", log.directory, plan.job.task, plan.reason)
            self._is_running = True
            self._turn += 1
            self._last_turns[log.directory] = self._turn
            log.compaction.begin()
            self._worker.run(plan.job, partial(self._worked, log, plan.job))
            return

    def _bad_offsets(self, log: Log) -> dict[int, int]:
        """Return the offsets of the log's bad batches, and forget those that have been deleted since."""
        _, found = self._bad_batches.get(log.directory, ("", {}))
        for number, batch in list(found.items()):
            if batch.last_offset < log.partition(number).log_start_offset:
                del found[number]
        return {number: batch.base_offset for number, batch in found.items()}

    def _worked(self, log: Log, job: Job, result: Outcome | str) -> None:
        if self._is_closed:
            return
        if isinstance(result, str) or not log.is_open:
            if log.compaction.is_working:
                log.compaction.give_up()
            self._end(log, result if isinstance(result, str) else None, rest=True)
            return
        for batch in result.bad_batches:
            logger.error("%s", _describe(log.topic, batch))
            self._bad_batches.setdefault(log.directory, (log.topic, {}))[1][batch.partition] = batch
        if log.compaction.is_working:
            joined = [(one.segment_id, one.generation) for one in job.segments[:-1]] if result.joined else []
            log.compaction.adopt(result.segments, partial(self._published, log, result), joined=joined)
        else:
            self._end(log, f"{log.directory} was closed during the job", rest=True)

    def _published(self, log: Log, outcome: Outcome, error: Exception | None) -> None:
        self._on_rewritten(log)
        if error is not None:
            self._end(log, str(error), rest=True)
            return
        for one in outcome.segments:
            if one.is_new:
                logger.info(
                    "%s: segment %d rewritten from %d to %d bytes",
                    log.directory,
                    one.segment_id,
                    one.size_before,
                    one.size_bytes,
                )
        self._end(log, None, rest=False)

    def _end(self, log: Log, failure: str | None, *, rest: bool) -> None:
        if failure is None or not log.is_open:
            self._failures.pop(log.directory, None)
        else:
            message = f"Cleanup of topic {log.topic} in {log.directory} failed and will be retried: {failure}"
            if self._failures.get(log.directory) != message:
                logger.error("%s", message)
            self._failures[log.directory] = message
        if rest:
            self._resting.add(log.directory)
        self._is_running = False
        self._scheduler.call_soon(self.run)


def _describe(topic: str, batch: BadBatch) -> str:
    return (
        f"Partition {topic}-{batch.partition} cannot be compacted past the batch at offset {batch.base_offset}: "
        f"{batch.reason}. To resume, delete the records before offset {batch.last_offset + 1} with DeleteRecords, "
        "which needs cleanup.policy=compact,delete."
    )
