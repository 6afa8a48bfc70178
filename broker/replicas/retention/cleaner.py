"""Schedules the cleanup jobs of one node: one job at a time, with the logs taking turns."""

from __future__ import annotations

import logging
from collections import defaultdict
from collections.abc import Callable
from dataclasses import dataclass, field
from typing import Final

from broker.config.broker_config import BrokerConfig
from broker.replicas.manager import ReplicaManager
from broker.replicas.retention.cleanup_log import ReplicaLog
from broker.replicas.retention.replica_compaction import ReplicaCompaction
from raftish.tasks import TaskScope
from storage.cleanup.compaction_job import BadBatch, Job, Worker
from storage.cleanup.planner import JobLimits, plan_job
from storage.cleanup.retention import roll_old_segment
from storage.io.clock import Periodic, Scheduler
from storage.io.disk import Disk
from storage.segment.format import CorruptLog

logger = logging.getLogger("sealog")

SEAL_DELAY_MS: Final = 1_000
"""How long after rolling a segment the cleaner looks for work again, instead of waiting a whole interval."""


@dataclass(slots=True)
class _History:
    """What earlier jobs on one log have left."""

    topic: str = ""
    last_turn: int = 0
    is_resting: bool = False
    """It gets no turn until the next interval, because another job would end the same way."""
    bad_batches: dict[int, BadBatch] = field(default_factory=dict)
    """By partition."""
    failure: str | None = None


class Cleaner:
    """Looks for work every `compaction_interval_ms`, and again as soon as a job ends.

    Args:
        logs: Returns the logs that may have work.
        on_rewritten: Called with the Raft group whose files a job may have replaced.
    """

    def __init__(
        self,
        disk: Disk,
        scheduler: Scheduler,
        config: BrokerConfig,
        replica_manager: ReplicaManager,
        worker: Worker,
        logs: Callable[[], list[ReplicaLog]],
        on_rewritten: Callable[[int], None],
    ) -> None:
        self._disk = disk
        self._scheduler = scheduler
        self._replica_manager = replica_manager
        self._worker = worker
        self._logs = logs
        self._on_rewritten = on_rewritten
        self._limits = JobLimits(config.limits.compaction_keys, config.disk_reserve_bytes)
        self._is_closed = False
        self._histories: defaultdict[str, _History] = defaultdict(_History)
        """By the log's directory."""
        self._turn = 0
        self._tasks = TaskScope()
        self._sweeps = Periodic(scheduler, config.compaction_interval_ms, self._sweep)

    def close(self) -> None:
        self._is_closed = True
        self._sweeps.close()
        self._tasks.close()

    @property
    def problems(self) -> list[str]:
        """Describe each uncleanable partition and each log whose last job failed, for the operator."""
        histories = self._histories.values()
        uncleanable = [_describe(one.topic, batch) for one in histories for batch in one.bad_batches.values()]
        return uncleanable + [one.failure for one in histories if one.failure is not None]

    def _sweep(self) -> None:
        logs = self._logs()
        for directory in self._histories.keys() - {log.directory for log in logs}:
            del self._histories[directory]
        for history in self._histories.values():
            history.is_resting = False
        rolled = [roll_old_segment(log, self._scheduler.now_ms()) for log in logs]
        if any(rolled):
            self._scheduler.call_later(SEAL_DELAY_MS, self.run)
        self.run()

    def run(self) -> None:
        """Start the next job, unless one is running. The log that has waited longest goes first."""
        if self._replica_manager.cleaning is not None or self._is_closed:
            return
        now_ms = self._scheduler.now_ms()
        for log in sorted(self._logs(), key=lambda log: self._histories[log.directory].last_turn):
            history = self._histories[log.directory]
            if history.is_resting or not log.may_rewrite:
                continue
            history.bad_batches = {
                number: batch
                for number, batch in history.bad_batches.items()
                if batch.last_offset >= log.partition(number).log_start_offset
            }
            plan = plan_job(log, now_ms, limits=self._limits, bad_batches=history.bad_batches)
            if plan is None:
                history.failure = None
                continue
            logger.info("%s: %s job started: %s", log.directory, plan.job.task, plan.reason)
            self._turn += 1
            history.topic, history.last_turn = log.topic, self._turn
            self._tasks.spawn(self._clean(log, plan.job, history))
            return

    async def _clean(self, log: ReplicaLog, job: Job, history: _History) -> None:
        manager = self._replica_manager
        manager.cleaning = log.hosted.number
        compaction = ReplicaCompaction(self._disk, self._scheduler, log.replica, log.deleter, manager.cache)
        try:
            outcome = await compaction.run(job, self._worker, lambda: log.is_open)
        except (OSError, CorruptLog) as error:
            message = f"Cleanup of topic {log.topic} in {log.directory} failed and will be retried: {error}"
            if log.is_open and history.failure != message:
                logger.error("%s", message)
            history.failure = message if log.is_open else None
            history.is_resting = True
        else:
            history.failure = None
            for batch in outcome.bad_batches:
                logger.error("%s", _describe(log.topic, batch))
                history.bad_batches[batch.partition] = batch
            for one in outcome.segments:
                if one.is_new:
                    logger.info(
                        "%s: segment %d rewritten from %d to %d bytes",
                        log.directory,
                        one.segment_id,
                        one.size_before,
                        one.size_bytes,
                    )
        manager.cleaning = None
        self._on_rewritten(log.hosted.number)
        self._scheduler.call_soon(self.run)


def _describe(topic: str, batch: BadBatch) -> str:
    return (
        f"Partition {topic}-{batch.partition} cannot be compacted past the batch at offset {batch.base_offset}: "
        f"{batch.reason}. To resume, delete the records before offset {batch.last_offset + 1} with DeleteRecords, "
        "which needs cleanup.policy=compact,delete."
    )
