"""The background work of tiered storage on one node: uploads, both kinds of retention, and deleting objects.

One coroutine visits the logs that the node leads and runs one job at a time. Every step is derived from the committed
record and the local log, so after a crash or a change of leader the work simply continues. Safety does not depend on
being the leader; see docs/internals/tiered-storage.md, "Committing a manifest".
"""

from __future__ import annotations

import contextlib
import logging
from collections.abc import Callable
from dataclasses import dataclass
from functools import partial
from typing import Final, TypeVar
from uuid import UUID

from broker.config.broker_config import BrokerConfig
from broker.metadata.topic import TopicView
from broker.peers.ranges import CommitManifest
from broker.tiering import planning, records
from broker.tiering.catalog import Catalog
from broker.tiering.eviction import Eviction
from broker.tiering.interfaces import Engine, JobFailed, Workers, run_job
from broker.tiering.records import RemoteRecord
from raftish.tasks import Future, TaskScope, TimedOut, next_iteration, sleep, timeout
from storage.cleanup.log import CleanupLog
from storage.io.clock import Scheduler
from storage.segment.format import CorruptLog
from storage.tiered import jobs
from storage.tiered.jobs import Bucket, Update
from storage.tiered.manifest import Entry
from storage.tiered.upload import Upload

logger = logging.getLogger("sealog")

T = TypeVar("T")

RESEND_MS: Final = 300
COMMIT_TIMEOUT_MS: Final = 3_000
MAX_BACKOFF_INTERVALS: Final = 16
"""After each failure in a row, a log waits twice as many `remote_storage.interval_ms`, up to this many."""
SWEEP_COST_FACTOR: Final = 50
"""A sweep lists all objects of a topic. Long histories are swept less often, so that it takes 2 % of the time."""
IDLE_COST_FACTOR: Final = 100
"""With very many tiered partitions the interval grows, so that looking for work takes at most 1 % of the time."""
_DELETED_TOPICS: Final = "deleted topics"


@dataclass(slots=True)
class _Progress:
    """What this node remembers about a log that it leads. Losing it only repeats work. Times are monotonic."""

    topic: str
    uploaded: Entry | None = None
    """A verified segment that no committed manifest lists yet."""
    published: str = ""
    swept: str = ""
    sweep_ms: int = 0
    retention_ms: int = 0
    recorded_total: int = -1
    """The sum of the log's high watermarks when they were last written to the manifest."""
    is_evicting: bool = False
    eviction_failure: str | None = None
    failure: str | None = None
    failures_in_a_row: int = 0
    retry_ms: int = 0


