"""Writes new versions of a topic's manifest, and deletes the objects that no version needs any more.

A new version takes three steps. `stage` writes it under a unique name. The caller then commits that name in the
cluster's metadata store, on condition that no other writer has committed the version. `publish` finally tells readers
of the bucket. See docs/internals/tiered-storage.md, "Committing a manifest" and "Deleting objects".
"""

from __future__ import annotations

import re
from collections.abc import Iterable, Sequence
from typing import Final
from uuid import UUID

from msgspec.structs import replace

from storage.tiered import backups
from storage.tiered import manifest as layout
from storage.tiered.manifest import Entry, Extent, Manifest, Page, PartitionState
from storage.tiered.reader import RemoteLog, is_deleted, latest_commit
from storage.tiered.store import ObjectStore, StoreError
from storage.tiered.upload import put_verified

PAGE_ENTRIES: Final = 32
"""This many entries of one level are moved into a page, so a manifest grows with the logarithm of the history."""
_NAME: Final = re.compile(
    r"(commits|manifests|pages|segments)/([0-9]{20})-(?:([0-9]+)-([0-9]+)-)?[0-9a-f]+\b"
)


class Fenced(StoreError):
    """Another cluster was formed from this one by an unsafe recovery, and now owns the topic's objects."""


class Superseded(StoreError):
    """The bucket already has a commit with the version that was to be written, or with a later one."""


def can_append(manifest: Manifest, segment: Entry) -> bool:
    """Whether a segment continues the remote log. Once this is False for a segment, it stays False.

    A segment may leave a gap only below the log start offset, so the caller raises the starts first.
    """
    return layout.version_of(segment.name) >= manifest.min_segment_version and all(
        extent.start >= manifest.partitions[extent.partition].end for extent in segment.extents
    )


def with_starts(manifest: Manifest, starts: Iterable[tuple[int, int]]) -> Manifest:
    """Raise the log start offsets of the given (partition, offset) pairs, and drop the entries below them."""
    partitions = list(manifest.partitions)
    for partition, offset in starts:
        state = partitions[partition]
        partitions[partition] = replace(state, start=max(state.start, offset), end=max(state.end, offset))
    manifest = replace(manifest, partitions=tuple(partitions))
    return replace(manifest, entries=tuple(filter(manifest.is_live, manifest.entries)))


def with_segment(manifest: Manifest, segment: Entry) -> Manifest:
    """Append a segment for which `can_append` holds. If it leaves a gap, the log starts after the gap."""
    gaps = [
        (extent.partition, extent.start)
        for extent in segment.extents
        if extent.start > manifest.partitions[extent.partition].end
    ]
    manifest = with_starts(manifest, gaps)
    partitions = list(manifest.partitions)
    for extent in segment.extents:
        partitions[extent.partition] = replace(partitions[extent.partition], end=extent.end)
    return replace(manifest, partitions=tuple(partitions), entries=(*manifest.entries, segment))


def emptied(manifest: Manifest) -> Manifest:
    """Drop the whole remote log. Uploads that are under way can no longer be added."""
    return replace(
        manifest,
        entries=(),
        partitions=(PartitionState(),) * len(manifest.partitions),
        min_segment_version=manifest.version,
    )


def stage(store: ObjectStore, manifest: Manifest, nonce: str) -> str:
    """Write a manifest, and any new pages, under names that no other writer uses. Returns the manifest's name."""
    name = layout.manifest_name(manifest.version, nonce)
    entries = list(manifest.entries)
    while len(tail := entries[-PAGE_ENTRIES:]) == PAGE_ENTRIES and tail[0].level == tail[-1].level:
        level = tail[0].level + 1
        page = Entry(f"{name}-{level}", level, _summarize(tail))
        put_verified(store, layout.entry_key(manifest.directory, page), layout.encode(Page(tuple(tail))))
        entries[-PAGE_ENTRIES:] = [page]
    document = layout.encode(replace(manifest, entries=tuple(entries)))
    put_verified(store, layout.manifest_key(manifest.directory, name), document)
    return name


def _summarize(entries: Sequence[Entry]) -> tuple[Extent, ...]:
    merged: dict[int, Extent] = {}
    for extent in (extent for entry in entries for extent in entry.extents):
        known = merged.get(extent.partition)
        merged[extent.partition] = (
            extent
            if known is None
            else replace(
                known,
                end=extent.end,
                size_bytes=known.size_bytes + extent.size_bytes,
                max_timestamp=max(known.max_timestamp, extent.max_timestamp),
                newest_ms=max(known.newest_ms, extent.newest_ms),
            )
        )
    return tuple(extent for _, extent in sorted(merged.items()))


