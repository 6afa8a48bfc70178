"""The blocking work that a broker hands to its workers: each job is a function of a `Bucket`.

Jobs that write run in another process, so their arguments and results can be pickled.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from typing import Any, NamedTuple, TypeVar
from uuid import UUID

import msgspec
from crc32c import crc32c
from msgspec.structs import replace

from storage.io.disk import Disk
from storage.segment.format import CorruptLog
from storage.tiered import commits
from storage.tiered import manifest as layout
from storage.tiered.manifest import Entry, Manifest, PartitionState
from storage.tiered.reader import RemoteLog, is_deleted, latest_commit, load_manifest, read_document
from storage.tiered.store import ObjectNotFound, ObjectStore, StoreError
from storage.tiered.upload import Upload, upload_segment
from wire.errors import KafkaError

T = TypeVar("T")


class Bucket(NamedTuple):
    """What a job works on: the object store, the node's disk, and optionally a cache of documents."""

    store: ObjectStore
    disk: Disk
    load: Callable[[str, type[Any]], Any] | None = None
    source: ObjectStore | None = None
    """The store at `remote_storage.restore_url`."""

    def log(self, directory: str, name: str) -> RemoteLog:
        """Open the manifest called `name`."""
        key = layout.manifest_key(directory, name)
        manifest = self.load(key, Manifest) if self.load else read_document(self.store, key, Manifest)
        return RemoteLog(self.store, manifest, self.load)


class Failure(NamedTuple):
    """The result of a job that failed.

    Attributes:
        damage: The arguments of `CorruptLog`, if a local file is damaged.
        is_superseded: The error was `commits.Superseded`.
    """

    message: str
    damage: tuple[str, int, str] | None = None
    is_superseded: bool = False


def run(job: Callable[[Bucket], T], bucket: Bucket) -> T | Failure:
    """Run a job, and return the errors that it is expected to have."""
    try:
        return job(bucket)
    except CorruptLog as error:
        return Failure(str(error), (error.path, error.position, error.reason))
    except (StoreError, OSError, KafkaError) as error:
        return Failure(str(error), is_superseded=isinstance(error, commits.Superseded))


class Description(NamedTuple):
    """What a manifest says about its topic. `Manifest` describes the fields."""

    topic: str
    topic_id: UUID
    cluster_id: str
    config: dict[str, str]
    replication_factor: int
    ranges: tuple[tuple[int, int], ...]

    @property
    def digest(self) -> int:
        return crc32c(msgspec.json.encode(self, order="sorted"))


class LocalPartition(NamedTuple):
    """A partition as its leader sees it. `pending_bytes` is the size of what has not been uploaded."""

    log_start_offset: int
    high_watermark: int
    pending_bytes: int


class Update(NamedTuple):
    """The input for the next version of a manifest.

    Attributes:
        base: The name of the committed manifest, or "" if there is none yet.
        version: The version to write.
        starts: The committed log start offsets.
        led: The partitions that the caller leads.
        retention: (`retention.ms`, `retention.bytes`) to apply to those partitions; negative means no limit.
        segment: An uploaded segment to append.
        reset: Drop the whole remote log, because tiering was switched off.
        is_forced: Write the manifest even if it says nothing new.
    """

    description: Description
    base: str
    version: int
    nonce: str
    now_ms: int
    starts: tuple[int, ...]
    led: Mapping[int, LocalPartition]
    retention: tuple[int, int] = (-1, -1)
    segment: Entry | None = None
    reset: bool = False
    is_forced: bool = False


class Staged(NamedTuple):
    """A manifest that is ready to be committed, with each partition's start offset, end offset and size in bytes."""

    name: str
    starts: tuple[int, ...]
    ends: tuple[int, ...]
    sizes: tuple[int, ...]


def upload(plan: Upload, bucket: Bucket) -> Entry:
    commits.check_owner(bucket.store, plan.directory, plan.version)
    entry = upload_segment(bucket.store, bucket.disk, plan)
    commits.discard_if_purged(bucket.store, plan.directory, entry.name)
    return entry


def stage_update(update: Update, bucket: Bucket) -> Staged | None:
    """Write the next manifest, or return None if it would say nothing new."""
    described = update.description._asdict()
    blank = Manifest(**described, version=0, written_ms=0, partitions=())
    base = bucket.log(blank.directory, update.base).manifest if update.base else blank
    count = update.description.ranges[-1][1] + 1
    if count < len(base.partitions):
        return None  # The caller's metadata lacks the new partitions.
    partitions = [*base.partitions, *[PartitionState()] * (count - len(base.partitions))]
    for number, local in update.led.items():
        if local.high_watermark > partitions[number].high_watermark:
            partitions[number] = replace(
                partitions[number], high_watermark=local.high_watermark, observed_ms=update.now_ms
            )
    manifest = replace(base, **described, version=update.version, partitions=tuple(partitions))
    if update.reset:
        manifest = commits.emptied(manifest)
    else:
        manifest = commits.with_starts(manifest, enumerate(update.starts[:count]))
    # Retention comes before the new segment, whose bytes are still part of `pending_bytes`.
    log = RemoteLog(bucket.store, manifest, _remembering(bucket.store))
    sizes = live_bytes(log)
    expired = {number: _retain(log, number, sizes[number], update) for number in update.led}
    manifest = commits.with_starts(manifest, expired.items())
    if update.segment is not None and commits.can_append(manifest, update.segment):
        manifest = commits.with_segment(manifest, update.segment)
    log.manifest = manifest
    if replace(manifest, version=base.version) == base and not update.is_forced:
        return None
    manifest = replace(manifest, written_ms=update.now_ms)
    commits.check_unwritten(bucket.store, manifest.directory, update.version)
    name = commits.stage(bucket.store, manifest, update.nonce)
    commits.discard_if_purged(bucket.store, manifest.directory, name)
    return Staged(
        name,
        tuple(state.start for state in manifest.partitions),
        tuple(state.end for state in manifest.partitions),
        tuple(live_bytes(log)),
    )


