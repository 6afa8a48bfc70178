"""Dumps segment files and sidecars as plain objects, one per line of output.

Every object has a "kind": segment, partition, batch, record, put, delete, entry, outcomes or problem. Positions and
sizes are in bytes, and times in milliseconds since the epoch. Damage raises no exception: it is reported as a problem
with its position.
"""

from __future__ import annotations

import base64
from collections.abc import Callable, Iterator, Mapping
from dataclasses import dataclass
from typing import Any

from broker.cli.dump import journal_changes, raft_entries
from broker.coordinator import shard_log
from broker.replicas.raft.metadata_log import METADATA_TOPIC_ID, SNAPSHOT_KEY
from broker.security.audit import REDACTED
from broker.security.records import USERS
from storage.io.disk import Disk
from storage.log.sealed import skip_aborted
from storage.segment.cache import SegmentCache
from storage.segment.format import ENTRY_HEADER_BYTES, HEADER_BLOCK_BYTES, CorruptLog
from storage.segment.producers import active_producers
from storage.segment.scan import ControlEntry, ScannedEntry, Scanner
from storage.segment.segment_file import Segment
from storage.segment.sidecar import Sidecar, decode_sidecar, read_sidecar
from txn.store.replicated import Image, decode_batch
from wire.errors import KafkaError
from wire.records.encoding import iterate_records

Item = dict[str, Any]

COMPRESSIONS = {0: "none", 1: "gzip", 2: "snappy", 3: "lz4", 4: "zstd"}

Outcomes = Callable[[ScannedEntry], str]
"""Returns the outcome of an entry's transaction."""


@dataclass(slots=True)
class Wanted:
    """The output filter. `left` is the number of batches still to show, or None for no limit."""

    partition: int | None = None
    from_offset: int = 0
    left: int | None = None
    records: bool = False

    def takes(self, entry: ScannedEntry) -> bool:
        return self.partition in (None, entry.partition) and entry.header.last_offset >= self.from_offset


def problem(path: str, position: int, reason: str, *, damaged: bool = True) -> Item:
    return {"kind": "problem", "path": path, "position": position, "reason": reason, "damaged": damaged}


def dump_segment(
    disk: Disk, path: str, wanted: Wanted, outcomes: Outcomes, *, of_shards: bool = False
) -> Iterator[Item]:
    """Yield a segment's header, footer and entries. Raises OSError.

    Args:
        of_shards: The segment holds coordinator shards, whose records are shown as puts and deletes.
    """
    try:
        segment = Segment.open_path(disk, path, SegmentCache())
    except CorruptLog as error:
        yield problem(path, error.position, error.reason)
        return
    try:
        settled = None
        try:
            settled = read_sidecar(disk, path, segment.salt)
        except CorruptLog as error:
            yield problem(error.path, error.position, error.reason)
        yield _header(segment, settled)
        if segment.state == "SEALED":
            if wanted.partition is not None and not _may_hold(segment, wanted):
                return
            yield from _footer(segment, settled, wanted)
        yield from _entries(segment, settled, wanted, outcomes, of_shards)
    finally:
        segment.close()


def _may_hold(segment: Segment, wanted: Wanted) -> bool:
    index = segment.indexes.get(wanted.partition if wanted.partition is not None else -1)
    return index is not None and index.end_offset > wanted.from_offset


def _header(segment: Segment, settled: Sidecar | None) -> Item:
    header = segment.header
    return {
        "kind": "segment",
        "path": segment.path,
        "topic": settled.owner.topic if settled is not None else None,
        "topic_id": header.topic_id.hex,
        "segment": header.segment_id,
        "generation": header.generation,
        "first": header.first,
        "last": header.last,
        "term": header.term,
        "created_ms": header.created_ms,
        "parents": list(header.parents),
        "state": "SEALED" if segment.state == "SEALED" else "ACTIVE",
        "settled": settled is not None,
        "size_bytes": segment.file_size,
        "footer_position": segment.end if segment.state == "SEALED" else None,
        "log": raft_entries.numbers(segment),
    }


