"""The background cleanup of a node: retention, compaction and the sidecar files.

A range's leader applies the retention policy. It rolls segments through the Raft log and asks the controller to record
new log start offsets, so all replicas agree on both. Each replica then deletes, trims and compacts its own files at its
own pace. Replicas need not agree on that, because none removes a record that readers must see.
"""

from __future__ import annotations

import logging
from collections import defaultdict
from dataclasses import dataclass, field
from functools import partial
from typing import Final

from broker.replicas.hosted import HostedReplica, Stage
from broker.replicas.manager import ReplicaManager
from broker.replicas.retention.cleanup_log import ReplicaLog
from broker.replicas.retention.log_starts import LogStarts
from broker.replicas.retention.replica_compaction import ReplicaCompaction
from broker.replicas.retention.sidecar_files import SidecarFiles
from broker.replicas.topics import RangeTopics
from raftish.tasks import TaskScope
from storage.cleanup.compaction_job import BadBatch, Job, Worker
from storage.cleanup.planner import JobLimits, has_candidates, plan_job
from storage.cleanup.retention import has_old_segment, new_log_starts, roll_expired_segment, roll_old_segment
from storage.io.clock import Periodic, Scheduler
from storage.io.disk import Disk
from storage.segment.format import CorruptLog
from wire.errors import KafkaError

logger = logging.getLogger("sealog")

CHECK_AGAIN_MS: Final = 1_000
HURRIED_INTERVAL_MS: Final = 5_000
RANGES_PER_ITERATION: Final = 200
"""A retention sweep, or a search for compaction work, lets the event loop run after this many ranges."""
SEAL_DELAY_MS: Final = 1_000
"""How long after rolling a segment the node looks for work again, instead of waiting a whole interval."""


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


