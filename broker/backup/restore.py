"""Restores topics, or a whole cluster, on the controller. See docs/internals/snapshots-and-backups.md, "Restore".

Every step can be repeated, and the topic records say which partitions are unfinished, so a repeated request continues.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import dataclass
from functools import partial
from typing import Any, Final, Protocol
from uuid import UUID

import msgspec
from msgspec.structs import replace

from broker.backup.copying import offset_count
from broker.backup.service import Backups, Report, some_of
from broker.backup.sources import Source, choose_source, other_sources
from broker.config.broker_config import BrokerConfig
from broker.config.broker_settings import BrokerSettings, Level
from broker.metadata.backups import REBUILDS_FIELD, RESTORING_FIELD, SOURCE_FIELD, BackupRecord, Restored
from broker.metadata.shards import shard_of
from broker.metadata.topic import Rules
from broker.peers.backups import FillRangeRequest, RestoreShardRequest, Working
from broker.replicas.topics import ReplicatedTopic
from broker.snapshots.calls import ControllerTerm
from broker.snapshots.taker import with_retries
from raftish.tasks import Future, gather
from storage.tiered.backups import TopicBackup
from txn import keys
from txn.ledger import CLUSTER, Resource
from txn.store import Op, Put
from wire.admin.backups import Progress, Response, Restore, TopicRestore
from wire.errors import ErrorCode, KafkaError

CONCURRENT_RANGES: Final = 6
RECORDS_PER_BATCH: Final = 500
TOPICS_PER_STEP: Final = 50
STALLED_MS: Final = 60_000
"""A restore gives up when a range or a shard still fails this long after its last progress."""
PRODUCER_ID_GAP: Final = 1 << 30
"""The old cluster gave out further producer ids after its backup. New producers get none of those."""


class TopicCreator(Protocol):
    """What a restore uses of `ControllerTopics`."""

    def check_new(self, name: str, partitions: int, config: Mapping[str, str | None]) -> dict[str, str]: ...

    def create(
        self,
        name: str,
        partitions: int,
        config: Mapping[str, str | None],
        done: Callable[[ReplicatedTopic | KafkaError], None],
        replication_factor: int = -1,
        *,
        restored: Restored | None = None,
    ) -> None: ...


@dataclass(slots=True)
class Target:
    """A topic of this cluster, and the records that it gets. `topic_id` is None until the topic is created."""

    name: str
    source: TopicBackup
    topic_id: UUID | None = None
    is_present: bool = False

    def describe(self, *, dry_run: bool) -> TopicRestore:
        return TopicRestore(
            topic=self.name,
            state="present" if self.is_present else "restorable" if dry_run else "restored",
            spans=self.source.spans,
            size_bytes=self.source.size_bytes,
            replication_factor=self.source.replication_factor,
        )

    def topic(self, term: ControllerTerm) -> ReplicatedTopic:
        topic = term.topics.get_by_id(self.topic_id)
        if topic is None:
            raise KafkaError(
                ErrorCode.resource_not_found, f"topic {self.name} was deleted during its restore"
            )
        return topic


class Restoration:
    """One run of a `Restore` request."""

    def __init__(
        self, term: ControllerTerm, backups: Backups, creator: TopicCreator, request: Restore
    ) -> None:
        self._term = term
        self._backups = backups
        self._creator = creator
        self._request = request

    async def run(self, report: Report) -> Response:
        """Raises KafkaError. Nothing is changed unless each topic passes `check_new` and all objects exist."""
        term, request = self._term, self._request
        if request.new_name is not None and len(request.topics) != 1:
            raise KafkaError(ErrorCode.invalid_request, "a new name needs exactly one topic")
        report(Progress("reading the store"))
        source = await choose_source(self._backups, request, self._used_backups())
        if request.topics and not request.backup:
            source.notices += await other_sources(self._backups, source)
        targets = self._plan(source)
        unfinished = [one for one in targets if not one.is_present]
        metadata, sinks = self._cluster_state(source)
        config = self._config_with(metadata)
        notices = [f"{one.name}: {text}" for one in unfinished for text in self._warnings(one.source, config)]
        report(Progress("checking that all objects exist"))
        await source.check_complete([one.source for one in unfinished])
        if not request.dry_run:
            security = {key: metadata.pop(key) for key in list(metadata) if key.startswith(keys.SECURITY)}
            await self._add_records(metadata)
            new = [one for one in unfinished if one.topic_id is None]
            for first in range(0, len(new), TOPICS_PER_STEP):
                report(Progress("creating topics", first, len(new)))
                await gather(self._create(one, source) for one in new[first : first + TOPICS_PER_STEP])
            await fill(term, unfinished, report, is_own=source.store.is_own)
            report(Progress("restoring consumer offsets"))
            await self._restore_shards(source, unfinished, sinks)
            # Late, because the ACLs may shut out the client that follows the progress.
            await self._add_records(security)
            if self._is_whole_cluster(source):
                await self._backups.record(restored=source.backup_id)
            await open_to_clients(term, unfinished)
        return Response(
            backups=(source.backup.info,) if source.backup is not None else (),
            topics=tuple(one.describe(dry_run=request.dry_run) for one in targets),
            notices=(*source.notices, *notices),
        )

    # Planning.

    def _used_backups(self) -> set[str]:
        store = self._term.store
        unfinished = (one.value for _, one in store.scan(keys.TOPICS) if one.value.get(RESTORING_FIELD))
        used = {value[SOURCE_FIELD][0] for value in unfinished if SOURCE_FIELD in value}
        return used if self._request.topics else used | {BackupRecord.stored(store).restored}

    def _plan(self, source: Source) -> list[Target]:
        targets, taken = [], []
        for topic in source.topics:
            name = self._request.new_name or topic.topic
            record = self._term.store.get(keys.topic(name))
            if record is None:
                config = self._creator.check_new(name, len(topic.spans), topic.config | self._request.config)
                targets.append(
                    Target(name, replace(topic, config=config, replication_factor=self._factor(topic)))
                )
            elif record.value.get(SOURCE_FIELD) == [source.backup_id, topic.topic_id.hex]:
                topic = replace(topic, config=record.value["config"], replication_factor=0)
                is_open = not record.value.get(RESTORING_FIELD)
                targets.append(Target(name, topic, UUID(bytes=record.value["id"]), is_open))
            elif record.value["id"] == topic.topic_id.bytes:
                targets.append(
                    Target(name, replace(topic, replication_factor=0), topic.topic_id, is_present=True)
                )
                source.notices += self._leaderless(name)
            else:
                taken.append(name)
        if taken:
            message = (
                f"nothing was restored, because the cluster has other topics with these names: {some_of(taken)}. "
                "Delete them, or restore one topic with --as NEW_NAME"
            )
            raise KafkaError(ErrorCode.topic_already_exists, message)
        return targets

    def _leaderless(self, name: str) -> Iterator[str]:
        topic = self._term.topics.get(name)
        if topic is not None and any(self._term.is_leaderless(group) for group, _ in topic.groups):
            yield f"{name}: a range has no leader; if its replicas are lost, run `sealog restore --lost-ranges {name}`"

    def _factor(self, topic: TopicBackup) -> int:
        view, factor = self._term.view, self._request.replication_factor
        if factor == -1 and 1 < topic.replication_factor <= len(view.brokers()):
            factor = topic.replication_factor
        return view.replication_factor(factor)

    def _config_with(self, metadata: Mapping[str, Any]) -> BrokerConfig:
        """Return the broker settings that apply once these records are restored."""
        settings = BrokerSettings(self._term.topics.config)
        key = keys.broker_config(Level.ALL_BROKERS.value)
        settings.restore(Level.ALL_BROKERS, self._merged(key, metadata.get(key, {})))
        return settings.current

    def _merged(self, key: str, restored: Any) -> Any:
        """Return the value that a metadata record gets. What this cluster has set itself wins."""
        known = self._term.store.get(key)
        if known is None:
            return restored
        if key == keys.PRODUCER_IDS:
            return max(known.value, restored)
        is_mapping = key.startswith((keys.BROKER_CONFIGS, keys.GROUP_CONFIGS))
        return restored | known.value if is_mapping else known.value

    def _warnings(self, topic: TopicBackup, config: BrokerConfig) -> Iterator[str]:
        rules, now_ms = Rules.of(topic.config, config), self._term.scheduler.now_ms()
        exceeded = {
            "retention.ms": topic.oldest_ms is not None
            and 0 <= rules.retention_ms < now_ms - topic.oldest_ms,
            "retention.bytes": 0 <= rules.retention_bytes < topic.size_bytes / len(topic.spans),
        }
        for name, is_exceeded in exceeded.items():
            if is_exceeded and rules.deletes:
                yield f"the oldest records exceed {name} and will expire; to keep them, add --config {name}=-1"
        if rules.min_insync_replicas > topic.replication_factor > 0:
            yield (
                f"min.insync.replicas={rules.min_insync_replicas} exceeds the replication factor "
                f"{topic.replication_factor}"
            )

    def _is_whole_cluster(self, source: Source) -> bool:
        """A cluster's own backup, or a second run, would bring back users and ACLs that were deleted since."""
        return (
            source.backup is not None
            and not self._request.topics
            and source.backup.info.cluster_id != self._backups.cluster_id
            and BackupRecord.stored(self._term.store).restored != source.backup_id
        )

    def _cluster_state(self, source: Source) -> tuple[dict[str, Any], dict[str, Any]]:
        """Return the metadata records and the sinks to restore."""
        if source.backup is None or not self._is_whole_cluster(source):
            return {}, {}
        metadata = msgspec.msgpack.decode(source.backup.metadata)
        metadata[keys.PRODUCER_IDS] = metadata.get(keys.PRODUCER_IDS, 1) + PRODUCER_ID_GAP
        # The administrator keeps the password with which this cluster was set up.
        for name in self._term.topics.config.security.initial_users:
            metadata.pop(keys.USERS + name, None)
        return metadata, msgspec.msgpack.decode(source.backup.sinks)

    # Steps.

    async def _add_records(self, records: dict[str, Any]) -> None:
        def ops(some: Sequence[str]) -> Iterator[Op]:
            for key in some:
                value = self._merged(key, records[key])
                if key.startswith(keys.GROUP_CONFIG_OWNERS):
                    self._term.charges.set(Resource.GROUP_SETTINGS, key, {value: 1})
                yield Put(key, value)

        all_keys = list(records)
        for first in range(0, len(all_keys), RECORDS_PER_BATCH):
            await self._term.commit(partial(ops, all_keys[first : first + RECORDS_PER_BATCH]))

    async def _create(self, target: Target, source: Source) -> None:
        topic = target.source
        starts = [topic.spans[index][0] for index in range(len(topic.spans))]
        # A copy under another name must not use up the share of the original's owner.
        owners = topic.owners if topic.owners and not self._request.new_name else {CLUSTER: len(starts)}
        former_ids = (topic.topic_id, *topic.former_ids) if self._is_whole_cluster(source) else ()
        restored = Restored((source.backup_id, topic.topic_id.hex), starts, owners, former_ids)
        created: Future[ReplicatedTopic | KafkaError] = Future()
        self._creator.create(
            target.name,
            len(starts),
            topic.config,
            created.set_result,
            topic.replication_factor,
            restored=restored,
        )
        result = await created
        if isinstance(result, KafkaError):
            raise result
        target.topic_id = result.id

    async def _restore_shards(self, source: Source, targets: list[Target], sinks: dict[str, Any]) -> None:
        term = self._term
        new_ids = {one.source.topic_id: one.topic(term).id for one in targets}
        requests: defaultdict[int, list[RestoreShardRequest]] = defaultdict(list)

        def request_for(name: str) -> RestoreShardRequest:
            shard = shard_of(name, term.view.shard_count)
            queue = requests[shard]
            if not queue or len(queue[-1].offsets) + len(queue[-1].sinks) >= RECORDS_PER_BATCH:
                queue.append(RestoreShardRequest(shard, [], {}))
            return queue[-1]

        async def send(request: RestoreShardRequest) -> None:
            await term.ask(term.leader(term.topics.shard_groups[request.shard]), request)

        for offset in source.backup.offsets if source.backup is not None else ():
            if offset.topic_id in new_ids:
                owner = CLUSTER if self._request.new_name else offset.owner
                restored = replace(offset, topic_id=new_ids[offset.topic_id], owner=owner)
                request_for(offset.group).offsets.append(restored)
        for name, record in sinks.items():
            request_for(name).sinks[name] = record
        for request in (request for queue in requests.values() for request in queue):
            await with_retries(term, partial(send, request), STALLED_MS)


