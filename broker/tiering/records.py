"""The `/tiered/<topic id>` record in the metadata store, and the controller's rules for changing it.

The record is the commit point of a topic's remote log: it names the current manifest. Its size does not depend on the
length of the history. It outlives its topic until the topic's objects have been deleted.

A tiered partition has two start offsets. `RemoteRecord.starts` has the log start offset that clients see, and
`/log-start/<topic>` has the local log start offset, below which replicas keep nothing. Records between the two are in
the bucket only.
"""

from __future__ import annotations

import logging
from collections.abc import Mapping, Sequence
from itertools import zip_longest
from typing import Any
from uuid import UUID

import msgspec
from msgspec.structs import replace

from broker.config.topic_settings import REMOTE_STORAGE_ENABLE
from broker.peers.ranges import CommitManifest
from storage.tiered.manifest import OWNER_SHIFT, topic_directory, version_of
from txn import keys
from txn.store import Delete, MetaStore, Op, Put, StoreFailed
from wire.errors import KafkaError

log = logging.getLogger("sealog")


class RemoteRecord(msgspec.Struct, frozen=True, kw_only=True):
    """One topic's remote log. The lists are indexed by partition; a partition that is missing has zeros."""

    topic: str
    topic_id: bytes
    version: int = 0
    manifest: str = ""
    """The name of the current manifest. Empty at version 0, which only reserves the directory."""
    digest: int = 0
    """The `Description.digest` of that manifest, or 0 if its log start offsets are behind `starts`."""
    is_enabled: bool = True
    """False once the remote log has been dropped because tiering was switched off."""
    starts: list[int] = msgspec.field(default_factory=list)
    ends: list[int] = msgspec.field(default_factory=list)
    sizes: list[int] = msgspec.field(default_factory=list)
    recovered_ends: list[int] = msgspec.field(default_factory=list)
    """Set by an unsafe recovery: the offsets that it reuses start here. Tiering is suspended until a leader has found
    that the bucket holds none of them."""
    deleted_ms: int = 0
    """When the bucket was told of the topic's deletion, which begins `remote_storage.deletion_grace_ms`."""

    @classmethod
    def of(cls, value: Any) -> RemoteRecord:
        return msgspec.convert(value, cls)

    @property
    def directory(self) -> str:
        return topic_directory(self.topic, UUID(bytes=self.topic_id))

    @property
    def has_own_manifest(self) -> bool:
        """False before the first manifest, and while the record names the one from before a recovery or rebuild."""
        return self.manifest != "" and version_of(self.manifest) == self.version

    def start(self, partition: int) -> int:
        """The log start offset."""
        return _at(self.starts, partition)

    def end(self, partition: int) -> int:
        """The next offset to upload."""
        return max(_at(self.ends, partition), self.start(partition))

    def size_bytes(self, partition: int) -> int:
        return _at(self.sizes, partition)

    def put(self) -> Put:
        return Put(keys.tiered(self.topic_id), msgspec.structs.asdict(self))


def _at(values: Sequence[int], index: int) -> int:
    return values[index] if index < len(values) else 0


def stored(store: MetaStore, topic_id: bytes) -> RemoteRecord | None:
    record = store.get(keys.tiered(topic_id))
    return RemoteRecord.of(record.value) if record is not None else None


def is_tiered(topic_record: Mapping[str, Any]) -> bool:
    """Whether the value of a `/topic/` record has `remote.storage.enable=true`."""
    return bool(topic_record["config"].get(REMOTE_STORAGE_ENABLE.name) == "true")


def commit(store: MetaStore, request: CommitManifest) -> None:
    """Record a manifest if it is the successor of the recorded one. Otherwise do nothing.

    There is no response. The sender learns the result from its copy of the `/tiered/` record.
    """
    topic = store.get(keys.topic(request.topic))
    if topic is None or topic.value["id"] != request.topic_id:
        return
    known = stored(store, request.topic_id)
    if known is not None and known.recovered_ends:
        if request.version >> OWNER_SHIFT <= known.version >> OWNER_SHIFT:
            return
    elif is_tiered(topic.value) == request.reset or not _follows(known, request):
        return
    record = RemoteRecord(
        topic=request.topic,
        topic_id=request.topic_id,
        version=request.version,
        manifest=request.manifest,
        is_enabled=not request.reset,
    )
    if known is None or request.reset:
        # Nothing is remote, so the log starts where the local log does.
        local = store.get(keys.log_starts(request.topic))
        offsets = local.value if local is not None else {}
        record = replace(record, starts=[offsets.get(index, 0) for index in range(topic.value["partitions"])])
    else:
        # DeleteRecords may have raised a log start offset since the manifest was written.
        starts = [max(pair) for pair in zip_longest(known.starts, request.starts, fillvalue=0)]
        digest = request.digest if starts == list(request.starts) else 0
        record = replace(
            record, digest=digest, starts=starts, ends=list(request.ends), sizes=list(request.sizes)
        )
    _apply(store, record.put())


# fault point: tiering.manifest-follows
def _follows(known: RemoteRecord | None, request: CommitManifest) -> bool:
    return request.version == (known.version + 1 if known is not None else 0)


def is_deleted(store: MetaStore, record: RemoteRecord) -> bool:
    """Whether the record's topic no longer exists."""
    topic = store.get(keys.topic(record.topic))
    return topic is None or topic.value["id"] != record.topic_id


def note_deletion(store: MetaStore, record: RemoteRecord, now_ms: int) -> None:
    _apply(store, replace(record, deleted_ms=now_ms).put())


def forget(store: MetaStore, record: RemoteRecord) -> None:
    """Delete the record of a deleted topic. The cluster never touches the topic's objects again."""
    _apply(store, Delete(keys.tiered(record.topic_id)))


def after_unsafe_recovery(record: RemoteRecord, ends: Sequence[int]) -> RemoteRecord:
    """Suspend a remote log, because the surviving node's logs end at `ends` and its metadata may be stale."""
    ends = [
        min(pair)
        for pair in zip(ends, [*record.recovered_ends, *ends[len(record.recovered_ends) :]], strict=True)
    ]
    return replace(
        record, starts=[min(record.start(index), end) for index, end in enumerate(ends)], recovered_ends=ends
    )


def _apply(store: MetaStore, op: Put | Delete) -> None:
    try:
        store.apply([op])
    except (KafkaError, StoreFailed) as error:
        log.info("cannot write %s now, will retry: %s", op.key, error)


def log_start_ops(store: MetaStore, topic_id: bytes, offsets: Mapping[int, int]) -> list[Op]:
    """Return what DeleteRecords and retention must add to the batch that raises the local log start offsets."""
    known = stored(store, topic_id)
    if known is None or all(offset <= known.start(index) for index, offset in offsets.items()):
        return []
    count = max(len(known.starts), max(offsets) + 1)
    starts = [max(known.start(index), offsets.get(index, 0)) for index in range(count)]
    return [replace(known, starts=starts, digest=0).put()]


# fault point: tiering.uploaded-only
def uploaded_only(store: MetaStore, topic_id: bytes, offsets: Mapping[int, int]) -> dict[int, int]:
    """Return those of the requested local log start offsets below which all records are in the remote log."""
    known = stored(store, topic_id)
    if known is None or known.recovered_ends:
        return {}
    return {index: offset for index, offset in offsets.items() if offset <= known.end(index)}


def after_rebuild(record: RemoteRecord) -> RemoteRecord:
    """Skip a version, so that a manifest which a lost range's leader had staged can no longer be committed."""
    return replace(record, version=record.version + 1, digest=0)
