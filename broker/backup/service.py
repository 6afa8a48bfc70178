"""Creates, schedules, verifies and deletes backups, on the controller.

See docs/internals/snapshots-and-backups.md, "Creating a backup".
"""

from __future__ import annotations

import contextlib
import logging
from collections import Counter
from collections.abc import Awaitable, Callable
from datetime import UTC, datetime
from functools import partial
from itertools import islice
from typing import Any, Final, TypeVar
from uuid import UUID

import msgspec
from msgspec.structs import replace

from broker.backup.operations import Operation, StoreJobs
from broker.metadata.backups import BackupRecord, history_of
from broker.metadata.topic import partitions_by_owner
from broker.peers.backups import CopyRangeRequest, RangeCopied, Working
from broker.replicas.topics import ReplicatedTopic
from broker.snapshots.calls import ControllerTerm
from broker.snapshots.taker import Snapshot, SnapshotTaker
from broker.tiering.interfaces import Workers
from raftish.tasks import Signal, gather, sleep
from storage.tiered import backups, replay
from storage.tiered import manifest as layout
from storage.tiered.backups import Backup, TopicBackup
from storage.tiered.store import CorruptObject, ObjectNotFound, ObjectStore
from txn import keys
from wire.admin.backups import BackupInfo, Progress, Response
from wire.errors import ErrorCode, KafkaError

log = logging.getLogger("sealog")

T = TypeVar("T")

METADATA_PREFIXES: Final = (
    keys.BROKER_CONFIGS,
    keys.GROUP_CONFIGS,
    keys.GROUP_CONFIG_OWNERS,
    keys.SECURITY,
    keys.PRODUCER_IDS,
)
SNAPSHOT_TIMEOUT_MS: Final = 15_000
COPY_ATTEMPTS: Final = 4
"""Each takes a new snapshot, and reuses the ranges that earlier attempts have copied."""
COPY_BACKOFF_MS: Final = 1_000
RETRY_MS: Final = 60_000
"""The longest time after which a failed scheduled backup is tried again."""
MAX_OPERATIONS: Final = 32
"""Running operations, and finished ones whose results are kept for their clients."""
MAX_NAMED_OBJECTS: Final = 20

Report = Callable[[Progress], None]


