"""The documents that describe a topic in the bucket, and the keys of all objects.

    topics/<name>-<topic id>/
        commits/<version>-<nonce>                           empty; the highest one names the current manifest
        manifests/<version>-<nonce>.json                    `Manifest`
        pages/<version>-<nonce>-<level>.json                `Page`
        segments/<version>-<partition>-<offset>-<nonce>.log    record batches, grouped by partition
        segments/<version>-<partition>-<offset>-<nonce>.json   `SegmentIndex`
    deleted/<name>-<topic id>                               empty; the topic was deleted

Every writer picks a new random nonce, so no object is ever overwritten with other content. Documents are JSON in an
envelope with a format version and a CRC32C. See docs/internals/tiered-storage.md, "Bucket format".
"""

from __future__ import annotations

from bisect import bisect_left
from typing import Final, TypeVar
from uuid import UUID

import msgspec
from crc32c import crc32c
from msgspec import Struct

from storage.tiered.store import CorruptObject

FORMAT_VERSION: Final = 1
TOPICS: Final = "topics/"
DELETED: Final = "deleted/"
NAME_CHARACTERS: Final = 222
"""A topic's directory has this much of its name, because file systems and MinIO allow 255 bytes per key component."""
OWNER_SHIFT: Final = 32
"""An unsafe recovery increments the version's bits above this one, which fences the previous cluster."""

T = TypeVar("T")


class Extent(Struct, frozen=True, array_like=True):
    """What a segment, or all segments below a page, hold of one partition: offsets `start` to `end`, exclusive."""

    partition: int
    start: int
    end: int
    size_bytes: int
    max_timestamp: int
    """The largest record timestamp, or -1 if no record has one."""
    newest_ms: int
    """The time from which retention counts. It exceeds `max_timestamp` only if some records have no timestamp."""


class Entry(Struct, frozen=True):
    """A reference to a segment (`level` 0) or to a page of entries of the level below."""

    name: str
    level: int
    extents: tuple[Extent, ...]
    """Sorted by partition."""

    def extent(self, partition: int) -> Extent | None:
        at = bisect_left(self.extents, partition, key=lambda extent: extent.partition)
        return (
            self.extents[at] if at < len(self.extents) and self.extents[at].partition == partition else None
        )


class Page(Struct, frozen=True):
    """Older entries that were moved out of the manifest, oldest first."""

    entries: tuple[Entry, ...]


class PartitionState(Struct, frozen=True):
    """One partition in a manifest. The bucket holds offsets `start` to `end`, exclusive, without gaps."""

    start: int = 0
    """The log start offset. Segments may still contain deleted records below it."""
    end: int = 0
    """The next offset to upload. At least `start`."""
    high_watermark: int = 0
    """The high watermark at `observed_ms`. Offsets from `end` up to it were on the brokers only."""
    observed_ms: int = 0


class Manifest(Struct, frozen=True, kw_only=True):
    """One version of a topic's remote log."""

    topic: str
    topic_id: UUID
    cluster_id: str
    version: int
    written_ms: int
    config: dict[str, str]
    """The topic's settings that differ from the defaults."""
    replication_factor: int
    ranges: tuple[tuple[int, int], ...]
    """The first and last partition of each range."""
    partitions: tuple[PartitionState, ...]
    entries: tuple[Entry, ...] = ()
    """Oldest first, so each partition's extents are in offset order."""
    min_segment_version: int = 0
    """A segment whose upload began at an earlier version can no longer be added."""

    @property
    def directory(self) -> str:
        return topic_directory(self.topic, self.topic_id)

    def is_live(self, entry: Entry) -> bool:
        """Whether the entry holds any record at or above a log start offset."""
        return any(extent.end > self.partitions[extent.partition].start for extent in entry.extents)


class Block(Struct, frozen=True, array_like=True):
    """Consecutive whole record batches of one partition, with offsets `start` to `end`, exclusive."""

    start: int
    end: int
    position: int
    size_bytes: int
    crc: int
    max_timestamp: int


class PartitionBlocks(Struct, frozen=True):
    """One partition in a segment."""

    blocks: tuple[Block, ...]
    aborted: tuple[tuple[int, int, int], ...]
    """(producer id, first, last): the producer's transactional batches that start in first..last are aborted."""


class SegmentIndex(Struct, frozen=True, kw_only=True):
    """The contents of a segment's `.log` object, and the local segment that it was copied from."""

    segment_id: int
    parents: tuple[int, ...]
    """The ids of the preceding local segments. A merge has several, and the children of a split share one."""
    first_partition: int
    last_partition: int
    partitions: dict[int, PartitionBlocks]


class _Envelope(Struct):
    format: int
    crc32c: int
    body: msgspec.Raw


def encode(document: Struct) -> bytes:
    body = msgspec.json.encode(document)
    return msgspec.json.encode(_Envelope(FORMAT_VERSION, crc32c(body), msgspec.Raw(body)))


def decode(data: bytes, kind: type[T], key: str) -> T:
    """Decode the document stored at `key`. Raises CorruptObject."""
    try:
        envelope = msgspec.json.decode(data, type=_Envelope)
        if envelope.format != FORMAT_VERSION:
            raise CorruptObject(
                f"{key} has format version {envelope.format}, and this program reads version {FORMAT_VERSION}"
            )
        if crc32c(envelope.body) != envelope.crc32c:
            raise CorruptObject(f"{key} does not match its checksum")
        return msgspec.json.decode(envelope.body, type=kind)
    except (msgspec.DecodeError, UnicodeDecodeError) as error:
        raise CorruptObject(f"{key} is damaged: {error}") from error


def topic_directory(topic: str, topic_id: UUID) -> str:
    return f"{TOPICS}{topic[:NAME_CHARACTERS]}-{topic_id.hex}/"


def deleted_key(directory: str) -> str:
    return DELETED + directory.removeprefix(TOPICS).rstrip("/")


def manifest_name(version: int, nonce: str) -> str:
    return f"{version:020d}-{nonce}"


def segment_name(version: int, partition: int, offset: int, nonce: str) -> str:
    """Name a segment after the manifest version at which its upload began, and its first partition and offset."""
    return f"{version:020d}-{partition}-{offset}-{nonce}"


def version_of(name: str) -> int:
    """Return the version in the name of a commit, manifest, page or segment."""
    return int(name[:20])


def next_owner(version: int) -> int:
    """Return the version at which a cluster continues when it takes over a remote log from another one."""
    return ((version >> OWNER_SHIFT) + 1) << OWNER_SHIFT


def commit_key(directory: str, name: str) -> str:
    return f"{directory}commits/{name}"


def manifest_key(directory: str, name: str) -> str:
    return f"{directory}manifests/{name}.json"


def entry_key(directory: str, entry: Entry) -> str:
    """Return the key of an entry's `Page` or `SegmentIndex`."""
    return f"{directory}{'pages' if entry.level else 'segments'}/{entry.name}.json"


def index_key(directory: str, name: str) -> str:
    return entry_key(directory, Entry(name, 0, ()))


def data_key(directory: str, name: str) -> str:
    return f"{directory}segments/{name}.log"
