"""The compaction policy: which sealed segments to rewrite next, and for which partitions. Pure functions.

Every partition is judged on its own. An open transaction, a young record or an undecodable batch stops the compaction
of its partition at that segment and affects no other partition. See docs/concepts/retention-and-compaction.md.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from typing import Final

from storage.cleanup.compaction_job import Task
from storage.cleanup.policy import CleanupPolicy
from storage.cleanup.retention import is_mostly_expired

JOIN_AT_LEAST: Final = 4
JOIN_AT_MOST: Final = 64
TRIM_AT_MOST: Final = 16
"""Segments per trim job. The new files exist beside the old ones until the job ends."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Extent:
    """One partition's live batches in one segment."""

    partition: int
    size_bytes: int
    newest_ms: int
    dirty: bool
    """It has never been compacted."""
    cleanable: bool
    """Whether all transactions in the extent have final outcomes, and no batch in it is known to be undecodable."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Candidate:
    """One segment, as the policy sees it."""

    number: int
    """Identifies the segment in a `Choice`."""
    size_bytes: int
    created_ms: int
    extents: Sequence[Extent]
    """Those that reach above their partition's log start offset."""
    available: bool = True
    """Whether the segment is sealed and may be rewritten now."""
    expired_bytes: int = 0
    """The bytes that a trim would free."""
    cleaned_ms: int | None = None
    """The time from which `delete.retention.ms` is counted. None: it has never been compacted."""
    tombstones: bool = False
    """Whether the segment's compacted extents contain tombstones."""
    joinable: bool = False
    """A job has processed it or it is empty, and all its transactions have ended."""
    parent: int | None = None
    """The segment that it continues and could be joined with."""


@dataclass(frozen=True, slots=True)
class Choice:
    """The next job."""

    task: Task
    segments: Mapping[int, frozenset[int]]
    """The segments, in log order, each with the partitions to compact in it."""
    reason: str


def choose(candidates: Sequence[Candidate], policy: CleanupPolicy, now_ms: int) -> Choice | None:
    """Return the most urgent job for one log, or None. `candidates` are ordered parents before children."""
    choice = None
    if policy.compact:
        choice = _choose_dirty(candidates, policy, now_ms) or _choose_tombstones(candidates, policy, now_ms)
    return choice or _choose_trim(candidates) or _choose_join(candidates, policy)


def tombstones_expired(candidate: Candidate, policy: CleanupPolicy, now_ms: int) -> bool:
    """Whether `delete.retention.ms` has passed for the segment's compacted extents."""
    return candidate.cleaned_ms is not None and now_ms - candidate.cleaned_ms >= policy.delete_retention_ms


# fault point: compaction.cleanable-prefixes
def _cleanable_prefixes(
    candidates: Sequence[Candidate], policy: CleanupPolicy, now_ms: int
) -> list[tuple[Candidate, Extent]]:
    """Return each partition's extents up to the first one that must wait.

    Skipping an extent instead would let a later tombstone expire before the value that it deletes is gone.
    """
    lag_ms = policy.min_compaction_lag_ms
    blocked: set[int] = set()
    found = []
    for candidate in candidates:
        for extent in candidate.extents:
            too_young = lag_ms > 0 and extent.newest_ms > now_ms - lag_ms
            if too_young or not candidate.available or not extent.cleanable:
                blocked.add(extent.partition)
            elif extent.partition not in blocked:
                found.append((candidate, extent))
    return found


