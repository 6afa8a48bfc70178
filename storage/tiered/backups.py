"""The documents of backups, their keys, and the blocking code that lists, checks and deletes them.

    backups/<cluster id>/
        catalog/<backup id>.json                            `Backup`
        catalog/<backup id>.complete                        `BackupInfo`; a backup counts only with both objects
        data/<backup id>/ranges/<topic id>/<nonce>.json     `RangeBackup`
        data/<backup id>/segments/...                       as in a topic's directory; later backups may list them too

See docs/internals/snapshots-and-backups.md, "Backup format". Every function may raise `StoreError`.
"""

from __future__ import annotations

import contextlib
from collections.abc import Collection, Iterable, Iterator
from functools import cache
from typing import Final
from uuid import UUID

from msgspec import Struct

from storage.tiered import manifest as layout
from storage.tiered.reader import RemoteLog, read_document
from storage.tiered.store import CorruptObject, ObjectNotFound, ObjectStore
from storage.tiered.upload import put_verified
from wire.admin.backups import BackupInfo
from wire.admin.snapshots import GroupOffset, PartitionSnapshot

BACKUPS: Final = "backups/"
_DOCUMENT: Final = ".json"
_COMPLETE: Final = ".complete"

Spans = dict[int, tuple[int, int]]
"""By partition: a start offset and an exclusive end offset."""


class Piece(Struct, frozen=True, array_like=True):
    """What a backup uses of one remote segment, which a backup or tiered storage has uploaded."""

    directory: str
    name: str
    spans: Spans
    size_bytes: int
    """An upper bound, because the segment may hold more than `spans`."""
    origin: str = ""
    """Identifies the content of the local file that a backup has copied. Empty for a segment of tiered storage."""

    @property
    def keys(self) -> tuple[str, str]:
        """The keys of the segment's records and of its index."""
        return layout.data_key(self.directory, self.name), layout.index_key(self.directory, self.name)


class RangeBackup(Struct, frozen=True):
    """The records of one range. Each partition's `pieces` are in offset order, and leave out what was compacted."""

    partitions: list[PartitionSnapshot]
    pieces: list[Piece]


class TopicBackup(Struct, frozen=True, kw_only=True):
    """A topic in a backup, or a tiered topic as its current manifest describes it."""

    topic: str
    topic_id: UUID
    config: dict[str, str]
    replication_factor: int
    spans: Spans
    size_bytes: int
    oldest_ms: int | None = None
    """The time from which retention counts for the records that expire first, if there are any."""
    ranges: tuple[str, ...] = ()
    """The keys of its `RangeBackup`s. Empty for a tiered topic's manifest."""
    history: int = 0
    """Changes whenever offsets of the topic are given to other records: by an unsafe recovery or a rebuilt range."""
    owners: dict[str, int] = {}
    """How many of its partitions are charged to each owner. Empty if that is unknown."""
    former_ids: tuple[UUID, ...] = ()
    """Its ids in the clusters from which its cluster was restored, latest first."""


class OwnedOffset(GroupOffset, frozen=True):
    """A committed offset, and who is charged for it."""

    owner: str

    def without_owner(self) -> GroupOffset:
        return GroupOffset(self.group, self.topic_id, self.partition, self.offset, self.metadata)

    share_runs: list[list[int]] | None = None
    """Set for a share group: [first offset, state, delivery count] of each run of records from `offset` on."""


class Backup(Struct, frozen=True, kw_only=True):
    """A snapshot of a whole cluster."""

    info: BackupInfo
    topics: list[TopicBackup]
    offsets: list[OwnedOffset]
    sinks: bytes
    """A msgpack map from each sink's name to its record."""
    metadata: bytes
    """A msgpack map of the metadata records with users, ACLs, quotas, dynamic settings and the next producer id."""


def _catalog(cluster_id: str) -> str:
    return f"{BACKUPS}{cluster_id}/catalog/"


def data_directory(cluster_id: str, backup_id: str) -> str:
    return f"{BACKUPS}{cluster_id}/data/{backup_id}/"


def ranges_prefix(directory: str, topic_id: UUID) -> str:
    """Return where a backup's `data_directory` has the `RangeBackup`s of a topic."""
    return f"{directory}ranges/{topic_id.hex}/"


# The catalog.


def _complete_ids(store: ObjectStore, cluster_id: str) -> list[str]:
    names = {key.rpartition("/")[2] for key in store.keys(_catalog(cluster_id))}
    ids = (name.removesuffix(_COMPLETE) for name in names if name.endswith(_COMPLETE))
    return sorted(one for one in ids if one + _DOCUMENT in names)


def list_backups(store: ObjectStore, cluster_id: str | None = None) -> list[BackupInfo]:
    """Return the complete backups of one cluster or of all, oldest first. One that is damaged has a `problem`."""
    found = []
    for cluster in [cluster_id] if cluster_id is not None else store.directories(BACKUPS):
        for backup_id in _complete_ids(store, cluster):
            try:
                found.append(read_document(store, _catalog(cluster) + backup_id + _COMPLETE, BackupInfo))
            except ObjectNotFound:
                continue  # It was deleted after the listing.
            except CorruptObject as error:
                found.append(BackupInfo(id=backup_id, cluster_id=cluster, problem=str(error)))
    return sorted(found, key=lambda one: one.id)


