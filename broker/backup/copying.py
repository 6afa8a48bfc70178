"""Copies a range's part of a snapshot to the store. It uploads only what tiered storage and earlier backups lack."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Callable, Iterable
from functools import partial
from uuid import UUID

from crc32c import crc32c
from msgspec.structs import replace

from broker.backup.operations import StoreJobs
from broker.peers.backups import CopyRangeRequest, RangeCopied, Working
from broker.snapshots.calls import unavailable
from broker.snapshots.watches import WatchedRange
from broker.tiering.interfaces import JobFailed, Workers, run_job
from raftish.tasks import completion
from storage.cleanup.log import extents_of
from storage.log.partition_transactions import PartitionTransactions
from storage.log.sealed import index_of_unsealed
from storage.segment.format import CorruptLog
from storage.segment.segment_file import Segment
from storage.tiered import backups, jobs
from storage.tiered import manifest as layout
from storage.tiered.backups import Piece, RangeBackup, Spans
from storage.tiered.manifest import Manifest
from storage.tiered.reader import RemoteLog, read_document
from storage.tiered.store import ObjectStore
from storage.tiered.upload import PartitionUpload, Upload, put_verified
from wire.errors import ErrorCode, KafkaError


def reusable_pieces(earlier: Iterable[RangeBackup]) -> dict[str, list[Piece]]:
    """Return the pieces by origin, each cut off where its outcomes were not final when it was uploaded."""
    found: defaultdict[str, list[Piece]] = defaultdict(list)
    for backup in earlier:
        stable = {one.partition: one.stable for one in backup.partitions}
        for piece in backup.pieces:
            spans = {
                number: (start, min(end, stable[number])) for number, (start, end) in piece.spans.items()
            }
            found[piece.origin].append(replace(piece, spans=spans))
    return found


def plan_segment(wanted: Spans, reusable: Iterable[Piece]) -> tuple[list[Piece], Spans]:
    """Return the pieces to reuse for the `wanted` offsets of one local segment, and the offsets left to upload.

    The upload takes in every piece before it that is not twice as long. A segment that is backed up n times while it
    grows therefore needs about log n pieces, and each record is uploaded about log n times.
    """
    kept: list[Piece] = []
    left = dict(wanted)
    for piece in reusable:
        spans = {
            number: (left[number][0], min(end, left[number][1]))
            for number, (start, end) in piece.spans.items()
            if number in left and start <= left[number][0] < min(end, left[number][1])
        }
        if spans:
            kept.append(replace(piece, spans=spans))
            left |= {number: (end, left[number][1]) for number, (_, end) in spans.items()}
    while kept and offset_count(kept[-1].spans) < 2 * offset_count(left):
        left |= {number: (start, left[number][1]) for number, (start, _) in kept.pop().spans.items()}
    return kept, _nonempty(left)


def offset_count(spans: Spans) -> int:
    return sum(end - start for start, end in spans.values())


def _nonempty(spans: Spans) -> Spans:
    return {number: (start, end) for number, (start, end) in spans.items() if start < end}


class RangeCopy:
    """Copies one watched range. The node need not lead it any more, because it copies only committed records."""

    def __init__(
        self, request: CopyRangeRequest, watched: WatchedRange, workers: Workers, new_uuid: Callable[[], UUID]
    ) -> None:
        self._request = request
        self._watched = watched
        self._log = watched.log
        self._workers = workers
        self._store = StoreJobs(workers)
        self._new_uuid = new_uuid

    async def run(self, report: Callable[[Working], None]) -> RangeCopied:
        """Write the `RangeBackup`, and release the range's files. Raises KafkaError."""
        watched, log, store = self._watched, self._log, self._store
        remote, local = self._divide()
        pieces: list[Piece] = []
        times_ms: list[int] = []
        if watched.remote is not None and _nonempty(remote):
            key = layout.manifest_key(watched.remote.directory, watched.remote.manifest)
            pieces, times_ms = await store.read(_read_remote_log, key, remote)
        reusable = reusable_pieces(
            [await store.read(read_document, key, RangeBackup) for key in self._request.earlier]
        )
        # A cleanup job that began before the watch may still replace files.
        await completion(log.deleter.when_idle)
        aborted, uploaded_bytes = self._aborted(), 0
        for segment in list(log.replica.segments):
            wanted: Spans = {}
            for extent in extents_of(segment):
                start, end = local[extent.partition]
                if max(start, extent.start_offset) < min(end, extent.end_offset):
                    wanted[extent.partition] = max(start, extent.start_offset), min(end, extent.end_offset)
                    times_ms.append(extent.max_timestamp)
            kept, left = plan_segment(wanted, reusable.get(_origin(segment), ()))
            pieces += kept
            if left:
                pieces.append(await self._upload(segment, left, aborted))
                uploaded_bytes += pieces[-1].size_bytes
                report(Working(uploaded_bytes))
        self.check_open()
        watched.pin.close()
        key = f"{backups.ranges_prefix(self._request.directory, log.topic_id)}{self._nonce()}.json"
        await store.run(put_verified, key, layout.encode(RangeBackup(watched.partitions, pieces)))
        return RangeCopied(
            key,
            {number: (remote[number][0], end) for number, (_, end) in local.items()},
            sum(piece.size_bytes for piece in pieces),
            uploaded_bytes,
            min((time_ms for time_ms in times_ms if time_ms > 0), default=None),
        )

    def check_open(self) -> None:
        if not self._log.is_open:
            raise unavailable(f"{self._log.hosted.record.name} was moved, split, merged or deleted")

    def _divide(self) -> tuple[Spans, Spans]:
        """Return the offsets to take from tiered storage, and those to take from the local files."""
        record = self._watched.remote
        remote: Spans = {}
        local: Spans = {}
        for one in self._watched.partitions:
            start, boundary = self._watched.starts[one.partition]
            uploaded = record.end(one.partition) if record is not None else 0
            if start < boundary and uploaded < boundary:
                raise unavailable(f"the node does not have the newest manifest of {self._log.topic} yet")
            # After an unsafe recovery, the store may have other records at the local offsets.
            if record is not None and record.is_enabled and record.manifest and not record.recovered_ends:
                start = max(start, record.start(one.partition))
                boundary = max(boundary, min(uploaded, one.end))
            remote[one.partition], local[one.partition] = (start, boundary), (boundary, one.end)
        return remote, local

    def _aborted(self) -> dict[int, PartitionTransactions]:
        """The partitions forget aborted ranges when their log starts move, but the pinned segments do not."""
        found: defaultdict[int, PartitionTransactions] = defaultdict(PartitionTransactions)
        for segment in self._log.replica.segments:
            for number, *aborted in segment.aborted_ranges():
                found[number].add_aborted(*aborted)
        return found

    async def _upload(
        self, segment: Segment, spans: Spans, aborted: dict[int, PartitionTransactions]
    ) -> Piece:
        self.check_open()
        partitions = {
            number: PartitionUpload(start, end, 0, tuple(aborted[number].aborted_within(start, end - 1)))
            for number, (start, end) in spans.items()
        }
        directory = self._request.directory
        upload = Upload(
            segment.path, directory, 0, self._nonce(), partitions, index_of_unsealed(segment, spans)
        )
        try:
            entry = await run_job(self._workers.write, partial(jobs.copy, upload))
        except JobFailed as failed:
            self.check_open()
            if failed.failure.damage is not None:
                self._log.replica.mark_damaged(CorruptLog(*failed.failure.damage))
            raise KafkaError(ErrorCode.kafka_storage_error, str(failed)) from None
        return Piece(
            directory, entry.name, spans, sum(one.size_bytes for one in entry.extents), _origin(segment)
        )

    def _nonce(self) -> str:
        return self._new_uuid().hex[-15:]


def _origin(segment: Segment) -> str:
    """All replicas have the same file until they rewrite it, which each does in its own way.

    A copy of an older file cannot stand in for a compacted one: it may hold a key whose tombstone is gone by now.
    """
    if not segment.generation:
        return str(segment.segment_id)
    indexes = crc32c(b"".join(extent.blob_crc.to_bytes(4) for extent in extents_of(segment)))
    return f"{segment.segment_id}.{segment.generation}-{segment.file_size}-{indexes:x}"


def _read_remote_log(store: ObjectStore, key: str, wanted: Spans) -> tuple[list[Piece], list[int]]:
    """Return the pieces with the `wanted` offsets, and the time from which retention counts in each partition."""
    log = RemoteLog(store, read_document(store, key, Manifest))
    oldest = (next(log.segments(number, *span), None) for number, span in _nonempty(wanted).items())
    return list(backups.tiered_pieces(log, wanted)), [
        found[1].newest_ms for found in oldest if found is not None
    ]
