"""Reads topics from the bucket alone. Brokers, `sealog restore` and the Spark connector all use this module.

    store = open_store("s3://bucket/prefix")
    for manifest in list_topics(store):
        log = RemoteLog(store, manifest)
        for entry, extent in log.segments(partition=0, start=1000):
            for found in download(store, manifest.directory, entry.name, 0, 1000, extent.end, committed=True):
                ...

Everything blocks, verifies checksums, and may raise `StoreError`. Retention can delete an object after a manifest
was read; that raises `ObjectNotFound`.
"""

from __future__ import annotations

import re
import struct
from bisect import bisect_right
from collections.abc import Callable, Iterable, Iterator, Sequence
from typing import Any, Final, NamedTuple, TypeVar, cast

from crc32c import crc32c
from msgspec import Struct

from storage.tiered import manifest as layout
from storage.tiered.manifest import Block, Entry, Extent, Manifest, Page, SegmentIndex
from storage.tiered.store import CorruptObject, ObjectNotFound, ObjectStore
from wire.records import search
from wire.records.batch import TRANSACTIONAL_BIT
from wire.records.search import TimedOffset

T = TypeVar("T")

READ_BYTES: Final = 8 << 20
"""`download` requests adjacent blocks together, up to this size."""
_LOAD_ATTEMPTS: Final = 5
_COMMIT_NAME: Final = re.compile(r"[0-9]{20}-[0-9a-f]+")
_BATCH_HEAD: Final = struct.Struct(">qi9xhi8xqq")
"""Base offset, length, attributes, last offset delta, max timestamp, producer id."""
_LENGTH_END: Final = 12


class RemoteBatch(Struct, frozen=True, gc=False):
    """A record batch as clients receive it, and whether its transaction was aborted."""

    base_offset: int
    last_offset: int
    max_timestamp: int
    is_aborted: bool
    data: memoryview
    position: int
    """Where `data` starts in the result of `read_blocks`."""


class Download(NamedTuple):
    """The bytes of one request, the wanted batches in them, and the offset that follows the last block."""

    data: bytes | memoryview
    batches: list[RemoteBatch]
    end: int


def read_document(store: ObjectStore, key: str, kind: type[T]) -> T:
    return layout.decode(bytes(store.get(key)), kind, key)


def latest_commit(store: ObjectStore, directory: str) -> str | None:
    """Return the name of the topic's current manifest, or None if it has none."""
    names = (key.rpartition("/")[2] for key in store.keys(f"{directory}commits/"))
    return max(filter(_COMMIT_NAME.fullmatch, names), default=None)


def load_manifest(store: ObjectStore, directory: str, *, even_if_deleted: bool = False) -> Manifest | None:
    """Return the current manifest in a `topic_directory`, or None if there is none or the topic was deleted."""
    for attempts_left in reversed(range(_LOAD_ATTEMPTS)):
        name = latest_commit(store, directory)
        if name is None or (not even_if_deleted and is_deleted(store, directory)):
            return None
        try:
            return read_document(store, layout.manifest_key(directory, name), Manifest)
        except ObjectNotFound:
            # A broker committed a newer manifest and deleted this one after the listing.
            if not attempts_left:
                raise
    raise AssertionError("unreachable")


def is_deleted(store: ObjectStore, directory: str) -> bool:
    try:
        store.get(layout.deleted_key(directory))
    except ObjectNotFound:
        return False
    return True


def list_topics(store: ObjectStore, wanted: Callable[[str], bool] = lambda _: True) -> list[Manifest]:
    """Return the current manifests of the tiered topics whose names are `wanted`, sorted by name and age.

    A name can appear twice if a topic was deleted and created again, and the brokers have not yet marked the old one
    as deleted. The later manifest is then the topic's current one.
    """
    found = []
    for name in store.directories(layout.TOPICS):
        topic = name.rpartition("-")[0]
        if len(topic) == layout.NAME_CHARACTERS or wanted(topic):
            manifest = load_manifest(store, f"{layout.TOPICS}{name}/")
            if manifest is not None and manifest.config.get("remote.storage.enable") == "true":
                found.append(manifest)
    return sorted((one for one in found if wanted(one.topic)), key=lambda one: (one.topic, one.written_ms))