def load(store: ObjectStore, cluster_id: str, backup_id: str) -> Backup:
    return read_document(store, _catalog(cluster_id) + backup_id + _DOCUMENT, Backup)


def stage(store: ObjectStore, info: BackupInfo, range_keys: Iterable[str], document: bytes) -> None:
    """Write an encoded `Backup`, once all objects that it needs are found. The backup counts only after `publish`."""
    check_complete(store, range_keys)
    put_verified(store, _catalog(info.cluster_id) + info.id + _DOCUMENT, document)


def publish(store: ObjectStore, info: BackupInfo) -> None:
    """Make a backup count that the cluster has committed. Repeating this, however late, is harmless."""
    put_verified(store, _catalog(info.cluster_id) + info.id + _COMPLETE, layout.encode(info))


def withdraw(store: ObjectStore, cluster_id: str, backup_id: str) -> None:
    """Remove a backup from the catalog. `collect_garbage` deletes its other objects."""
    store.delete([_catalog(cluster_id) + backup_id + suffix for suffix in (_DOCUMENT, _COMPLETE)])


# The objects that backups need.


def tiered_pieces(log: RemoteLog, wanted: Spans) -> Iterator[Piece]:
    """Yield the segments of a remote log that hold the `wanted` offsets, oldest first."""

    def overlap(entry: layout.Entry) -> Spans:
        clipped = (
            (one.partition, max(one.start, wanted[one.partition][0]), min(one.end, wanted[one.partition][1]))
            for one in entry.extents
            if one.partition in wanted
        )
        return {partition: (start, end) for partition, start, end in clipped if start < end}

    for entry in log.walk(lambda entry: bool(overlap(entry))):
        if not entry.level:
            spans = overlap(entry)
            size_bytes = sum(one.size_bytes for one in entry.extents if one.partition in spans)
            yield Piece(log.directory, entry.name, spans, size_bytes)


def pieces_of(store: ObjectStore, range_keys: Iterable[str]) -> Iterator[Piece]:
    for key in range_keys:
        yield from read_document(store, key, RangeBackup).pieces


def missing_objects(store: ObjectStore, pieces: Iterable[Piece]) -> list[str]:
    """Return the keys that the pieces need and the store lacks. Takes one listing per directory."""

    @cache
    def present(directory: str) -> set[str]:
        return set(store.keys(f"{directory}segments/"))

    return sorted({key for piece in pieces for key in piece.keys if key not in present(piece.directory)})


def check_complete(store: ObjectStore, range_keys: Iterable[str]) -> None:
    """Raise ObjectNotFound unless these `RangeBackup`s and all their segments exist."""
    if missing := missing_objects(store, pieces_of(store, range_keys)):
        raise ObjectNotFound(f"{len(missing)} object(s) of the backup are missing, such as {missing[0]}")


def needed_of_topic(store: ObjectStore, cluster_id: str, topic_id: UUID) -> set[str]:
    """Return the keys of a topic's segments that the cluster's complete backups need."""
    prefixes = (
        ranges_prefix(data_directory(cluster_id, one), topic_id) for one in _complete_ids(store, cluster_id)
    )
    range_keys = [key for prefix in prefixes for key in store.keys(prefix) if key.endswith(_DOCUMENT)]
    needed: set[str] = set()
    for range_key in range_keys:
        with contextlib.suppress(ObjectNotFound):  # `collect_garbage` has deleted it since the listing.
            needed.update(key for piece in pieces_of(store, [range_key]) for key in piece.keys)
    return needed


def all_ids(store: ObjectStore, cluster_id: str) -> set[str]:
    """Return the id of every backup of a cluster that has any object, complete or not."""
    listed = (key.rpartition("/")[2].partition(".")[0] for key in store.keys(_catalog(cluster_id)))
    return {*listed, *store.directories(f"{BACKUPS}{cluster_id}/data/")}


def collect_garbage(store: ObjectStore, cluster_id: str, finished: Collection[str]) -> None:
    """Delete the objects of the `finished` backups that no complete backup needs.

    Each of `finished` must be published already or never be. A later backup reuses only what a complete one lists, so
    this is safe however late it runs.
    """
    complete, needed = _complete_ids(store, cluster_id), set()
    for backup_id in complete:
        range_keys = [key for topic in load(store, cluster_id, backup_id).topics for key in topic.ranges]
        needed.update(range_keys)
        needed.update(key for piece in pieces_of(store, range_keys) for key in piece.keys)
    for backup_id in sorted(finished):
        if backup_id not in complete:
            withdraw(store, cluster_id, backup_id)
        store.delete(sorted(set(store.keys(data_directory(cluster_id, backup_id))) - needed))