def _footer(segment: Segment, settled: Sidecar | None, wanted: Wanted) -> Iterator[Item]:
    try:
        producers = dict(segment.load_producers())
    except CorruptLog as error:
        yield problem(error.path, error.position, error.reason)
        producers = {}
    for number, index in sorted(segment.indexes.items()):
        if wanted.partition not in (None, number):
            continue
        outcomes = settled.partitions.get(number) if settled is not None else None
        yield {
            "kind": "partition",
            "partition": number,
            "start_offset": index.start_offset,
            "end_offset": index.end_offset,
            "max_timestamp_ms": index.max_timestamp,
            "size_bytes": index.size_bytes,
            "runs": index.runs,
            "terms": [list(epoch) for epoch in index.epochs],
            "producers": len(active_producers(producers.get(number, ()))),
            "settled_from": outcomes.first if outcomes is not None else None,
            "aborted": [list(one) for one in outcomes.aborted] if outcomes is not None else None,
        }


def _entries(
    segment: Segment, settled: Sidecar | None, wanted: Wanted, outcomes: Outcomes, of_shards: bool
) -> Iterator[Item]:
    sealed = segment.state == "SEALED"
    scanner = Scanner(
        segment.file(), segment.header, HEADER_BLOCK_BYTES, segment.end if sealed else segment.file_size
    )
    for index, entry in raft_entries.indexed(segment, scanner):
        if isinstance(entry, ControlEntry):
            if wanted.partition is None and not wanted.from_offset:
                yield raft_entries.control_entry(entry, index)
            continue
        if not wanted.takes(entry):
            continue
        if wanted.left is not None:
            if wanted.left <= 0:
                return
            wanted.left -= 1
        yield _batch(entry, _outcome(entry, settled, outcomes), index)
        if wanted.records and segment.header.topic_id == METADATA_TOPIC_ID:
            yield from _metadata_changes(segment, entry, index or 0)
        elif wanted.records:
            yield from _changes(segment, entry) if of_shards else _records(segment, entry, wanted)
    if sealed:
        if scanner.position != segment.end:
            yield problem(
                segment.path, scanner.position, scanner.reason or "the entries end before the footer"
            )
        return
    rest = scanner.rest()
    if rest.proof:
        yield problem(
            segment.path,
            scanner.position,
            f"{rest.reason}; the entry at byte {rest.proof} was written after this was durable",
        )
    elif rest.ended:
        yield problem(
            segment.path, scanner.position, "the entries are complete, but the footer is not", damaged=False
        )
    elif rest.dropped:
        # On a running broker, this may be a write in progress.
        reason = f"{rest.dropped} bytes are not valid entries: {rest.reason}"
        yield problem(segment.path, scanner.position, reason, damaged=False)


def _outcome(entry: ScannedEntry, settled: Sidecar | None, outcomes: Outcomes) -> str | None:
    header = entry.header
    if not header.is_transactional:
        return None
    if settled is None:
        return outcomes(entry)
    found = settled.partitions.get(entry.partition)
    if found is None or header.base_offset < found.first:
        return "unknown"
    aborted = skip_aborted(settled, entry.partition)(header.producer_id, header.base_offset)
    return "aborted" if aborted else "committed"


def _batch(entry: ScannedEntry, outcome: str | None, index: int | None) -> Item:
    header = entry.header
    return {
        "kind": "batch",
        "position": entry.position,
        "partition": entry.partition,
        "base_offset": header.base_offset,
        "last_offset": header.last_offset,
        "records": header.record_count,
        "size_bytes": entry.size,
        "term": entry.term,
        "compression": COMPRESSIONS.get(header.compression, str(header.compression)),
        "attributes": header.attributes,
        "base_timestamp_ms": header.base_timestamp,
        "max_timestamp_ms": header.max_timestamp,
        "producer_id": header.producer_id,
        "producer_epoch": header.producer_epoch,
        "base_sequence": header.base_sequence,
        "txn_seq": entry.txn_seq,
        "durable_position": entry.durable,
        "outcome": outcome,
        "index": index,
    }


