"""Reads a backup or a remote log as the batches that a restore appends. Nothing here writes to the store.

Restored batches keep their offsets and lose their producers, so the new log has no transactions to resolve and no
producer of the old cluster can continue in it. Every function that takes a store may raise `StoreError`.
"""

from __future__ import annotations

from collections.abc import Collection, Iterable, Iterator
from typing import Final, NamedTuple

from storage.log.partition_transactions import PartitionTransactions
from storage.tiered import backups, reader
from storage.tiered import manifest as layout
from storage.tiered.backups import Piece, RangeBackup, TopicBackup
from storage.tiered.jobs import live_bytes
from storage.tiered.manifest import Manifest
from storage.tiered.reader import RemoteLog
from storage.tiered.store import CorruptObject, ObjectNotFound, ObjectStore
from wire.admin.snapshots import Excluded
from wire.records.batch import BATCH_HEADER_SIZE, TRANSACTIONAL_BIT, BatchHeader, pack_batch, parse_header
from wire.records.encoding import build_batch, iterate_records

MAX_GAP: Final = 1 << 30
"""The most offsets that one empty batch spans."""


class StoredLog(NamedTuple):
    """A tiered topic's current manifest, and the same topic as a source to restore."""

    manifest: Manifest
    topic: TopicBackup


def stored_logs(store: ObjectStore, wanted: Collection[str]) -> list[StoredLog]:
    """Return the tiered topics with these names or hexadecimal ids, even deleted ones, or else all live ones.

    The topic whose manifest was written last comes last.
    """
    found, prefixes = [], {name[: layout.NAME_CHARACTERS] for name in wanted}
    for entry in store.directories(layout.TOPICS):
        name, _, topic_id = entry.rpartition("-")
        if wanted and name not in prefixes and topic_id not in wanted:
            continue
        directory = f"{layout.TOPICS}{entry}/"
        manifest = reader.load_manifest(store, directory, even_if_deleted=bool(wanted))
        if manifest is None or manifest.config.get("remote.storage.enable") != "true":
            continue
        if manifest.directory != directory:
            raise CorruptObject(f"{directory} belongs in {manifest.directory}; it cannot be renamed")
        if not wanted or manifest.topic in wanted or topic_id in wanted:
            found.append(StoredLog(manifest, describe(RemoteLog(store, manifest))))
    return sorted(found, key=lambda one: one.manifest.written_ms)


def describe(log: RemoteLog) -> TopicBackup:
    manifest = log.manifest
    oldest = (next(log.segments(partition), None) for partition in range(len(manifest.partitions)))
    return TopicBackup(
        topic=manifest.topic,
        topic_id=manifest.topic_id,
        config=manifest.config,
        replication_factor=manifest.replication_factor,
        spans={index: (state.start, state.end) for index, state in enumerate(manifest.partitions)},
        size_bytes=sum(live_bytes(log)),
        oldest_ms=min((found[1].newest_ms for found in oldest if found is not None), default=None),
    )


def ranges_of(store: ObjectStore, topic: TopicBackup) -> list[RangeBackup]:
    """Return where a topic's records are."""
    if topic.ranges:
        return [reader.read_document(store, key, RangeBackup) for key in topic.ranges]
    directory = layout.topic_directory(topic.topic, topic.topic_id)
    manifest = reader.load_manifest(store, directory, even_if_deleted=True)
    if manifest is None:
        raise ObjectNotFound(f"{directory} has no manifest")
    return [RangeBackup([], list(backups.tiered_pieces(RemoteLog(store, manifest), topic.spans)))]


def missing_objects(store: ObjectStore, topics: Iterable[TopicBackup]) -> list[str]:
    pieces = (piece for topic in topics for one in ranges_of(store, topic) for piece in one.pieces)
    return backups.missing_objects(store, pieces)


def verify(store: ObjectStore, piece: Piece) -> str | None:
    """Read a piece and check its checksums. Returns what is missing or damaged, if anything."""
    try:
        for partition, span in piece.spans.items():
            for _ in reader.download(store, piece.directory, piece.name, partition, *span, committed=False):
                pass
    except (ObjectNotFound, CorruptObject) as error:
        return str(error)
    return None


def read_batches(
    store: ObjectStore, piece: Piece, partition: int, start: int, excluded: Excluded
) -> list[bytes]:
    """Return a few MiB of batches that cover a piece's offsets from `start` on without a gap. There is at least one."""
    first, end = piece.spans[partition]
    downloads = reader.download(
        store, piece.directory, piece.name, partition, max(first, start), end, committed=True
    )
    found = next(downloads, reader.Download(b"", [], end))
    left_out = PartitionTransactions()
    for one in excluded:
        left_out.add_aborted(*one)
    batches: list[bytes] = []
    for batch in found.batches:
        header = parse_header(batch.data)
        if not (header.is_transactional and left_out.is_aborted(header.producer_id, header.base_offset)):
            batches += empty_batches(start, header.base_offset)
            batches.append(_without_producer(header, batch.data, start))
            start = header.last_offset + 1
    return [*batches, *empty_batches(start, min(found.end, end))]


def empty_batches(start: int, end: int) -> Iterator[bytes]:
    """Yield batches without records that take the offsets `start` to `end`, exclusive. Compaction leaves such too."""
    for first in range(start, end, MAX_GAP):
        delta = min(end - first, MAX_GAP) - 1
        yield pack_batch(
            b"", record_count=0, base_offset=first, last_offset_delta=delta, base_timestamp=0, max_timestamp=0
        )


def _without_producer(header: BatchHeader, data: memoryview, start: int) -> bytes:
    attributes = header.attributes & ~TRANSACTIONAL_BIT
    if header.base_offset < start:
        # DeleteRecords has put the log start offset inside this batch.
        kept = [record for record in iterate_records(data) if record.offset >= start]
        return build_batch(
            kept,
            compression=header.compression if kept else 0,
            base_offset=start,
            attributes=attributes,
            keep_offsets=True,
            last_offset=header.last_offset,
        )
    return pack_batch(
        data[BATCH_HEADER_SIZE:],
        record_count=header.record_count,
        base_offset=header.base_offset,
        attributes=attributes,
        last_offset_delta=header.last_offset_delta,
        base_timestamp=header.base_timestamp,
        max_timestamp=header.max_timestamp,
    )
