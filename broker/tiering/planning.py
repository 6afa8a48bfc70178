"""Decides what a leader uploads next, and which local records its replicas may delete. No I/O."""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import replace
from functools import partial
from typing import Final

from broker.metadata.topic import Rules
from broker.tiering.records import RemoteRecord
from storage.cleanup.log import CleanupLog, extents_of
from storage.cleanup.retention import retained_from
from storage.segment.segment_file import PartitionIndex, Segment
from storage.tiered.jobs import LocalPartition
from storage.tiered.upload import PartitionUpload

MIN_FREED_BYTES: Final = 256 << 10
"""A full disk seals no smaller segment. A disk that other topics keep full would otherwise cause tiny objects."""


def pending_extents(log: CleanupLog, record: RemoteRecord, number: int) -> Iterator[PartitionIndex]:
    """Yield a partition's local extents that are not in the remote log, oldest first."""
    partition = log.partition(number)
    uploaded = max(record.end(number), partition.log_start_offset)
    for position in range(partition.chain_position(uploaded), len(partition.indexes)):
        extent = partition.indexes[position]
        if extent.end_offset > uploaded:
            yield extent


def next_upload(
    log: CleanupLog, record: RemoteRecord, now_ms: int
) -> tuple[Segment, dict[int, PartitionUpload]] | None:
    """Return a sealed segment without open transactions that continues the remote log, and what to copy of it."""
    by_segment: dict[Segment, list[PartitionIndex]] = {}
    for number in log.partition_numbers():
        extent = next(pending_extents(log, record, number), None)
        if extent is not None and extent.segment.state == "SEALED":
            by_segment.setdefault(extent.segment, []).append(extent)
    # Oldest first: otherwise the partitions of a later segment would be uploaded in several pieces.
    for segment in sorted(by_segment, key=lambda segment: (segment.header.created_ms, segment.segment_id)):
        extents = by_segment[segment]
        if all(_is_resolved(log, extent) for extent in extents):
            return segment, {extent.partition: _part(log, record, extent, now_ms) for extent in extents}
    return None


# fault point: tiering.is-resolved
def _is_resolved(log: CleanupLog, extent: PartitionIndex) -> bool:
    return extent.end_offset <= log.cleanable_offset(extent.partition)


def _part(log: CleanupLog, record: RemoteRecord, extent: PartitionIndex, now_ms: int) -> PartitionUpload:
    return PartitionUpload(
        start=record.end(extent.partition),
        end=extent.end_offset,
        newest_ms=log.newest_ms(extent, now_ms),
        aborted=tuple((producer_id, first, last) for producer_id, first, last in log.aborted_in(extent)),
        local_start=log.partition(extent.partition).log_start_offset,
    )


def local_partitions(log: CleanupLog, record: RemoteRecord) -> dict[int, LocalPartition]:
    return {
        number: LocalPartition(
            log.partition(number).log_start_offset,
            log.partition(number).high_watermark,
            sum(extent.size_bytes for extent in pending_extents(log, record, number)),
        )
        for number in log.partition_numbers()
    }


def backlog_bytes(log: CleanupLog, record: RemoteRecord) -> int:
    """Return the size of the sealed extents that wait for their upload."""
    return sum(
        extent.size_bytes
        for number in log.partition_numbers()
        for extent in pending_extents(log, record, number)
        if extent.segment.state == "SEALED"
    )


def may_expire(log: CleanupLog, rules: Rules) -> bool:
    """Whether the total retention applies to any record that is only in the remote log."""
    policy = rules.cleanup
    has_limit = policy.deletes_by_age or policy.deletes_by_size
    return has_limit and any(map(log.has_older_remote_records, log.partition_numbers()))


def new_local_starts(
    log: CleanupLog, record: RemoteRecord, rules: Rules, now_ms: int, *, evicts_all: bool
) -> dict[int, int]:
    """Return the local log start offsets that `local.retention.ms` and `local.retention.bytes` move.

    Args:
        evicts_all: Keep no uploaded record, whatever those settings say.
    """
    policy = replace(
        rules.cleanup,
        delete=True,
        retention_ms=rules.local_retention_ms,
        retention_bytes=0 if evicts_all else rules.local_retention_bytes,
    )
    age_from = partial(_local_age_from_ms, log)
    starts = {
        number: retained_from(
            log, number, policy, now_ms, limit=_deletable_below(log, record, number), age_from=age_from
        )
        for number in log.partition_numbers()
    }
    return {
        number: start for number, start in starts.items() if start > log.partition(number).log_start_offset
    }


# fault point: tiering.deletable-below
def _deletable_below(log: CleanupLog, record: RemoteRecord, number: int) -> int:
    # A new leader may not have learned all outcomes that its predecessor had when it uploaded.
    return min(record.end(number), log.last_stable_offset(number))


def _local_age_from_ms(log: CleanupLog, extent: PartitionIndex, now_ms: int) -> int:
    """Like `CleanupLog.newest_ms`, but a record with a future timestamp cannot keep its segment on the disk."""
    newest_ms = log.newest_ms(extent, now_ms)
    if newest_ms <= now_ms:
        return newest_ms
    rolled_ms = log.rolled_ms(extent)
    return extent.segment.header.created_ms if rolled_ms is None else rolled_ms


def roll_to_free_disk(log: CleanupLog, record: RemoteRecord) -> None:
    """Roll the active segment if it is the next to upload, or if the evicted segment before it cannot go otherwise."""
    if not log.leads or backlog_bytes(log, record):
        return
    *older, active = log.replica.segments
    if older and older[-1].state != "SEALED":
        return
    # A replica never deletes its newest sealed segment.
    evicted = list(filter(log.is_expired, extents_of(older[-1]))) if older else []
    if sum(extent.size_bytes for extent in (*evicted, *extents_of(active))) >= MIN_FREED_BYTES:
        log.replica.roll()


def roll_idle_segment(log: CleanupLog, rules: Rules, now_ms: int) -> None:
    """Roll the active segment if its records are all older than `local.retention.ms`, so that it gets uploaded."""
    if log.leads and rules.local_retention_ms >= 0:
        ages = [now_ms - _local_age_from_ms(log, extent, now_ms) for extent in extents_of(log.replica.active)]
        if ages and min(ages) > rules.local_retention_ms:
            log.replica.roll()