def _choose_dirty(candidates: Sequence[Candidate], policy: CleanupPolicy, now_ms: int) -> Choice | None:
    cleanable = _cleanable_prefixes(candidates, policy, now_ms)
    total_bytes: Counter[int] = Counter()
    dirty_bytes: Counter[int] = Counter()
    overdue: set[int] = set()
    for candidate, extent in cleanable:
        total_bytes[extent.partition] += extent.size_bytes
        if extent.dirty:
            dirty_bytes[extent.partition] += extent.size_bytes
            # No record was appended before its segment was created, whatever its timestamp claims.
            if now_ms - min(candidate.created_ms, extent.newest_ms) >= policy.max_compaction_lag_ms:
                overdue.add(extent.partition)
    ratios = {partition: size / total_bytes[partition] for partition, size in dirty_bytes.items()}
    dirtiest = max(ratios, key=lambda partition: ratios[partition], default=None)
    if dirtiest is not None and ratios[dirtiest] >= policy.min_dirty_ratio:
        reason = f"{ratios[dirtiest]:.0%} of partition {dirtiest} is not compacted"
    elif overdue:
        reason = f"partition {min(overdue)} has reached max.compaction.lag.ms"
    else:
        return None
    # Partitions that are halfway there go along. Otherwise they would drift apart, and each would have the shared
    # files rewritten once more.
    chosen = overdue | {
        partition for partition, ratio in ratios.items() if ratio >= policy.min_dirty_ratio / 2
    }
    segments: dict[int, set[int]] = {}
    for candidate, extent in cleanable:
        if extent.partition in chosen:
            segments.setdefault(candidate.number, set()).add(extent.partition)
    return Choice("compact", {number: frozenset(scope) for number, scope in segments.items()}, reason)


def _choose_tombstones(candidates: Sequence[Candidate], policy: CleanupPolicy, now_ms: int) -> Choice | None:
    """A compacted extent's tombstones have already removed the older values, so earlier segments do not matter."""
    segments = {}
    for candidate in candidates:
        if candidate.available and candidate.tombstones and tombstones_expired(candidate, policy, now_ms):
            compacted = [extent for extent in candidate.extents if not extent.dirty]
            if compacted and all(extent.cleanable for extent in compacted):
                segments[candidate.number] = frozenset(extent.partition for extent in compacted)
    return Choice("compact", segments, "tombstones have reached delete.retention.ms") if segments else None


def _choose_trim(candidates: Sequence[Candidate]) -> Choice | None:
    chosen = [
        candidate
        for candidate in candidates
        if candidate.available
        and is_mostly_expired(candidate.expired_bytes, sum(extent.size_bytes for extent in candidate.extents))
    ][:TRIM_AT_MOST]
    if not chosen:
        return None
    freed = sum(candidate.expired_bytes for candidate in chosen)
    segments = {candidate.number: frozenset[int]() for candidate in chosen}
    return Choice("trim", segments, f"{freed} bytes are below the log start offsets")


def _choose_join(candidates: Sequence[Candidate], policy: CleanupPolicy) -> Choice | None:
    """Find consecutive small segments that fit into `segment.bytes`.

    The largest must be at most half of the result, so that a record is copied only a logarithmic number of times.
    """
    joinable = [candidate for candidate in candidates if _may_join(candidate, policy)]
    children = {candidate.parent: candidate for candidate in joinable}
    for first in joinable:
        group: list[int] = []
        total_bytes = largest_bytes = best_length = 0
        candidate: Candidate | None = first
        while (
            candidate is not None and len(group) < JOIN_AT_MOST and _expire_together(first, candidate, policy)
        ):
            total_bytes += candidate.size_bytes
            if total_bytes > policy.segment_bytes:
                break
            group.append(candidate.number)
            largest_bytes = max(largest_bytes, candidate.size_bytes)
            if len(group) >= JOIN_AT_LEAST and 2 * largest_bytes <= total_bytes:
                best_length = len(group)
            candidate = children.get(candidate.number)
        if best_length:
            segments = dict.fromkeys(group[:best_length], frozenset[int]())
            return Choice("join", segments, f"{best_length} small segments fit into one")
    return None


def _may_join(candidate: Candidate, policy: CleanupPolicy) -> bool:
    # A segment has one clock for its tombstones, so they must be gone first.
    return candidate.available and candidate.joinable and (is_clean(candidate) or not policy.compact)


def is_clean(candidate: Candidate) -> bool:
    """Whether compaction has nothing left to do in the segment."""
    return not any(extent.dirty or candidate.tombstones for extent in candidate.extents)


def _expire_together(first: Candidate, other: Candidate, policy: CleanupPolicy) -> bool:
    """Joined records expire with the newest of them, so a join must not span more than `segment.ms`.

    Fixed windows keep this true when the result is joined again.
    """
    window_ms = policy.segment_ms
    return not policy.deletes_by_age or first.created_ms // window_ms == other.created_ms // window_ms
