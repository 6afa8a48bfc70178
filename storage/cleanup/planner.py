"""Describes a log to the compaction policy, and turns the policy's choice into a `Job`."""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterator, Mapping, Sequence
from functools import cache
from itertools import pairwise
from typing import Final, NamedTuple

from storage.cleanup.compaction import Candidate, Choice, Extent, choose, is_clean, tombstones_expired
from storage.cleanup.compaction_job import BadBatch, Job, JobSegment
from storage.cleanup.log import CleanupLog, extents_of
from storage.cleanup.policy import CleanupPolicy
from storage.log.replicated.compacted_names import Compacted
from storage.log.replicated.log_start import droppable
from storage.log.replicated.replica import RangeReplica
from storage.segment.format import HEADER_BLOCK_BYTES
from storage.segment.segment_file import Segment

NEVER_CLEANED: Final = Compacted(0, None, False)
SMALL_SHARE: Final = 16
"""A range copies its part out of an inherited segment if the file is this many times larger than that part."""
MIN_FOREIGN_BYTES: Final = 64 << 10


class JobLimits(NamedTuple):
    """The memory and disk limits of each job. `Job` describes them."""

    max_keys: int
    disk_reserve_bytes: int


class Plan(NamedTuple):
    """A job, and the reason for it in words for the log."""

    job: Job
    reason: str


def plan_job(
    log: CleanupLog, now_ms: int, *, limits: JobLimits, bad_batches: Mapping[int, BadBatch]
) -> Plan | None:
    """Return the next job for a log, or None if there is nothing to do. Does no I/O.

    Args:
        bad_batches: By partition, a batch that cannot be decoded. Compaction stops before its segment.
    """
    policy = log.policy()
    segments = _relevant_segments(log, policy)
    if not segments:
        return None
    candidates = _describe(log, segments, policy, now_ms, bad_batches)
    choice = choose(candidates, policy, now_ms)
    if choice is None:
        return None
    job = Job(
        task=choice.task,
        topic=log.topic,
        directory=log.directory,
        segments=_job_segments(log, segments, candidates, choice, now_ms),
        max_keys=limits.max_keys,
        disk_reserve_bytes=limits.disk_reserve_bytes,
        log_starts=log.log_starts(),
        log_ends={number: log.partition(number).high_watermark for number in log.partition_numbers()},
    )
    return Plan(job, choice.reason)


def has_candidates(log: CleanupLog) -> bool:
    """Return False if `plan_job` cannot find work at any later time, unless the log or its policy changes."""
    return any(segment.state == "SEALED" for segment in _relevant_segments(log, log.policy()))


def _relevant_segments(log: CleanupLog, policy: CleanupPolicy) -> Sequence[Segment]:
    """Return the segments that could need work. An uncompacted topic has few, and not every extent is visited."""
    if policy.compact:
        return log.replica.segments
    partly_expired: set[Segment] = set()
    for number in log.partition_numbers():
        partition = log.partition(number)
        for extent in partition.indexes:
            if extent.end_offset > partition.log_start_offset:
                break
            partly_expired.add(extent.segment)
    has_limits = policy.deletes_by_age or policy.deletes_by_size
    return [
        segment
        for segment in log.replica.segments
        if segment in partly_expired
        or segment.generation
        or (segment.state == "SEALED" and not segment.runs)
        or (has_limits and log.replica.chain.is_ancestor(segment))
    ]