async def fill(
    term: ControllerTerm, targets: list[Target], report: Report, *, is_own: bool
) -> dict[str, dict[int, int]]:
    """Have the range leaders append the targets' records, and return the end offsets by topic and partition.

    Raises:
        KafkaError: A leader or the store has failed for too long.
    """
    ends = {one.name: {index: end for index, (_, end) in one.source.spans.items()} for one in targets}
    total = sum(offset_count(one.source.spans) for one in targets)
    done: dict[tuple[str, int], int] = {}
    ranges = iter([(one, first, last) for one in targets for first, last in one.topic(term).spans])

    async def poll(target: Target, first: int) -> int:
        """Wait for progress, and return the first partition that may be unfinished. Ranges may be split or merged."""
        group, last = next(one for one in target.topic(term).groups if first <= one[1])
        spans = {
            index: target.source.spans[index]
            for index in range(first, last + 1)
            if index in target.source.spans
        }
        if not offset_count(spans):
            return last + 1
        request = FillRangeRequest(group, target.source, is_own)
        response = await term.ask(term.leader(group), request)
        while isinstance(response, Working) and response.done <= done.get((target.name, first), 0):
            response = await term.ask(term.leader(group), request)
        done[target.name, first] = response.done if isinstance(response, Working) else offset_count(spans)
        report(Progress("restoring records", min(sum(done.values()), total), total))
        if isinstance(response, Working):
            return first
        ends[target.name].update(response.ends)
        return last + 1

    async def work() -> None:
        for target, first, last in ranges:
            while first <= last:
                first = await with_retries(
                    term, partial(poll, target, first), STALLED_MS, ErrorCode.kafka_storage_error
                )

    await gather(work() for _ in range(CONCURRENT_RANGES))
    return ends


async def open_to_clients(term: ControllerTerm, targets: list[Target]) -> None:
    """End the restore of all targets in one step. Raises KafkaError."""

    def ops() -> Iterator[Op]:
        for target in targets:
            record = term.store.get(keys.topic(target.name))
            if record is not None and record.value["id"] == target.topic(term).id.bytes:
                changes = {RESTORING_FIELD: [], REBUILDS_FIELD: record.value.get(REBUILDS_FIELD, 0) + 1}
                yield Put(keys.topic(target.name), record.value | changes)

    await term.commit(ops)
