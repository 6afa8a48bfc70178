"""Chooses what a restore reads: a backup, or what tiered storage has uploaded. Nothing here changes anything."""

from __future__ import annotations

from collections.abc import Collection, Iterable, Iterator
from dataclasses import dataclass, field
from datetime import UTC, datetime
from uuid import UUID

from broker.backup.operations import StoreJobs
from broker.backup.service import Backups, some_of
from storage.tiered import replay
from storage.tiered.backups import Backup, TopicBackup
from storage.tiered.manifest import Manifest
from wire.admin.backups import Restore
from wire.errors import ErrorCode, KafkaError


@dataclass(slots=True)
class Source:
    """The topics to restore, and the store that has them. Without a `backup`, they come from tiered storage."""

    store: StoreJobs
    topics: list[TopicBackup]
    backup: Backup | None = None
    notices: list[str] = field(default_factory=list)

    @property
    def backup_id(self) -> str:
        return self.backup.info.id if self.backup is not None else ""

    async def check_complete(self, topics: list[TopicBackup]) -> None:
        """Raise KafkaError, naming the objects, unless the store has all that these topics need."""
        if missing := await self.store.run(replay.missing_objects, topics):
            message = (
                f"nothing was restored, because {len(missing)} object(s) are missing: {some_of(missing)}"
            )
            raise KafkaError(ErrorCode.kafka_storage_error, message)


async def choose_source(backups: Backups, request: Restore, used: Collection[str]) -> Source:
    """Return the source of a request. Raises KafkaError if there is none, or if the choice is not obvious.

    Args:
        used: The backups of earlier restores that the request may continue.
    """
    if request.from_tiered:
        return await _tiered_source(backups, request.topics)
    candidates = [await backups.find(request.backup)] if request.backup else await backups.all()
    newest: dict[str, Source] = {}
    for info in sorted(candidates, key=lambda one: (one.id in used, one.id), reverse=True):
        if info.cluster_id in newest:
            continue
        backup = await backups.load(info)
        topics = _selected(backup.topics, request.topics)
        if not _absent(topics, request.topics):
            newest[info.cluster_id] = source = Source(backups.store_of(info), topics, backup)
            if info.id in used or (request.topics and info.cluster_id == backups.cluster_id):
                return source
    if len(newest) > 1:
        newest.pop(backups.cluster_id, None)
    if len(newest) > 1:
        choices = [f"{source.backup_id} of cluster {cluster_id}" for cluster_id, source in newest.items()]
        message = f"the store has backups of several clusters; choose one with --backup: {some_of(choices)}"
        raise KafkaError(ErrorCode.invalid_request, message)
    if newest:
        return newest.popitem()[1]
    if request.backup:
        message = f"backup {request.backup} has no topic {', '.join(_absent(topics, request.topics))}"
        raise KafkaError(ErrorCode.resource_not_found, message)
    return await _tiered_source(backups, request.topics)


async def other_sources(backups: Backups, source: Source) -> list[str]:
    """Describe what else the store has of the topics that were chosen from a backup. The operator may want that."""
    if source.backup is None:
        return []
    chosen, cluster_id = {one.topic: one for one in source.topics}, source.backup.info.cluster_id
    notices: dict[UUID, str] = {}
    try:
        # A producer may have created a deleted topic again, before the backup.
        for info in await backups.all():
            if info.cluster_id == cluster_id and info.id < source.backup_id:
                for one in (await backups.load(info)).topics:
                    if one.topic in chosen and one.topic_id != chosen[one.topic].topic_id:
                        notices[one.topic_id] = (
                            f"{one.topic}: an earlier topic had this name; to restore that one, add --backup {info.id}"
                        )
        by_id = {one.topic_id.hex: one for one in source.topics if not backups.has_topic(one.topic_id)}
        for _, tiered in await source.store.read(replay.stored_logs, set(by_id)) if by_id else ():
            spans = by_id.get(tiered.topic_id.hex, tiered).spans
            if more := sum(
                max(0, end - spans.get(index, (0, 0))[1]) for index, (_, end) in tiered.spans.items()
            ):
                notices[tiered.topic_id] = (
                    f"{tiered.topic}: tiered storage has {more} offset(s) beyond the backup; see --from-tiered"
                )
    except KafkaError as error:
        return [*notices.values(), f"cannot look for other sources: {error.message}"]
    return list(notices.values())


def _selected(topics: list[TopicBackup], wanted: Collection[str]) -> list[TopicBackup]:
    return [one for one in topics if not wanted or one.topic in wanted or one.topic_id.hex in wanted]


def _absent(topics: list[TopicBackup], wanted: Collection[str]) -> list[str]:
    return sorted(set(wanted) - {name for one in topics for name in (one.topic, one.topic_id.hex)})


async def _tiered_source(backups: Backups, wanted: Collection[str]) -> Source:
    for store in backups.source_store, backups.own_store:
        logs = await store.read(replay.stored_logs, set(wanted))
        # What this cluster has now is a source only if the store has no earlier topic of the name.
        logs.sort(key=lambda one: not backups.has_topic(one.topic.topic_id))
        latest = {one.topic.topic: one for one in logs}
        source = Source(store, [one.topic for one in latest.values()])
        if latest and not _absent(source.topics, wanted):
            break
    else:
        what = ", ".join(_absent(source.topics, wanted)) or "any topic"
        message = (
            f"the store has no backup and no tiered records of {what}; "
            "set remote_storage.restore_url to the store of the cluster to restore"
        )
        raise KafkaError(ErrorCode.resource_not_found, message)
    source.notices.append(
        "tiered storage is no backup: it has no consumer offsets, and may have part of a transaction"
    )
    for manifest, topic in logs:
        if latest[topic.topic].topic is topic:
            source.notices += missing_offsets(
                manifest, ((index, end) for index, (_, end) in topic.spans.items())
            )
        elif not backups.has_topic(topic.topic_id):
            source.notices.append(
                f"{topic.topic}: the store has an older topic of this name, {topic.topic_id.hex}"
            )
    return source


def missing_offsets(manifest: Manifest, ends: Iterable[tuple[int, int]]) -> Iterator[str]:
    """Describe the records that are known to have existed beyond these (partition, end offset) pairs."""
    for index, end in ends:
        if index < len(manifest.partitions) and (state := manifest.partitions[index]).high_watermark > end:
            observed = datetime.fromtimestamp(state.observed_ms / 1000, UTC)
            yield (
                f"{manifest.topic}-{index}: offsets {end} to {state.high_watermark - 1} existed at "
                f"{observed:%Y-%m-%dT%H:%M:%SZ}, but were never uploaded"
            )
