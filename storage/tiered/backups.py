"""The jobs with which a controller examines the bucket for `sealog restore`. They only read."""

from __future__ import annotations

import re
from typing import Final, NamedTuple
from uuid import UUID

from storage.tiered import manifest as layout
from storage.tiered.jobs import Bucket, live_bytes
from storage.tiered.manifest import Manifest
from storage.tiered.reader import RemoteLog, is_deleted, latest_commit, load_manifest, read_document
from storage.tiered.store import CorruptObject

_DIRECTORY: Final = re.compile(r"(.+)-([0-9a-f]{32})")


class StoredLog(NamedTuple):
    """A topic's current manifest.

    Attributes:
        name: The manifest's name.
        sizes: The size of each partition in bytes.
        expiry_from_ms: The time from which retention counts for the segment that expires first, if there is any.
    """

    name: str
    manifest: Manifest
    sizes: list[int]
    expiry_from_ms: int | None


def list_stored(bucket: Bucket) -> list[tuple[str, UUID]]:
    """Return the name and id of each topic that has objects and is not marked as deleted, sorted."""
    deleted = set(bucket.store.keys(layout.DELETED))
    matches = (
        _DIRECTORY.fullmatch(name)
        for name in bucket.store.directories(layout.TOPICS)
        if layout.DELETED + name not in deleted
    )
    return sorted(_identity(bucket, match[1], UUID(match[2])) for match in matches if match is not None)


def _identity(bucket: Bucket, name: str, topic_id: UUID) -> tuple[str, UUID]:
    """Complete a name that the directory may have cut."""
    may_be_cut = len(name) == layout.NAME_CHARACTERS
    manifest = load_manifest(bucket.store, layout.topic_directory(name, topic_id)) if may_be_cut else None
    return manifest.topic if manifest is not None else name, topic_id


def examine(directory: str, bucket: Bucket) -> StoredLog | None:
    """Read a topic's current manifest. Returns None if there is none, or if the topic was deleted."""
    name = latest_commit(bucket.store, directory)
    if name is None or is_deleted(bucket.store, directory):
        return None
    key = layout.manifest_key(directory, name)
    manifest = read_document(bucket.store, key, Manifest)
    if manifest.directory != directory:
        raise CorruptObject(f"{key} belongs in {manifest.directory}; a topic's directory cannot be renamed")
    log = RemoteLog(bucket.store, manifest, bucket.load)
    oldest = (next(log.segments(partition), None) for partition in range(len(manifest.partitions)))
    expiry_from_ms = min((found[1].newest_ms for found in oldest if found is not None), default=None)
    return StoredLog(name, manifest, live_bytes(log), expiry_from_ms)