def _remembering(store: ObjectStore) -> Callable[[str, type[Any]], Any]:
    """Return a loader that reads each page once, although every partition asks for it."""
    known: dict[str, Any] = {}

    def load(key: str, kind: type[Any]) -> Any:
        if key not in known:
            known[key] = read_document(store, key, kind)
        return known[key]

    return load


def live_bytes(log: RemoteLog) -> list[int]:
    """Return the size of each partition's live extents. Reads only the pages that contain a log start offset."""
    states = log.manifest.partitions
    sizes = [0] * len(states)

    def add(entry: Entry, wanted: set[int] | None) -> None:
        partly_live = set()
        for extent in entry.extents:
            start = states[extent.partition].start
            if extent.end > start and (wanted is None or extent.partition in wanted):
                if entry.level and extent.start < start:
                    partly_live.add(extent.partition)
                else:
                    sizes[extent.partition] += extent.size_bytes
        for child in log.children(entry) if partly_live else ():
            add(child, partly_live)

    for entry in log.manifest.entries:
        add(entry, None)
    return sizes


def _retain(log: RemoteLog, partition: int, remote_bytes: int, update: Update) -> int:
    """Return the log start offset under the rules of `storage.cleanup.retention`, which takes over at the local log."""
    retention_ms, retention_bytes = update.retention
    local = update.led[partition]
    start = log.manifest.partitions[partition].start
    if retention_ms < 0 and retention_bytes < 0:
        return start
    newer_bytes = remote_bytes + local.pending_bytes
    for _, extent in log.segments(partition, end=local.log_start_offset):
        newer_bytes -= extent.size_bytes
        if not (0 <= retention_ms < update.now_ms - extent.newest_ms or 0 <= retention_bytes <= newer_bytes):
            break
        start = min(extent.end, local.log_start_offset)
    return start


def resume(
    directory: str, known: str, version: int, ends: Sequence[int], bucket: Bucket
) -> tuple[int, Staged]:
    """After an unsafe recovery, return the newest manifest and the version at which to continue from it.

    Args:
        known: The manifest that the recovered metadata names, and `version` its version. It may be older than the
            bucket's, and deleted, or newer and not yet published.
        ends: Where the recovered logs ended.

    Raises:
        StoreError: The bucket has offsets that the recovered cluster has given to other records.
    """
    commits.check_owner(bucket.store, directory, version)
    if is_deleted(bucket.store, directory):
        raise StoreError("the topic was deleted before the unsafe recovery; delete it again")
    name = max(known, latest_commit(bucket.store, directory) or "")
    if not name:
        return layout.next_owner(version), Staged("", (), (), ())
    log = bucket.log(directory, name)
    states = log.manifest.partitions
    for partition, state in enumerate(states):
        if partition >= len(ends) or state.end > ends[partition]:
            raise StoreError(
                f"the bucket has partition {partition} up to offset {state.end}, which is more than the unsafe "
                "recovery kept, so tiering is suspended; see the runbook"
            )
    starts, remote_ends = tuple(state.start for state in states), tuple(state.end for state in states)
    return layout.next_owner(version), Staged(name, starts, remote_ends, tuple(live_bytes(log)))


def check_readable(directory: str, name: str, bucket: Bucket) -> None:
    """Raise StoreError unless the store has the manifest `name`, or a later one that has replaced it."""
    try:
        read_document(bucket.store, layout.manifest_key(directory, name), Manifest)
    except ObjectNotFound:
        current = load_manifest(bucket.store, directory)
        if current is None or current.version < layout.version_of(name):
            raise


def publish(directory: str, name: str, bucket: Bucket) -> None:
    store = bucket.store
    commits.publish(store, directory, name)
    # A commit that comes too late for the purge of its topic would name a manifest that is gone.
    if is_deleted(store, directory) and layout.manifest_key(directory, name) not in store.keys(directory):
        store.delete([layout.commit_key(directory, name)])


def sweep(directory: str, name: str, bucket: Bucket) -> bool:
    return commits.sweep(bucket.log(directory, name), name)


def mark_deleted(directory: str, name: str, bucket: Bucket) -> bool:
    return commits.mark_deleted(bucket.store, directory, name)


def purge(directory: str, name: str, cluster_id: str, topic_id: UUID, bucket: Bucket) -> bool:
    return commits.purge(bucket.store, directory, name, cluster_id, topic_id)


def copy(plan: Upload, bucket: Bucket) -> Entry:
    """Upload for a backup, whose directory no other cluster writes to."""
    return upload_segment(bucket.store, bucket.disk, plan)


def on_store(function: Callable[..., T], args: Sequence[Any], is_own: bool, bucket: Bucket) -> T:
    """Call `function(store, *args)` with the cluster's own store, or with the one to restore from."""
    return function(bucket.store if is_own or bucket.source is None else bucket.source, *args)