class Uploader:
    """Runs from its construction until `close`. The counters are totals since the process started."""

    def __init__(
        self,
        catalog: Catalog,
        engine: Engine,
        workers: Workers,
        scheduler: Scheduler,
        config: BrokerConfig,
        new_uuid: Callable[[], UUID],
    ) -> None:
        self._catalog = catalog
        self._engine = engine
        self._workers = workers
        self._scheduler = scheduler
        self._config = config
        self._new_uuid = new_uuid
        self._progress: dict[str, _Progress] = {}
        """By the log's directory."""
        self._deletions = _Progress(_DELETED_TOPICS)
        self._jobs = 0
        self.uploaded_segments = self.uploaded_bytes = self.errors = 0
        self._eviction = Eviction(engine, workers)
        self._tasks = TaskScope()
        self._tasks.spawn(self._visit_forever())

    def close(self) -> None:
        self._tasks.close()

    @property
    def failures(self) -> dict[str, str]:
        """The reason why the last job failed, by topic."""
        everything = (*self._progress.values(), self._deletions)
        return {one.topic: reason for one in everything if (reason := one.failure or one.eviction_failure)}

    async def _visit_forever(self) -> None:
        catalog, interval_ms = self._catalog, self._config.remote_storage.interval_ms
        delay_ms = interval_ms
        while True:
            # A node without tiered topics runs no timer.
            while not (catalog.enabled or catalog.records):
                self._progress.clear()
                self._deletions.failure = None
                await catalog.changed.wait()
            await sleep(self._scheduler, delay_ms)
            began_ms, jobs_before = self._scheduler.monotonic_ms(), self._jobs
            while await self._visit_all():
                await next_iteration(self._scheduler)
            idle_ms = self._scheduler.monotonic_ms() - began_ms if self._jobs == jobs_before else 0
            delay_ms = min(max(interval_ms, IDLE_COST_FACTOR * idle_ms), MAX_BACKOFF_INTERVALS * interval_ms)

    async def _visit_all(self) -> bool:
        """Give every log one turn. Returns whether any of them has more to do right away."""
        has_more = False
        led = set()
        for topic_id in dict.fromkeys([*self._catalog.enabled.values(), *self._catalog.records]):
            topic = self._engine.topic(topic_id)
            for log in list(self._engine.led_logs(topic)) if topic is not None else ():
                assert topic is not None
                led.add(log.directory)
                progress = self._progress.setdefault(log.directory, _Progress(topic.name))
                if self._is_due(progress.retry_ms) and log.is_open:
                    try:
                        has_more |= await self._visit(topic, log, progress)
                        progress.failure, progress.failures_in_a_row = None, 0
                    except JobFailed as failed:
                        self._back_off(progress, failed)
                        if failed.failure.damage is not None:
                            # The replica is rebuilt from its peers, and the next leader uploads its own copy.
                            log.replica.mark_damaged(CorruptLog(*failed.failure.damage))
            await next_iteration(self._scheduler)
        self._progress = {directory: one for directory, one in self._progress.items() if directory in led}
        if self._is_due(self._deletions.retry_ms):
            try:
                await self._purge_deleted_topics()
                self._deletions.failure, self._deletions.failures_in_a_row = None, 0
            except JobFailed as failed:
                self._back_off(self._deletions, failed)
        return has_more

    def _is_due(self, time_ms: int) -> bool:
        return self._scheduler.monotonic_ms() >= time_ms

    def _back_off(self, progress: _Progress, failed: JobFailed) -> None:
        logger.debug("tiered storage of %s will be retried: %s", progress.topic, failed)
        self.errors += 1
        intervals = min(2 ** min(progress.failures_in_a_row, 30), MAX_BACKOFF_INTERVALS)
        progress.failure = str(failed)
        progress.failures_in_a_row += 1
        progress.retry_ms = (
            self._scheduler.monotonic_ms() + intervals * self._config.remote_storage.interval_ms
        )

    async def _visit(self, topic: TopicView, log: CleanupLog, progress: _Progress) -> bool:
        record = self._catalog.records.get(topic.id)
        if record is None:
            # The record comes before any object, so that the objects of a deleted topic are always found.
            return topic.rules.tiered and await self._commit(CommitManifest(topic.name, topic.id.bytes, 0))
        # The leader of partition 0 does what concerns the whole topic.
        maintains = log.partition_numbers().start == 0
        if record.recovered_ends:
            return maintains and await self._resume(record)
        if topic.rules.tiered:
            self._apply_local_retention(topic, log, record, progress)
        # After a recovery, the first manifest fences the previous cluster, so it must not wait for an upload.
        if progress.uploaded is None and topic.rules.uploads and record.has_own_manifest:
            try:
                progress.uploaded = await self._upload(log, record)
            except JobFailed:
                # Retention must go on: it may be what frees space in the bucket, or removes a damaged file.
                with contextlib.suppress(JobFailed):
                    await self._record(topic, log, record, progress, maintains=maintains)
                raise
        return await self._record(topic, log, record, progress, maintains=maintains)

    async def _record(
        self, topic: TopicView, log: CleanupLog, record: RemoteRecord, progress: _Progress, *, maintains: bool
    ) -> bool:
        """Commit and publish what has changed, and delete the objects that are no longer needed."""
        if not log.is_open:
            return False
        has_more = False
        if topic.rules.tiered:
            has_more = await self._advance(topic, log, record, progress, maintains=maintains)
        elif maintains and record.is_enabled:
            await self._update(topic, log, reset=True)
        record = self._catalog.records.get(topic.id, record)
        if record.manifest not in ("", progress.published):
            await self._run(partial(jobs.publish, record.directory, record.manifest))
            progress.published = record.manifest
        if maintains and record.manifest not in ("", progress.swept) and self._may_delete(progress.sweep_ms):
            began_ms = self._scheduler.monotonic_ms()
            if await self._run(partial(jobs.sweep, record.directory, record.manifest)):
                progress.swept = record.manifest
            progress.sweep_ms = self._next_sweep_ms(began_ms)
        return has_more

    def _may_delete(self, due_ms: int) -> bool:
        return self._is_due(due_ms) and not self._catalog.backup.is_running

    async def _resume(self, record: RemoteRecord) -> bool:
        job = partial(jobs.resume, record.directory, record.manifest, record.version, record.recovered_ends)
        version, staged = await self._run(job)
        return await self._commit(CommitManifest(record.topic, record.topic_id, version, *staged))

    def _next_sweep_ms(self, began_ms: int) -> int:
        now_ms = self._scheduler.monotonic_ms()
        # The first second is free, so that a short interval is honoured even if a worker was slow to start.
        cost_ms = SWEEP_COST_FACTOR * (now_ms - began_ms - 1_000)
        return now_ms + max(self._config.retention_check_interval_ms, cost_ms)

    def _apply_local_retention(
        self, topic: TopicView, log: CleanupLog, record: RemoteRecord, progress: _Progress
    ) -> None:
        if progress.is_evicting or not topic.rules.uploads:
            return
        # A single broker's default store lies on the full disk itself.
        frees_disk = bool(self._config.remote_storage.url) and self._engine.is_disk_full(log)
        if frees_disk:
            planning.roll_to_free_disk(log, record)
        now_ms = self._scheduler.now_ms()
        starts = planning.new_local_starts(log, record, topic.rules, now_ms, evicts_all=frees_disk)

        async def evict() -> None:
            try:
                await self._eviction.evict(topic, log, record, starts)
                progress.eviction_failure = None
            except JobFailed as failed:
                progress.eviction_failure = str(failed)
            progress.is_evicting = False

        if starts and record.manifest:
            progress.is_evicting = True
            self._tasks.spawn(evict())
        else:
            progress.eviction_failure = None

    async def _advance(
        self, topic: TopicView, log: CleanupLog, record: RemoteRecord, progress: _Progress, *, maintains: bool
    ) -> bool:
        """Commit at most one manifest. Returns whether to go on at once."""
        checks_retention = self._is_due(progress.retention_ms)
        if checks_retention and topic.rules.uploads:
            planning.roll_idle_segment(log, topic.rules, self._scheduler.now_ms())
        total = sum(log.partition(number).high_watermark for number in log.partition_numbers())
        if (
            checks_retention
            and total == progress.recorded_total
            and not planning.may_expire(log, topic.rules)
        ):
            # An idle log costs no request, so that thousands of them do not delay the uploads of the others.
            checks_retention, progress.retention_ms = False, self._next_retention_ms()
        is_own = record.has_own_manifest
        is_outdated = not is_own or (maintains and record.digest != self._engine.describe(topic).digest)
        if not (progress.uploaded or checks_retention or is_outdated):
            return False
        has_more = progress.uploaded is not None or not is_own
        is_committed = await self._update(topic, log, segment=progress.uploaded, retain=checks_retention)
        if is_committed is not False:
            progress.uploaded = None
            if checks_retention:
                progress.retention_ms, progress.recorded_total = self._next_retention_ms(), total
        return has_more and is_committed is not None

    def _next_retention_ms(self) -> int:
        return self._scheduler.monotonic_ms() + self._config.retention_check_interval_ms

    async def _upload(self, log: CleanupLog, record: RemoteRecord) -> Entry | None:
        planned = planning.next_upload(log, record, self._scheduler.now_ms())
        if planned is None:
            return None
        segment, partitions = planned
        upload = Upload(segment.path, record.directory, record.version, self._nonce(), partitions)
        try:
            entry = await self._run(partial(jobs.upload, upload))
        except JobFailed:
            if log.is_open and segment in log.replica.segments:
                raise
            return None  # Cleanup or a move has replaced the file meanwhile.
        size_bytes = sum(extent.size_bytes for extent in entry.extents)
        self.uploaded_segments += 1
        self.uploaded_bytes += size_bytes
        logger.info("%s is uploaded as %s (%d bytes)", segment.path, entry.name, size_bytes)
        return entry

    async def _update(
        self,
        topic: TopicView,
        log: CleanupLog,
        *,
        segment: Entry | None = None,
        retain: bool = False,
        reset: bool = False,
    ) -> bool | None:
        """Write and commit the next manifest.

        Returns:
            Whether it is known to be committed, or None if there was nothing to change.
        """
        record = self._catalog.records.get(topic.id)
        if record is None or not log.is_open:
            return None
        rules, description = topic.rules, self._engine.describe(topic)
        update = Update(
            description=description,
            base=record.manifest,
            version=record.version + 1,
            nonce=self._nonce(),
            now_ms=self._scheduler.now_ms(),
            starts=tuple(record.starts),
            led=planning.local_partitions(log, record),
            retention=(rules.retention_ms, rules.retention_bytes) if retain and rules.deletes else (-1, -1),
            segment=segment,
            reset=reset,
            is_forced=reset or not record.digest,
        )
        try:
            staged = await self._run(partial(jobs.stage_update, update))
        except JobFailed as failed:
            if failed.failure.is_superseded:
                # Usually another leader has won, and this node's metadata is about to show that.
                await self._await_successor(topic.id, record)
            if self._catalog.records.get(topic.id, record).version == record.version:
                raise
            return False  # Another leader has committed, and may have deleted the manifest that this one builds on.
        if staged is None:
            return None
        return await self._commit(
            CommitManifest(topic.name, topic.id.bytes, update.version, *staged, description.digest, reset)
        )

    async def _await_successor(self, topic_id: UUID, record: RemoteRecord) -> None:
        """Wait until the catalog has a later version than `record`, or the time is up."""
        deadline_ms = self._scheduler.monotonic_ms() + COMMIT_TIMEOUT_MS
        records_by_id = self._catalog.records
        while not self._is_due(deadline_ms) and records_by_id.get(topic_id, record).version == record.version:
            with contextlib.suppress(TimedOut):
                await timeout(self._scheduler, RESEND_MS, self._catalog.changed.wait())

    async def _commit(self, request: CommitManifest) -> bool:
        """Send the request until its version is decided or the time is up. Returns whether its manifest is current."""
        deadline_ms = self._scheduler.monotonic_ms() + COMMIT_TIMEOUT_MS
        topic_id = UUID(bytes=request.topic_id)
        while not self._is_due(deadline_ms) and self._engine.topic(topic_id) is not None:
            record = self._catalog.records.get(topic_id)
            if record is not None and record.version >= request.version:
                return record.manifest == request.manifest
            self._engine.commit(request)
            with contextlib.suppress(TimedOut):
                await timeout(self._scheduler, RESEND_MS, self._catalog.changed.wait())
        return False

    async def _purge_deleted_topics(self) -> None:
        """On the controller, delete the objects of deleted topics after their grace period, and then their records."""
        due_ms, began_ms = self._deletions.sweep_ms, self._scheduler.monotonic_ms()
        deleted_before_ms = self._scheduler.now_ms() - self._config.remote_storage.deletion_grace_ms
        for topic_id in list(self._catalog.records):
            # Looked up only now, because a manifest may have been committed while an earlier topic was purged.
            record = self._catalog.records.get(topic_id)
            if record is None or self._engine.topic(topic_id) or self._engine.controller_store() is None:
                continue
            if not record.deleted_ms:
                if await self._is_deleted(record):
                    await self._mark_deleted(record)
            elif record.deleted_ms <= deleted_before_ms and self._may_delete(due_ms):
                job = partial(
                    jobs.purge, record.directory, record.manifest, self._engine.cluster_id(), topic_id
                )
                if not await self._run(job):
                    self._deletions.sweep_ms = self._next_sweep_ms(began_ms)
                elif (store := self._engine.controller_store()) is not None:
                    logger.info("the remote log of the deleted topic %s is deleted", record.topic)
                    records.forget(store, record)

    async def _mark_deleted(self, record: RemoteRecord) -> None:
        reason = ""
        if record.recovered_ends:
            reason = "it may hold what the unsafe recovery lost"
        elif not await self._run(partial(jobs.mark_deleted, record.directory, record.manifest)):
            reason = "another cluster has written to it"
        store = self._engine.controller_store()
        if store is not None and reason:
            logger.warning("%s is kept, because %s", record.directory, reason)
            records.forget(store, record)
        elif store is not None:
            records.note_deletion(store, record, self._scheduler.now_ms())

    async def _is_deleted(self, record: RemoteRecord) -> bool:
        """Whether this node is the controller, and the topic's deletion is durable."""
        store = self._engine.controller_store()
        if store is None or not records.is_deleted(store, record):
            return False
        durable: Future[Exception | None] = Future()
        store.when_durable(store.lsn, durable.set_result)
        try:
            return await timeout(self._scheduler, COMMIT_TIMEOUT_MS, durable) is None
        except TimedOut:
            return False

    async def _run(self, job: Callable[[Bucket], T]) -> T:
        self._jobs += 1
        return await run_job(self._workers.write, job)

    def _nonce(self) -> str:
        return self._new_uuid().hex[-15:]