class Backups:
    """The backups of one controller term. All coroutines raise KafkaError."""

    def __init__(
        self, term: ControllerTerm, snapshots: SnapshotTaker, workers: Workers, cluster_id: str
    ) -> None:
        self.cluster_id = cluster_id
        self.term = term
        self._snapshots = snapshots
        self._config = term.topics.config
        self.own_store = StoreJobs(workers)
        self.source_store = StoreJobs(workers, is_own=False)
        self._operations: dict[UUID, Operation[Progress, Response]] = {}
        self._is_busy = False
        self._idle = Signal()
        term.scheduler.spawn(self._schedule())

    # Operations.

    async def poll(self, token: UUID, work: Callable[[Report], Awaitable[Response]]) -> Response:
        """Start `work` unless `token` has started it, and return its result or its progress."""
        operation = self._operations.get(token)
        if operation is None:
            if len(self._operations) >= MAX_OPERATIONS:
                oldest = next((key for key, one in self._operations.items() if one.result is not None), None)
                if oldest is None:
                    message = f"{MAX_OPERATIONS} backups or restores are running or waiting already"
                    raise KafkaError(ErrorCode.throttling_quota_exceeded, message)
                del self._operations[oldest]
            waiting = Progress("waiting for another backup or restore")
            operation = self._operations[token] = Operation(self.term.scheduler, waiting)
            self.term.scheduler.spawn(operation.run(work))
        found = await operation.poll()
        return Response(progress=found) if isinstance(found, Progress) else found

    async def exclusively(self, work: Callable[[], Awaitable[T]]) -> T:
        """Run `work` while no backup is created, verified, deleted or restored."""
        while self._is_busy:
            await self._idle.wait()
        self._is_busy = True
        try:
            return await work()
        finally:
            self._is_busy = False
            self.term.scheduler.call_soon(self._idle.notify)

    async def record(self, **changes: Any) -> None:
        """Commit changes to the `BackupRecord`."""
        await self.term.commit(lambda: [replace(BackupRecord.stored(self.term.store), **changes).put()])

    # Reading.

    async def all(self) -> list[BackupInfo]:
        """Return this cluster's backups and those of other clusters that it could restore, oldest first."""
        others = await self.source_store.read(backups.list_backups)
        own = await self.own_store.read(backups.list_backups, self.cluster_id)
        return sorted(
            [*own, *(one for one in others if one.cluster_id != self.cluster_id)], key=lambda one: one.id
        )

    async def find(self, backup_id: str) -> BackupInfo:
        """Return a backup, or for an empty id the newest one, preferably of this cluster."""
        found = [one for one in await self.all() if backup_id in ("", one.id)]
        if not found:
            name = f"backup {backup_id}" if backup_id else "backup"
            raise KafkaError(
                ErrorCode.resource_not_found, f"the store has no {name}; see `sealog backup list`"
            )
        return max(found, key=lambda one: (one.cluster_id == self.cluster_id, one.id))

    def has_topic(self, topic_id: UUID) -> bool:
        return self.term.topics.get_by_id(topic_id) is not None

    def store_of(self, info: BackupInfo) -> StoreJobs:
        return self.own_store if info.cluster_id == self.cluster_id else self.source_store

    async def load(self, info: BackupInfo) -> Backup:
        return await self.store_of(info).read(backups.load, info.cluster_id, info.id)

    async def verify(self, backup_id: str, report: Report) -> Response:
        report(Progress("reading the backup's documents"))
        info = await self.find(backup_id)
        store, problems = self.store_of(info), [info.problem] if info.problem else []
        ranges = [await store.read(replay.ranges_of, topic) for topic in (await self.load(info)).topics]
        pieces = [piece for of_topic in ranges for one in of_topic for piece in one.pieces]
        for done, piece in enumerate(pieces):
            report(Progress("verifying segments", done, len(pieces)))
            if problem := await store.run(replay.verify, piece):
                problems.append(problem)
        if problems:
            raise KafkaError(
                ErrorCode.kafka_storage_error, f"backup {info.id} is damaged: {some_of(problems)}"
            )
        return Response(backups=(info,))

    # Creating and deleting.

    async def _schedule(self) -> None:
        term, interval_ms = self.term, self._config.backup.interval_ms
        while (record := BackupRecord.stored(term.store)).is_running or interval_ms:
            age_ms = term.scheduler.now_ms() - record.last.finished_ms if record.last else interval_ms
            try:
                if record.is_running:
                    await self.exclusively(self._finish)
                elif 0 <= age_ms < interval_ms:
                    await sleep(term.scheduler, interval_ms - age_ms)
                elif len(term.topics):
                    await self.exclusively(partial(self.create, lambda _: None, full=False))
                else:
                    # An empty cluster may be about to be restored.
                    await sleep(term.scheduler, min(interval_ms, RETRY_MS))
            except KafkaError as error:
                log.warning("the backup will be tried again: %s", error.message)
                await sleep(term.scheduler, min(interval_ms or RETRY_MS, RETRY_MS))

    async def create(self, report: Report, *, full: bool) -> Response:
        """Back up the cluster, and delete the backups beyond `backup.keep`."""
        if not self._config.remote_storage.url:
            message = "set remote_storage.url to a store that survives the loss of the brokers' disks"
            raise KafkaError(ErrorCode.invalid_config, message)
        report(Progress("reading the previous backup"))
        await self._finish()
        try:
            await self.record(is_running=True)
            base = [] if full else await self.own_store.run(_newest_intact, self.cluster_id)
            backup = await _Creation(self.term, self.cluster_id, base, report).run(self._snapshots)
            report(Progress("checking that all objects exist"))
            range_keys = [key for topic in backup.topics for key in topic.ranges]
            # Pickling many consumer offsets for the worker would block the event loop far longer than encoding them.
            await self.own_store.run(backups.stage, backup.info, range_keys, layout.encode(backup))
            await self.record(committed=backup.info)
        except KafkaError as error:
            await self.record(is_running=False, failure=error.message)
            with contextlib.suppress(KafkaError):  # The next backup collects the garbage too.
                await self._collect_garbage()
            raise
        report(Progress("waiting for the store to mark the backup as complete"))
        await self._finish()
        log.info("backup %s is complete (%d bytes uploaded)", backup.info.id, backup.info.uploaded_bytes)
        report(Progress("deleting old backups"))
        try:
            await self._prune(backup.info)
        except KafkaError as error:
            log.warning("cannot delete old backups: %s", error.message)
            return Response(
                backups=(backup.info,), notices=(f"old backups were not deleted: {error.message}",)
            )
        return Response(backups=(backup.info,))

    async def _finish(self) -> None:
        """Publish the running backup if it is committed, or else give it up. It may be an earlier controller's."""
        while (record := BackupRecord.stored(self.term.store)).is_running:
            if record.committed is None:
                await self.record(is_running=False)
                return
            try:
                await self.own_store.run(backups.publish, record.committed)
            except KafkaError as error:
                # The write may still take effect, so the backup's objects must stay protected.
                if not record.failure:
                    await self.record(failure=error.message)
                await sleep(self.term.scheduler, COPY_BACKOFF_MS)
            else:
                await self.record(is_running=False, committed=None, last=record.committed, failure="")

    async def _prune(self, newest: BackupInfo) -> None:
        listed = await self.own_store.read(backups.list_backups, self.cluster_id)
        older = [one.id for one in reversed(listed) if one.id != newest.id]
        for backup_id in older[self._config.backup.keep - 1 :]:
            await self.own_store.run(backups.withdraw, self.cluster_id, backup_id)
        await self._collect_garbage()

    async def delete(self, backup_id: str, report: Report) -> Response:
        report(Progress("deleting objects"))
        await self._finish()
        info = await self.find(backup_id)
        if info.cluster_id != self.cluster_id:
            message = (
                f"backup {info.id} belongs to cluster {info.cluster_id}, whose objects this one never deletes"
            )
            raise KafkaError(ErrorCode.invalid_request, message)
        await self.own_store.run(backups.withdraw, self.cluster_id, info.id)
        left = await self.own_store.read(backups.list_backups, self.cluster_id)
        await self.record(last=next((one for one in reversed(left) if not one.problem), None))
        await self._collect_garbage()
        return Response(backups=(info,))

    async def _collect_garbage(self) -> None:
        finished = await self.own_store.read(backups.all_ids, self.cluster_id)
        # This commit shows that no later controller had begun a backup when the ids were listed.
        await self.record()
        await self.own_store.run(backups.collect_garbage, self.cluster_id, finished)


