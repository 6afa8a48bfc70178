"""Runs a cleanup job: writes new files for sealed segments, beside the old ones.

Guarantees:

- Offsets, leader epochs and producer state do not change.
- A record at or above the log start offset is removed only if it was aborted, if a later committed record has the same
  key, or if it is a tombstone whose `delete.retention.ms` has passed.
- The last batch of each live extent stays, empty if need be, so that readers can reach the end of the extent.
- Damage in an old file fails the job. It never shortens the new file.

`rewrite` blocks and decodes records, so it runs in another process (`storage.cleanup.compaction_worker`). The
caller publishes the new files and then removes the old ones.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Iterator, Sequence
from contextlib import ExitStack, closing
from typing import Any

from storage.cleanup.compacted_file import CompactedFile, batch_of, entries_of, open_segment
from storage.cleanup.compaction_job import BadBatch, Job, JobSegment, Outcome, Rewritten
from storage.io.disk import Disk
from storage.segment.scan import ScannedEntry
from storage.segment.segment_file import Segment
from storage.segment.sidecar import ResolvedPartition
from wire.errors import KafkaError
from wire.records.batch import COMPRESSION_MASK, pack_batch
from wire.records.encoding import Record, build_batch, iterate_records


def rewrite(disk: Disk, job: Job) -> Outcome:
    """Write the job's new files and flush them. The process may be killed at any point.

    The caller removes the files of a job that has failed or was killed.

    Raises:
        CorruptLog: An old file is damaged.
        KafkaError: A batch that was compacted before cannot be decoded any more.
        OSError: A read or write failed.
    """
    outcome = _join(disk, job) if job.task == "join" else _Compaction(disk, job).run()
    disk.flush_dir(job.directory)
    return outcome


def _live_entries(job: Job, segment: Segment, partitions: Collection[int]) -> Iterator[ScannedEntry]:
    """Yield the entries of these partitions that reach their log start offset."""
    starts = job.log_starts
    live = [number for number in partitions if segment.indexes[number].end_offset > starts.get(number, 0)]
    for entry in entries_of(segment, live):
        if entry.header.last_offset >= starts.get(entry.partition, 0):
            yield entry


# fault point: compaction.is-aborted
def _is_aborted(one: JobSegment) -> Callable[[ScannedEntry], bool]:
    ranges: dict[tuple[int, int], list[tuple[int, int]]] = {}
    for partition, found in one.outcomes.items():
        for producer_id, first, last in found.aborted:
            ranges.setdefault((partition, producer_id), []).append((first, last))

    def aborted(entry: ScannedEntry) -> bool:
        header = entry.header
        return header.is_transactional and any(
            first <= header.base_offset <= last
            for first, last in ranges.get((entry.partition, header.producer_id), ())
        )

    return aborted


class _Compaction:
    """A `compact` or `trim` job: first learn the last offset of each key, then filter each segment."""

    def __init__(self, disk: Disk, job: Job) -> None:
        self._disk = disk
        self._job = job
        self._latest: dict[int, dict[bytes, int]] = {}
        """By partition and key, the offset of the last committed record."""
        self._bad_batches: dict[int, BadBatch] = {}

    def run(self) -> Outcome:
        scopes: list[tuple[JobSegment, frozenset[int]]] = []
        has_learned = False
        for one in self._job.segments:
            to_learn = (one.partitions & one.dirty).difference(self._bad_batches)
            if to_learn:
                if has_learned and sum(map(len, self._latest.values())) >= self._job.max_keys:
                    break
                self._learn(one, to_learn)
                has_learned = True
            scopes.append((one, one.partitions.difference(self._bad_batches)))
        return Outcome(
            segments=[self._filter(one, scope) for one, scope in scopes],
            bad_batches=list(self._bad_batches.values()),
        )

    def _learn(self, one: JobSegment, partitions: frozenset[int]) -> None:
        aborted = _is_aborted(one)
        with closing(open_segment(self._disk, self._job.directory, one)) as segment:
            for entry in _live_entries(self._job, segment, partitions):
                header = entry.header
                if entry.partition in self._bad_batches or aborted(entry) or not header.record_count:
                    continue
                try:
                    records = list(iterate_records(batch_of(segment, entry)))
                except KafkaError as error:
                    self._bad_batches[entry.partition] = BadBatch(
                        entry.partition, header.base_offset, header.last_offset, str(error)
                    )
                    continue
                latest = self._latest.setdefault(entry.partition, {})
                latest.update((record.key, record.offset) for record in records if record.key is not None)

    def _filter(self, one: JobSegment, scope: frozenset[int]) -> Rewritten:
        job = self._job
        with ExitStack() as files:
            old = files.enter_context(closing(open_segment(self._disk, job.directory, one)))
            batches = _BatchFilter(job, one, old, scope, self._latest)
            inspected = _live_entries(job, old, scope)
            changes = job.task == "trim" or any(not batches.apply(entry)[1] for entry in inspected)
            size_bytes = old.file_size
            if changes:
                new = files.enter_context(
                    closing(
                        CompactedFile(self._disk, job.directory, [old], one.becomes, job.disk_reserve_bytes)
                    )
                )
                for entry in _live_entries(job, old, old.indexes):
                    batch, _ = batches.apply(entry)
                    if batch is not None:
                        new.add(entry, batch)
                size_bytes = new.finish(job.topic, one.outcomes.items() if one.settled else None)
        cleaned = scope & one.dirty
        dirty = one.dirty - cleaned
        unseen = {
            number
            for number, index in old.indexes.items()
            if index.runs and index.end_offset > job.log_starts.get(number, 0)
        }.difference(scope, dirty)
        return Rewritten(
            segment_id=one.segment_id,
            before=one.generation,
            generation=one.becomes if changes else one.generation,
            size_before=old.file_size,
            size_bytes=size_bytes,
            cleaned_ms=one.cleaned_ms,
            restarts_clock=bool(cleaned if one.cleaned_ms is None else cleaned & batches.with_tombstones),
            tombstones=bool(batches.with_tombstones - dirty) or (one.tombstones and bool(unseen)),
            dirty=tuple(sorted(dirty)),
        )


class _BatchFilter:
    """Decides what becomes of each batch of one segment, and notes what it has seen."""

    def __init__(
        self,
        job: Job,
        one: JobSegment,
        segment: Segment,
        scope: frozenset[int],
        latest: dict[int, dict[bytes, int]],
    ) -> None:
        self._job = job
        self._segment = segment
        self._scope = scope
        self._latest = latest
        self._aborted = _is_aborted(one)
        self._expire_tombstones = scope - one.dirty if one.without_tombstones else frozenset()
        self.with_tombstones: set[int] = set()

    def apply(self, entry: ScannedEntry) -> tuple[bytes | None, bool]:
        """Return the batch to write, or None to drop it, and whether that is the stored batch unchanged."""
        header, partition = entry.header, entry.partition
        batch = batch_of(self._segment, entry)
        if partition not in self._scope:
            return batch, True
        records = []
        if header.record_count and not self._aborted(entry):
            records = [record for record in iterate_records(batch) if self._keeps(partition, record)]
        is_last = header.last_offset + 1 == self._segment.indexes[partition].end_offset
        if len(records) == header.record_count and (records or is_last):
            return batch, True
        if records:
            return _shorter(entry, records), False
        return _empty(entry) if is_last else None, False

    def _is_superseded(self, partition: int, record: Record) -> bool:
        latest = self._latest.get(partition)
        return latest is not None and record.key is not None and latest.get(record.key, -1) > record.offset

    def _keeps(self, partition: int, record: Record) -> bool:
        if record.key is None:
            return True  # Written before the topic was compacted; nothing replaces it.
        if self._is_superseded(partition, record):
            return False
        if record.value is not None:
            return True
        if partition in self._expire_tombstones:
            # A log must end with a record: kafka-go and kafkajs cannot move their position past an empty end. In Kafka
            # the last record stays too, because it lies in the active segment.
            return record.offset + 1 == self._job.log_ends.get(partition)
        self.with_tombstones.add(partition)
        return True


def _join(disk: Disk, job: Job) -> Outcome:
    last = job.segments[-1]
    with ExitStack() as files:
        olds = [files.enter_context(closing(open_segment(disk, job.directory, one))) for one in job.segments]
        new = files.enter_context(
            closing(CompactedFile(disk, job.directory, olds, last.becomes, job.disk_reserve_bytes))
        )
        for old in olds:
            for entry in _live_entries(job, old, old.indexes):
                header = entry.header
                # An empty batch is needed only at the end of the joined extent.
                if (
                    header.record_count
                    or header.last_offset + 1 == olds[-1].indexes[entry.partition].end_offset
                ):
                    new.add(entry, batch_of(old, entry))
        size_bytes = new.finish(job.topic, _joined_outcomes(job.segments).items())
    joined = Rewritten(
        segment_id=last.segment_id,
        before=last.generation,
        generation=last.becomes,
        size_before=sum(old.file_size for old in olds),
        size_bytes=size_bytes,
        cleaned_ms=max((one.cleaned_ms for one in job.segments if one.cleaned_ms is not None), default=None),
    )
    return Outcome(segments=[joined])


def _joined_outcomes(segments: Sequence[JobSegment]) -> dict[int, ResolvedPartition]:
    found: dict[int, ResolvedPartition] = {}
    for one in segments:
        for partition, own in one.outcomes.items():
            before = found.get(partition)
            if before is None:
                found[partition] = own
            else:
                # If the log starts inside this segment, the earlier outcomes have been forgotten.
                first = before.first if own.first == before.end else own.first
                found[partition] = ResolvedPartition(first, own.end, before.aborted + own.aborted)
    return found


def _shorter(entry: ScannedEntry, records: list[Record]) -> bytes:
    header = entry.header
    return build_batch(
        records,
        compression=header.compression,
        keep_offsets=True,
        last_offset=header.last_offset,
        **_identity(entry),
    )


def _empty(entry: ScannedEntry) -> bytes:
    """Return an uncompressed batch that covers the entry's offsets and has no records."""
    header = entry.header
    identity = _identity(entry)
    identity["attributes"] &= ~COMPRESSION_MASK
    return pack_batch(
        b"",
        record_count=0,
        last_offset_delta=header.last_offset_delta,
        base_timestamp=header.base_timestamp,
        max_timestamp=header.max_timestamp,
        **identity,
    )


def _identity(entry: ScannedEntry) -> dict[str, Any]:
    header = entry.header
    return {
        "base_offset": header.base_offset,
        "leader_epoch": header.leader_epoch,
        "attributes": header.attributes,
        "producer_id": header.producer_id,
        "producer_epoch": header.producer_epoch,
        "base_sequence": header.base_sequence,
    }