class RemoteLog:
    """One version of a topic's remote log. Pages are read on demand, so memory does not grow with the history.

    Args:
        load: Replaces `read_document(store, key, kind)`, for callers that cache documents.
    """

    def __init__(
        self, store: ObjectStore, manifest: Manifest, load: Callable[[str, type[Any]], Any] | None = None
    ) -> None:
        self.store = store
        self.manifest = manifest
        self.directory = manifest.directory
        self._load = load or (lambda key, kind: read_document(store, key, kind))

    def children(self, page: Entry) -> Sequence[Entry]:
        return cast(Page, self._load(layout.entry_key(self.directory, page), Page)).entries

    def index(self, segment: Entry) -> SegmentIndex:
        return cast(SegmentIndex, self._load(layout.entry_key(self.directory, segment), SegmentIndex))

    def walk(self, wanted: Callable[[Entry], bool]) -> Iterator[Entry]:
        """Yield the live pages and segments that are `wanted`, oldest first. Other pages are not read."""

        def visit(entries: Iterable[Entry]) -> Iterator[Entry]:
            for entry in entries:
                if self.manifest.is_live(entry) and wanted(entry):
                    yield entry
                    if entry.level:
                        yield from visit(self.children(entry))

        return visit(self.manifest.entries)

    def segments(
        self, partition: int, start: int = 0, end: int | None = None, min_timestamp: int | None = None
    ) -> Iterator[tuple[Entry, Extent]]:
        """Yield a partition's live segments that overlap offsets `start` to `end` (exclusive), in offset order.

        Args:
            min_timestamp: Skip segments whose records are all older.
        """
        start = max(start, self.manifest.partitions[partition].start)

        def overlaps(entry: Entry) -> bool:
            extent = entry.extent(partition)
            return (
                extent is not None
                and extent.end > start
                and (end is None or extent.start < end)
                and (min_timestamp is None or extent.max_timestamp >= min_timestamp)
            )

        for entry in self.walk(overlaps):
            if not entry.level:
                yield entry, cast(Extent, entry.extent(partition))

    def offset_for_timestamp(
        self, partition: int, timestamp_ms: int, start: int = 0, end: int | None = None
    ) -> TimedOffset | None:
        """Find the first record at or after a time, within offsets `start` to `end`. It may be an aborted one."""
        start = max(start, self.manifest.partitions[partition].start)
        for entry, _ in self.segments(partition, start, end, timestamp_ms):
            for block in self.index(entry).partitions[partition].blocks:
                if block.end <= start or block.max_timestamp < timestamp_ms:
                    continue
                for batch in self._batches(entry, block):
                    if batch.last_offset >= start and batch.max_timestamp >= timestamp_ms:
                        found = search.first_at_or_after(batch.data, timestamp_ms, start)
                        if found is not None:
                            return found if end is None or found.offset < end else None
        return None

    def max_timestamp(self, partition: int, start: int = 0) -> TimedOffset | None:
        """Find the first record with the largest timestamp at or after offset `start` (KIP-734)."""
        start = max(start, self.manifest.partitions[partition].start)
        largest = -1

        def may_exceed(entry: Entry) -> bool:
            nonlocal largest
            extent = entry.extent(partition)
            if extent is None or extent.end <= start:
                return False
            if extent.start >= start:
                largest = max(largest, extent.max_timestamp)
            return extent.start < start

        # The summary of an entry that contains `start` may describe a deleted record, so look inside it.
        for entry in self.walk(may_exceed):
            for block in () if entry.level else self.index(entry).partitions[partition].blocks:
                if block.start >= start:
                    largest = max(largest, block.max_timestamp)
                elif block.end > start:
                    for batch in self._batches(entry, block):
                        found = search.with_max_timestamp(batch.data, start)
                        largest = max(largest, found.timestamp if found is not None else -1)
        return self.offset_for_timestamp(partition, largest, start) if largest >= 0 else None

    def aborted_within(self, partition: int, start: int, end: int) -> Iterator[tuple[int, int, int]]:
        """Yield (producer id, first, last) of the aborted ranges that overlap offsets `start` to `end`, exclusive."""
        for entry, _ in self.segments(partition, start, end):
            aborted = self.index(entry).partitions[partition].aborted
            yield from (one for one in aborted if one[2] >= start and one[1] < end)

    def _batches(self, segment: Entry, block: Block) -> Iterator[RemoteBatch]:
        return split_batches(read_blocks(self.store, layout.data_key(self.directory, segment.name), [block]))


def read_blocks(store: ObjectStore, key: str, blocks: Sequence[Block]) -> bytes | memoryview:
    """Read and verify adjacent blocks with one request. The result is a plain sequence of record batches."""
    first = blocks[0].position
    data = store.get(key, first, sum(block.size_bytes for block in blocks))
    for block in blocks:
        piece = memoryview(data)[block.position - first :][: block.size_bytes]
        if len(piece) != block.size_bytes or crc32c(piece) != block.crc:
            raise CorruptObject(f"{key} does not match its checksum at byte {block.position}")
    return data


def split_batches(
    data: bytes | memoryview, aborted: Iterable[tuple[int, int, int]] = ()
) -> Iterator[RemoteBatch]:
    """Yield the batches in the result of `read_blocks`. `aborted` is `PartitionBlocks.aborted`."""
    by_producer: dict[int, tuple[list[int], list[int]]] = {}
    for producer_id, first, last in sorted(aborted):
        firsts, lasts = by_producer.setdefault(producer_id, ([], []))
        firsts.append(first)
        lasts.append(last)
    view, at = memoryview(data), 0
    while at < len(view):
        base_offset, length, attributes, delta, timestamp, producer_id = _BATCH_HEAD.unpack_from(view, at)
        is_aborted = False
        if attributes & TRANSACTIONAL_BIT and producer_id in by_producer:
            firsts, lasts = by_producer[producer_id]
            number = bisect_right(firsts, base_offset) - 1
            is_aborted = number >= 0 and lasts[number] >= base_offset
        end = at + _LENGTH_END + length
        yield RemoteBatch(base_offset, base_offset + delta, timestamp, is_aborted, view[at:end], at)
        at = end


def download(
    store: ObjectStore, directory: str, segment: str, partition: int, start: int, end: int, *, committed: bool
) -> Iterator[Download]:
    """Read a partition's batches in one segment that overlap offsets `start` to `end` (exclusive), request by request.

    The first and last batch may contain records outside those offsets.

    Args:
        directory: `Manifest.directory`.
        segment: `Entry.name`.
        committed: Omit aborted batches, as a read_committed consumer does.
    """
    index = read_document(store, layout.index_key(directory, segment), SegmentIndex)
    stored = index.partitions[partition]
    groups: list[list[Block]] = []
    for block in stored.blocks:
        if block.end > start and block.start < end:
            if not groups or block.position + block.size_bytes - groups[-1][0].position > READ_BYTES:
                groups.append([])
            groups[-1].append(block)
    for group in groups:
        data = read_blocks(store, layout.data_key(directory, segment), group)
        batches = [
            batch
            for batch in split_batches(data, stored.aborted)
            if batch.last_offset >= start and batch.base_offset < end and not (committed and batch.is_aborted)
        ]
        yield Download(data, batches, group[-1].end)