class ReplicaCleanup:
    """Starts on construction and runs until `close`.

    Cleanup jobs rewrite segments. One runs at a time, and the logs take turns. The node looks for the next every
    `compaction_interval_ms`, and as soon as one ends.
    """

    def __init__(
        self,
        disk: Disk,
        scheduler: Scheduler,
        topics: RangeTopics,
        replica_manager: ReplicaManager,
        log_starts: LogStarts,
        worker: Worker,
    ) -> None:
        self._disk = disk
        self._scheduler = scheduler
        self._worker = worker
        self._topics = topics
        self._replica_manager = replica_manager
        self._log_starts = log_starts
        self._moving: set[int] = set()
        """Ranges whose new log start offsets are not recorded yet."""
        self._unchecked: set[int] = set()
        self._changed = replica_manager.changes.reader()
        self._cleanable: set[int] = set()
        """Ranges that may need a job before they next change. Each retention sweep reconsiders all others."""
        self._is_closed = False
        self._sidecar_files = SidecarFiles(disk, scheduler)
        config = topics.config
        self._hurry_after_ms = 0
        self._retention_sweeps = Periodic(
            scheduler, config.retention_check_interval_ms, self._apply_retention
        )
        self._limits = JobLimits(config.limits.compaction_keys, config.disk_reserve_bytes)
        self._histories: defaultdict[str, _History] = defaultdict(_History)
        """By the log's directory."""
        self._turn = 0
        self._tasks = TaskScope()
        self._job_sweeps = Periodic(scheduler, config.compaction_interval_ms, self._look_for_jobs)

    def close(self) -> None:
        self._is_closed = True
        self._retention_sweeps.close()
        self._job_sweeps.close()
        self._tasks.close()
        self._sidecar_files.close()

    def _log_of(self, hosted: HostedReplica) -> ReplicaLog | None:
        topic = self._topics.get(hosted.record.topic)
        if topic is None or topic.id.bytes != hosted.record.topic_id or hosted.deleter is None:
            return None
        log = ReplicaLog(hosted, topic, self._replica_manager, self._topics)
        return log if log.is_open else None

    def log_of_group(self, group: int) -> ReplicaLog | None:
        """Return this node's replica of a range, if it is open and serves its partitions."""
        hosted = self._replica_manager.hosted.get(group)
        return self._log_of(hosted) if hosted is not None else None

    # Sidecar files.

    def changed(self, group: int) -> None:
        """A replica was opened, has sealed a segment or has new log start offsets: update its sidecar files."""
        hosted = self._replica_manager.hosted.get(group)
        if self._is_closed or hosted is None or hosted.stage is not Stage.HERE or hosted.record.retired:
            return
        hosted.note_change()
        if hosted.record.holds_shards:
            return  # See `broker.coordinator.trimming`.
        log = self._log_of(hosted)
        if log is not None:
            self._sidecar_files.check(log)
        elif group not in self._unchecked:
            # The replica does not serve its partitions yet.
            self._unchecked.add(group)
            self._scheduler.call_later(CHECK_AGAIN_MS, self._check_again, group)

    def _check_again(self, group: int) -> None:
        self._unchecked.discard(group)
        self.changed(group)

    # Retention.

    def hurry_retention(self) -> None:
        """Sweep now, at most once per `HURRIED_INTERVAL_MS`, so that a lowered limit frees a full disk at once."""
        now_ms = self._scheduler.monotonic_ms()
        if now_ms >= self._hurry_after_ms:
            self._hurry_after_ms = now_ms + HURRIED_INTERVAL_MS
            self._apply_retention()

    def _apply_retention(self) -> None:
        self._sweep(list(self._replica_manager.hosted.values()))

    def _sweep(self, replicas: list[HostedReplica]) -> None:
        if self._is_closed:
            return
        if len(replicas) > RANGES_PER_ITERATION:
            self._scheduler.call_soon(self._sweep, replicas[RANGES_PER_ITERATION:])
        for hosted in replicas[:RANGES_PER_ITERATION]:
            log = self._log_of(hosted)
            if log is None:
                continue
            if self._may_need_job(log):
                self._cleanable.add(hosted.number)
            if not hosted.record.retired:
                # The newest sealed segment is always kept, and may have been superseded since the last sweep.
                log.deleter.drop()
            if not log.leads or hosted.number in self._moving:
                continue
            starts = new_log_starts(log, self._scheduler.now_ms())
            if starts:
                self._moving.add(hosted.number)
                self._log_starts.move_log_starts(log.owner, starts, partial(self._moved, log))
            else:
                self._moved(log, None)

    def _moved(self, log: ReplicaLog, error: KafkaError | None) -> None:
        self._moving.discard(log.hosted.number)
        if error is not None:
            logger.info("%s: retention will be retried: %s", log.directory, error)
        if log.is_open and not roll_old_segment(log, self._scheduler.now_ms()):
            roll_expired_segment(log)

    # Cleanup jobs.

    def _cleanable_logs(self) -> list[ReplicaLog]:
        """Return only the logs that may need a job. If many have changed, some wait for a later call."""
        changed = [group for group in self._changed() if group not in self._cleanable]
        self._examine_later(changed[RANGES_PER_ITERATION:])
        groups, self._cleanable = self._cleanable.union(changed[:RANGES_PER_ITERATION]), set()
        return self._examine(sorted(groups))

    def _examine(self, groups: list[int]) -> list[ReplicaLog]:
        logs = [log for log in map(self.log_of_group, groups) if log is not None and self._may_need_job(log)]
        self._cleanable.update(log.hosted.number for log in logs)
        return logs

    def _examine_later(self, groups: list[int]) -> None:
        """The failure of a node changes all its ranges at once."""
        if groups and not self._is_closed:
            self._scheduler.call_soon(self._examine, groups[:RANGES_PER_ITERATION])
            self._scheduler.call_soon(self._examine_later, groups[RANGES_PER_ITERATION:])

    def _may_need_job(self, log: ReplicaLog) -> bool:
        next_sweep_ms = self._scheduler.now_ms() + self._topics.config.retention_check_interval_ms
        return has_candidates(log) or has_old_segment(log, next_sweep_ms)

    @property
    def problems(self) -> list[str]:
        """Describe each uncleanable partition and each log whose last job failed, for the operator."""
        histories = self._histories.values()
        uncleanable = [_describe(one.topic, batch) for one in histories for batch in one.bad_batches.values()]
        return uncleanable + [one.failure for one in histories if one.failure is not None]

    def _look_for_jobs(self) -> None:
        logs = self._cleanable_logs()
        for directory in self._histories.keys() - {log.directory for log in logs}:
            del self._histories[directory]
        for history in self._histories.values():
            history.is_resting = False
        rolled = [roll_old_segment(log, self._scheduler.now_ms()) for log in logs]
        if any(rolled):
            self._scheduler.call_later(SEAL_DELAY_MS, self.start_next_job)
        self.start_next_job()

    def start_next_job(self) -> None:
        """Start the next job, unless one is running. The log that has waited longest goes first."""
        if self._replica_manager.cleaning is not None or self._is_closed:
            return
        now_ms = self._scheduler.now_ms()
        for log in sorted(self._cleanable_logs(), key=lambda log: self._histories[log.directory].last_turn):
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
        manager.cleaning_ended.notify_soon(self._scheduler)
        self.changed(log.hosted.number)
        self._scheduler.call_soon(self.start_next_job)


def _describe(topic: str, batch: BadBatch) -> str:
    return (
        f"Partition {topic}-{batch.partition} cannot be compacted past the batch at offset {batch.base_offset}: "
        f"{batch.reason}. To resume, delete the records before offset {batch.last_offset + 1} with DeleteRecords, "
        "which needs cleanup.policy=compact,delete."
    )