def some_of(items: list[str]) -> str:
    """Join the first few items for an error message."""
    more = f"; and {len(items) - MAX_NAMED_OBJECTS} more" if len(items) > MAX_NAMED_OBJECTS else ""
    return "; ".join(items[:MAX_NAMED_OBJECTS]) + more


def _newest_intact(store: ObjectStore, cluster_id: str) -> list[TopicBackup]:
    """Return the topics of the cluster's newest backup, or none if it lacks an object."""
    for info in backups.list_backups(store, cluster_id)[-1:]:
        with contextlib.suppress(ObjectNotFound, CorruptObject):
            topics = backups.load(store, cluster_id, info.id).topics
            backups.check_complete(store, (key for topic in topics for key in topic.ranges))
            return topics
    return []


class _Creation:
    """Has the nodes copy the records of one backup."""

    def __init__(
        self, term: ControllerTerm, cluster_id: str, base: list[TopicBackup], report: Report
    ) -> None:
        self._term = term
        self._report = report
        now_ms = term.scheduler.now_ms()
        started = datetime.fromtimestamp(now_ms // 1000, UTC)
        backup_id = f"{started:%Y%m%d-%H%M%S}-{now_ms % 1000:03}{term.new_uuid().hex[-5:]}"
        self._info = BackupInfo(id=backup_id, cluster_id=cluster_id, started_ms=now_ms)
        self._earlier = {
            one.topic_id: list(one.ranges) for one in base if one.history == history_of(term.store, one.topic)
        }
        self._uploaded_bytes = Counter[tuple[int, int]]()
        """By snapshot and Raft group."""

    async def run(self, snapshots: SnapshotTaker) -> Backup:
        failures = 0
        while True:
            self._report(Progress("taking a snapshot"))
            try:
                snapshot = await snapshots.for_backup(SNAPSHOT_TIMEOUT_MS)
            except KafkaError as error:
                message = (
                    f"no backup was made, because it needs a snapshot of every topic: {error.message}. "
                    'Earlier backups are still valid; see the runbook, "backup_failed"'
                )
                raise KafkaError(ErrorCode.kafka_storage_error, message) from None
            try:
                backup = await self._copy(snapshot)
            except KafkaError as error:
                snapshot.close()
                if (failures := failures + 1) == COPY_ATTEMPTS:
                    raise KafkaError(ErrorCode.kafka_storage_error, error.message) from None
                self._report(Progress(f"starting again ({error.message})"))
                await sleep(self._term.scheduler, failures * COPY_BACKOFF_MS)
            else:
                snapshot.close()
                return backup

    async def _copy(self, snapshot: Snapshot) -> Backup:
        term, directory = self._term, backups.data_directory(self._info.cluster_id, self._info.id)
        metadata = {key: one.value for prefix in METADATA_PREFIXES for key, one in term.store.scan(prefix)}
        topic_of = {group: topic_id for (_, topic_id), groups in snapshot.layout.items() for group in groups}
        copied: dict[int, RangeCopied] = {}

        async def copy_range(node: int, group: int) -> None:
            earlier = self._earlier.setdefault(topic_of[group], [])
            request = CopyRangeRequest(snapshot.id, group, directory, list(earlier))
            while True:
                step = f"copying ranges ({self._uploaded_bytes.total() >> 20:,} MiB uploaded)"
                self._report(Progress(step, len(copied), len(topic_of)))
                response: Working | RangeCopied = await term.ask(node, request)
                if isinstance(response, RangeCopied):
                    self._uploaded_bytes[snapshot.id, group], copied[group] = (
                        response.uploaded_bytes,
                        response,
                    )
                    earlier.insert(0, response.key)
                    return
                self._uploaded_bytes[snapshot.id, group] = response.done

        async def copy_ranges(node: int, groups: list[int]) -> None:
            for group in groups:
                try:
                    await copy_range(node, group)
                except KafkaError:
                    if term.topics.get_by_id(topic_of[group]) is not None:
                        raise

        await gather(copy_ranges(node, groups) for node, groups in snapshot.ranges.items())
        # A topic that was deleted meanwhile is left out, as it would be from a backup that began a little later.
        topics = [
            self._describe(topic, [copied[group] for group in groups])
            for (_, topic_id), groups in snapshot.layout.items()
            if (topic := term.topics.get_by_id(topic_id)) is not None
        ]
        info = replace(
            self._info,
            finished_ms=term.scheduler.now_ms(),
            topics=len(topics),
            groups=len({one.group for one in snapshot.offsets}),
            size_bytes=sum(one.size_bytes for one in topics),
            uploaded_bytes=self._uploaded_bytes.total(),
        )
        encode = msgspec.msgpack.encode
        return Backup(
            info=info,
            topics=topics,
            offsets=snapshot.offsets,
            sinks=encode(snapshot.sinks),
            metadata=encode(metadata),
        )

    def _describe(self, topic: ReplicatedTopic, ranges: list[RangeCopied]) -> TopicBackup:
        first = self._term.topics.ranges.get(topic.group_of(0))
        record = self._term.store.get(keys.topic(topic.name))
        spans = {number: span for one in ranges for number, span in one.spans.items()}
        # Partitions that were added after the snapshot are not in the backup.
        owners = Counter(partitions_by_owner(record.value) if record is not None else {}).elements()
        return TopicBackup(
            topic=topic.name,
            topic_id=topic.id,
            config=topic.config,
            replication_factor=first.factor if first is not None else 1,
            spans=spans,
            size_bytes=sum(one.size_bytes for one in ranges),
            oldest_ms=min((one.oldest_ms for one in ranges if one.oldest_ms is not None), default=None),
            ranges=tuple(one.key for one in ranges),
            history=history_of(self._term.store, topic.name),
            owners=dict(Counter(islice(owners, len(spans)))),
            former_ids=topic.former_ids,
        )