def _describe(
    log: CleanupLog,
    segments: Sequence[Segment],
    policy: CleanupPolicy,
    now_ms: int,
    bad_batches: Mapping[int, BadBatch],
) -> list[Candidate]:
    @cache
    def cleanable_offset(partition: int) -> int:
        offset = log.cleanable_offset(partition)
        return min(offset, bad_batches[partition].base_offset) if partition in bad_batches else offset

    replica = log.replica
    parents = _join_parents(replica)
    # Rewriting a segment that retention is about to delete would be wasted.
    unavailable = log.pinned_segments().union(droppable(replica))
    numbers = {segment: number for number, segment in enumerate(segments)}
    candidates = []
    for segment, number in numbers.items():
        state = replica.chain.names.get(replica.chain.slot_of(segment), NEVER_CLEANED)
        dirty = set(state.dirty)
        live = [extent for extent in extents_of(segment) if not log.is_expired(extent)]
        own_bytes = sum(extent.size_bytes for extent in extents_of(segment))
        live_bytes = sum(extent.size_bytes for extent in live)
        is_ancestor = replica.chain.is_ancestor(segment)
        foreign_bytes = _foreign_bytes(segment, own_bytes, live_bytes, policy) if is_ancestor else 0
        was_seen = segment.generation > 0 or state.cleaned_ms is not None or not segment.runs
        extents = [
            Extent(
                partition=extent.partition,
                size_bytes=extent.size_bytes,
                newest_ms=log.newest_ms(extent, now_ms),
                dirty=state.cleaned_ms is None or extent.partition in dirty,
                cleanable=extent.end_offset <= cleanable_offset(extent.partition),
            )
            for extent in live
        ]
        candidates.append(
            Candidate(
                number=number,
                size_bytes=own_bytes if is_ancestor else segment.file_size,
                created_ms=segment.header.created_ms,
                extents=extents,
                available=segment.state == "SEALED" and segment not in unavailable,
                expired_bytes=own_bytes - live_bytes + foreign_bytes,
                cleaned_ms=state.cleaned_ms,
                tombstones=state.tombstones,
                joinable=was_seen and log.is_settled(segment),
                parent=numbers.get(parents[segment]) if segment in parents else None,
            )
        )
    return candidates


def _join_parents(replica: RangeReplica) -> dict[Segment, Segment]:
    """Map each segment that directly continues another one, with the same partitions, to that one."""
    return {
        segment: parent
        for parent, segment in pairwise(replica.segments)
        if segment.header.parents == (parent.segment_id,)
        and (parent.header.first, parent.header.last) == (segment.header.first, segment.header.last)
        and replica.chain.spans_of(segment) == replica.chain.spans_of(parent)
    }


def next_generations(replica: RangeReplica, segments: Sequence[Segment]) -> Iterator[int]:
    """Yield a generation for a new file of each segment, so that it never reuses the name of an earlier file."""
    highest: Counter[int] = Counter()
    for segment in replica.segments:
        highest[segment.segment_id] = max(highest[segment.segment_id], segment.generation)
    for (segment_id, _), state in replica.chain.names.items():
        highest[segment_id] = max(highest[segment_id], state.generation)
    for segment in segments:
        highest[segment.segment_id] += 1
        yield highest[segment.segment_id]


def _foreign_bytes(segment: Segment, own_bytes: int, live_bytes: int, policy: CleanupPolicy) -> int:
    """Return the bytes of other ranges in an inherited segment, if this range's small share could keep them on disk.

    Those ranges usually still link to the file. A larger share is therefore left alone, or every split would copy the
    whole topic.
    """
    foreign_bytes = segment.end - HEADER_BLOCK_BYTES - own_bytes
    is_small = foreign_bytes >= max(MIN_FOREIGN_BYTES, (SMALL_SHARE - 1) * live_bytes)
    return foreign_bytes if is_small and (policy.deletes_by_age or policy.deletes_by_size) else 0


def _job_segments(
    log: CleanupLog, segments: Sequence[Segment], candidates: Sequence[Candidate], choice: Choice, now_ms: int
) -> list[JobSegment]:
    policy = log.policy()
    generations = next_generations(log.replica, [segments[number] for number in choice.segments])
    # A join of anything but clean segments counts as never compacted.
    keeps_state = choice.task != "join" or all(is_clean(candidates[number]) for number in choice.segments)
    found = []
    for (number, partitions), generation in zip(choice.segments.items(), generations, strict=True):
        segment, candidate = segments[number], candidates[number]
        found.append(
            JobSegment(
                segment_id=segment.segment_id,
                generation=segment.generation,
                becomes=generation,
                is_ancestor=log.replica.chain.is_ancestor(segment),
                partitions=partitions,
                dirty=frozenset(extent.partition for extent in candidate.extents if extent.dirty),
                cleaned_ms=candidate.cleaned_ms if keeps_state else None,
                tombstones=candidate.tombstones,
                without_tombstones=tombstones_expired(candidate, policy, now_ms),
                settled=log.is_settled(segment),
                outcomes=dict(log.outcomes(segment)),
            )
        )
    return found