def check_owner(store: ObjectStore, directory: str, version: int) -> str | None:
    """Return the latest commit. Raise `Fenced` if another cluster has taken over the topic since manifest `version`."""
    latest = latest_commit(store, directory)
    if latest is not None and layout.version_of(latest) >> layout.OWNER_SHIFT > version >> layout.OWNER_SHIFT:
        raise Fenced(
            f"{directory} was taken over by a recovered cluster, so this cluster no longer writes to it"
        )
    return latest


def check_unwritten(store: ObjectStore, directory: str, version: int) -> None:
    """Like `check_owner`, but also raise `Superseded` if manifest `version` has been committed already.

    Two copies of a data directory have the same owner number. If both committed,
    each one's sweep would delete the other's objects.
    """
    latest = check_owner(store, directory, version)
    if latest is not None and layout.version_of(latest) >= version:
        raise Superseded(
            f"{directory} has a newer manifest than this node knows; another cluster may be writing to it"
        )


def publish(store: ObjectStore, directory: str, name: str) -> None:
    """Make a committed manifest visible to readers of the bucket. Repeating this, however late, is harmless."""
    store.put(layout.commit_key(directory, name), [])


def sweep(log: RemoteLog, name: str) -> bool:
    """Delete the objects that neither the committed manifest `name` nor any later one can need.

    This is safe with any committed manifest, however old, so a deposed leader may run it. The caller must have seen
    a moment after that commit at which no backup was running.

    Returns:
        False if a backup keeps some of them, so that the sweep has to be repeated.
    """
    store, directory, manifest = log.store, log.directory, log.manifest
    publish(store, directory, name)
    candidates = [key for key in store.keys(directory) if _is_decided(manifest, key.removeprefix(directory))]
    # After the listing, so that it cannot contain objects of a cluster that took over the topic meanwhile.
    check_owner(store, directory, manifest.version)
    needed = {layout.commit_key(directory, name), layout.manifest_key(directory, name)}
    for entry in log.walk(lambda _: True):
        needed.update((layout.entry_key(directory, entry), layout.data_key(directory, entry.name)))
    unused = set(candidates) - needed
    kept = _backed_up(store, unused, manifest.cluster_id, manifest.topic_id)
    store.delete(sorted(unused - kept))  # commits sort before their manifests
    return not kept


def _backed_up(store: ObjectStore, keys: set[str], cluster_id: str, topic_id: UUID) -> set[str]:
    has_segments = any("/segments/" in key for key in keys)
    return keys & backups.needed_of_topic(store, cluster_id, topic_id) if has_segments else set()


# fault point: tiering.is-decided
def _is_decided(manifest: Manifest, key: str) -> bool:
    """Whether no later manifest can refer to the object, unless `manifest` does."""
    parsed = _NAME.match(key)
    if parsed is None or int(parsed[2]) > manifest.version:
        return False
    if parsed[1] != "segments" or int(parsed[2]) < manifest.min_segment_version:
        return True
    if parsed[3] is None or int(parsed[3]) >= len(manifest.partitions):
        return False
    return int(parsed[4]) < manifest.partitions[int(parsed[3])].end


def mark_deleted(store: ObjectStore, directory: str, name: str) -> bool:
    """Tell readers of the bucket that a topic is deleted, unless another cluster uses it. Returns whether it did.

    Args:
        name: The last manifest that this cluster has committed, or "" if there is none. Any other commit that is not
            older comes from another cluster.
    """
    if not _is_own(store, directory, name):
        return False
    if name:
        publish(store, directory, name)
    store.put(layout.deleted_key(directory), [])
    return True


def purge(store: ObjectStore, directory: str, name: str, cluster_id: str, topic_id: UUID) -> bool:
    """Delete the objects of a topic that `mark_deleted` has marked.

    Returns:
        False if a backup needs any of them. Nothing is deleted then, because the next attempt would delete again what
        an operator has put back from the bucket's versioning.
    """
    if not _is_own(store, directory, name):
        return True
    keys = set(store.keys(directory))
    if _backed_up(store, keys, cluster_id, topic_id):
        return False
    store.delete(sorted(keys))
    return True


def discard_if_purged(store: ObjectStore, directory: str, name: str) -> None:
    """Delete a segment or a manifest that was just written, and raise StoreError, if it came too late for `purge`."""
    if is_deleted(store, directory) and latest_commit(store, directory) is None:
        store.delete([key for key in store.keys(directory) if f"/{name}" in key])
        raise StoreError(f"{directory} belongs to a deleted topic")


def _is_own(store: ObjectStore, directory: str, name: str) -> bool:
    latest = latest_commit(store, directory) or name
    return latest == name or (bool(name) and layout.version_of(latest) < layout.version_of(name))
