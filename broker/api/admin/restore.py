"""SealogRestore: creates topics that continue their remote logs. See docs/internals/tiered-storage.md, "Restore"."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from functools import partial
from typing import TypeVar
from uuid import UUID

import msgspec
from msgspec.structs import replace

from broker.config.topic_settings import REMOTE_STORAGE_ENABLE
from broker.controller.controller import Controller
from broker.metadata.restored import REPORT_FIELD, Restored
from broker.metadata.topic import Rules
from broker.net.call import Call
from broker.replicas.topics import ReplicatedTopic
from broker.tiering import records
from storage.tiered import backups
from storage.tiered.backups import StoredLog
from storage.tiered.jobs import Bucket, Failure
from storage.tiered.manifest import topic_directory
from txn import keys
from txn.store import Put
from wire.admin import restore as messages
from wire.errors import ErrorCode, KafkaError

T = TypeVar("T")


def handle(node: Controller, call: Call, request: messages.Request) -> None:
    if isinstance(request, messages.ListBackups):
        _read(node, backups.list_stored, partial(_listed, node, call))
    elif not _answer_if_known(node, call, request):
        job = partial(backups.examine, topic_directory(request.topic, request.topic_id))
        _read(node, job, partial(_examined, node, call, request))


def _read(node: Controller, job: Callable[[Bucket], T], done: Callable[[T | Failure], None]) -> None:
    # The controller's scheduler drops the result if this node has lost that role meanwhile.
    node.tiering.workers.read(job, partial(node.scheduler.call_soon, done))


def _listed(node: Controller, call: Call, found: list[tuple[str, UUID]] | Failure) -> None:
    if isinstance(found, Failure):
        call.answer_private(KafkaError(ErrorCode.kafka_storage_error, found.message))
        return
    url = node.config.remote_storage.url or "the object store in the broker's data directory"
    topics = tuple(messages.StoredTopic(topic=name, topic_id=topic_id) for name, topic_id in found)
    call.answer_private(messages.Response(url=url, topics=topics))


def _answer_if_known(node: Controller, call: Call, request: messages.Restore) -> bool:
    """Answer if the cluster has the topic, or has deleted it and is about to delete its objects."""
    topic = node.store.get(keys.topic(request.topic))
    if topic is not None and topic.value["id"] == request.topic_id.bytes:
        report = topic.value.get(REPORT_FIELD)
        backup = msgspec.msgpack.decode(report, type=messages.Backup) if report else None
        response = messages.Response(state="present", backup=backup)
    elif records.stored(node.store, request.topic_id.bytes) is not None:
        response = messages.Response(state="no_backup")
    else:
        return False

    def durable(error: Exception | None) -> None:
        if error is None:
            call.answer_private(response)
        else:
            call.answer_private(KafkaError(ErrorCode.kafka_storage_error, str(error)))

    node.store.when_durable(node.store.lsn, durable)
    return True


def _examined(
    node: Controller, call: Call, request: messages.Restore, found: StoredLog | Failure | None
) -> None:
    if _answer_if_known(node, call, request):
        return
    if isinstance(found, Failure):
        call.answer_private(KafkaError(ErrorCode.kafka_storage_error, found.message))
    elif (
        found is None
        or found.manifest.topic != request.topic
        or found.manifest.config.get(REMOTE_STORAGE_ENABLE.name) != "true"
    ):
        call.answer_private(messages.Response(state="no_backup"))
    elif node.store.get(keys.topic(request.topic)) is not None:
        call.answer_private(
            messages.Response(state="name_taken", backup=_describe(found, found.manifest.config))
        )
    else:
        try:
            _restore(node, call, request, found)
        except KafkaError as refused:
            call.answer_private(refused)


def _restore(node: Controller, call: Call, request: messages.Restore, found: StoredLog) -> None:
    """Create the topic, unless the request is a dry run. Raises KafkaError before anything is changed."""
    manifest = found.manifest
    config = node.topics.check_new(request.topic, len(manifest.partitions), manifest.config | request.config)
    rules = Rules.of(config, node.config)
    if not rules.tiered:
        raise KafkaError(
            ErrorCode.invalid_config, f"a restored topic needs {REMOTE_STORAGE_ENABLE.name}=true"
        )
    factor = request.replication_factor
    if factor == -1 and 1 < manifest.replication_factor <= len(node.partition_placement.eligible_nodes()):
        factor = manifest.replication_factor
    factor = node.cluster.replication_factor(factor)
    backup = _describe(found, config)
    notices = tuple(_notices(found, rules, factor, node.scheduler.now_ms()))
    response = messages.Response(
        state="restorable", backup=backup, replication_factor=factor, notices=notices
    )
    if request.dry_run:
        call.answer_private(response)
        return

    def created(result: ReplicatedTopic | KafkaError) -> None:
        call.answer_private(result if isinstance(result, KafkaError) else replace(response, state="restored"))

    ends = [state.end for state in manifest.partitions]
    ops = [
        records.restore_op(manifest, found.name),
        Put(keys.log_starts(request.topic), dict(enumerate(ends))),
    ]
    restored = Restored(manifest.topic_id, ends, msgspec.msgpack.encode(backup), ops)
    node.topics.create(request.topic, len(ends), config, created, factor, (), restored)


def _notices(found: StoredLog, rules: Rules, factor: int, now_ms: int) -> Iterator[str]:
    exceeded = {
        "retention.ms": found.expiry_from_ms is not None
        and 0 <= rules.retention_ms < now_ms - found.expiry_from_ms,
        "retention.bytes": 0 <= rules.retention_bytes < max(found.sizes),
    }
    for name, is_exceeded in exceeded.items():
        if is_exceeded and rules.deletes:
            yield f"the oldest records exceed {name} and will be deleted from the store; to keep them, set {name}=-1"
    if rules.min_insync_replicas > factor:
        yield f"min.insync.replicas={rules.min_insync_replicas} exceeds the replication factor {factor}"


def _describe(found: StoredLog, config: dict[str, str]) -> messages.Backup:
    manifest = found.manifest
    partitions = (
        messages.PartitionBackup(
            partition=index,
            start=state.start,
            end=state.end,
            size_bytes=size_bytes,
            high_watermark=max(state.high_watermark, state.end),
            observed_ms=state.observed_ms,
        )
        for index, (state, size_bytes) in enumerate(zip(manifest.partitions, found.sizes, strict=True))
    )
    return messages.Backup(
        cluster_id=manifest.cluster_id,
        written_ms=manifest.written_ms,
        config=config,
        partitions=tuple(partitions),
    )