def _records(segment: Segment, entry: ScannedEntry, wanted: Wanted) -> Iterator[Item]:
    if not entry.header.record_count:
        return
    data = segment.file().pread(entry.size, entry.position + ENTRY_HEADER_BYTES)
    try:
        for record in iterate_records(data):
            if record.offset >= wanted.from_offset:
                yield {
                    "kind": "record",
                    "partition": entry.partition,
                    "offset": record.offset,
                    "timestamp_ms": record.timestamp,
                    "key": as_text(record.key),
                    "value": as_text(record.value),
                    "headers": [[name, as_text(value)] for name, value in record.headers],
                }
    except KafkaError as error:
        yield problem(segment.path, entry.position, f"its records cannot be decoded: {error.message}")


def _changes(segment: Segment, entry: ScannedEntry) -> Iterator[Item]:
    """Yield the changes in a record of the coordinator shards' journal. Its offset stands for the lsn."""
    place = {"position": entry.position, "lsn": entry.header.base_offset}
    for change in shard_log.changes(segment.file().pread(entry.size, entry.position + ENTRY_HEADER_BYTES)):
        yield from (
            {"kind": item["kind"], **place, **plain(item)} for item in journal_changes.describe(change)
        )


def _metadata_changes(segment: Segment, entry: ScannedEntry, index: int) -> Iterator[Item]:
    """Yield what an entry of the metadata log does to the store. A snapshot's records keep their own lsns."""
    (record,) = iterate_records(segment.file().pread(entry.size, entry.position + ENTRY_HEADER_BYTES))
    if record.value is None:
        return
    if record.key == SNAPSHOT_KEY:
        image = Image()
        image.add_snapshot_part(record.value)
        for key, (value, version) in image.records.items():
            yield from dump_metadata({key: value}, version, entry.position)
    else:
        puts, deletes = decode_batch(record.value)
        yield from dump_metadata(puts, index, entry.position)
        yield from (
            {"kind": "delete", "position": entry.position, "lsn": index, "key": key} for key in deletes
        )


def dump_metadata(records: Mapping[str, Any], lsn: int, position: int = 0) -> Iterator[Item]:
    """Yield records of the cluster metadata, by key."""
    for key, value in sorted(records.items()):
        # Dumps end up in bug reports, and password hashes can be cracked.
        shown = REDACTED if key.startswith(USERS) else plain(value)
        yield {"kind": "put", "position": position, "lsn": lsn, "key": key, "value": shown}


def as_text(data: bytes | None) -> Any:
    """Return UTF-8 data as text and other data as {"base64": ...}, so that JSON can hold it without loss."""
    if data is None:
        return None
    try:
        return data.decode()
    except UnicodeDecodeError:
        return {"base64": base64.b64encode(data).decode()}


def plain(value: Any) -> Any:
    """Convert a value to types that JSON supports."""
    if isinstance(value, bytes):
        return as_text(value)
    if isinstance(value, dict):
        return {str(key): plain(one) for key, one in value.items()}
    if isinstance(value, (list, tuple)):
        return [plain(one) for one in value]
    return value


def dump_sidecar(path: str, data: bytes) -> Iterator[Item]:
    """Yield the content of a sidecar file."""
    try:
        settled = decode_sidecar(data, path, None)
    except CorruptLog as error:
        yield problem(path, error.position, error.reason)
        return
    owner = settled.owner
    yield {
        "kind": "outcomes",
        "path": path,
        "topic": owner.topic,
        "topic_id": owner.topic_id.hex,
        "segment": owner.segment_id,
        "generation": owner.generation,
        "partitions": {
            str(number): {
                "first": found.first,
                "end": found.end,
                "aborted": [list(one) for one in found.aborted],
            }
            for number, found in settled.partitions.items()
        },
    }
