"""The retention policy: where each partition's log starts, and when an active segment is rolled.

Every partition is judged by its own size and age, as in Kafka, although partitions share segment files. Retention
only moves log start offsets. Disk space follows: a segment without live records is deleted, and one that is mostly
expired is rewritten (`storage.cleanup.compaction`). See docs/concepts/retention-and-compaction.md.
"""

from __future__ import annotations

from collections.abc import Callable

from storage.cleanup.log import CleanupLog, extents_of
from storage.cleanup.policy import CleanupPolicy
from storage.segment.segment_file import PartitionIndex


def new_log_starts(log: CleanupLog, now_ms: int) -> dict[int, int]:
    """Return the log start offsets that `retention.ms` and `retention.bytes` ask for.

    Only partitions whose log start offset moves are listed. No offset is above its partition's last stable offset.
    Records expire in offset order, so a partition whose log begins in tiered storage is left to `storage.tiered.jobs`.
    """
    policy = log.policy()
    if not policy.deletes_by_age and not policy.deletes_by_size:
        return {}
    starts = {
        number: retained_from(log, number, policy, now_ms, limit=log.last_stable_offset(number))
        for number in log.partition_numbers()
        if not log.has_older_remote_records(number)
    }
    return {
        number: offset for number, offset in starts.items() if offset > log.partition(number).log_start_offset
    }


def retained_from(
    log: CleanupLog,
    number: int,
    policy: CleanupPolicy,
    now_ms: int,
    *,
    limit: int,
    age_from: Callable[[PartitionIndex, int], int] | None = None,
) -> int:
    """Return the offset after the partition's leading extents that have expired and end at or below `limit`.

    Args:
        age_from: Replaces `CleanupLog.newest_ms`.
    """
    age_from = age_from or log.newest_ms
    partition = log.partition(number)
    start = partition.log_start_offset
    newer_bytes = partition.size_bytes if policy.deletes_by_size else 0
    for extent in partition.indexes:
        newer_bytes -= extent.size_bytes
        if extent.end_offset <= start:
            continue
        too_old = policy.deletes_by_age and now_ms - age_from(extent, now_ms) > policy.retention_ms
        # As in Kafka, an extent goes only if the partition still fills its budget without it.
        too_large = policy.deletes_by_size and newer_bytes >= policy.retention_bytes
        if extent.end_offset > limit or not (too_old or too_large):
            break
        start = extent.end_offset
    return start


def roll_old_segment(log: CleanupLog, now_ms: int) -> bool:
    """Roll the active segment if `has_old_segment`, and return that."""
    is_due = has_old_segment(log, now_ms)
    if is_due:
        log.replica.roll()
    return is_due


def has_old_segment(log: CleanupLog, now_ms: int) -> bool:
    """Whether this node leads, and the active segment has reached `segment.ms` or `max.compaction.lag.ms`."""
    policy, segment = log.policy(), log.replica.active
    # Only sealed segments are compacted, so the compaction deadline limits the active segment's age too.
    max_age_ms = min(policy.segment_ms, policy.max_compaction_lag_ms) if policy.compact else policy.segment_ms
    return log.leads and now_ms - segment.header.created_ms >= max_age_ms and any(extents_of(segment))


def roll_expired_segment(log: CleanupLog) -> None:
    """Roll the active segment if this node leads and the segment is mostly expired, so that its space can be freed."""
    extents = list(extents_of(log.replica.active)) if log.leads else []
    expired_bytes = sum(extent.size_bytes for extent in extents if log.is_expired(extent))
    if is_mostly_expired(expired_bytes, sum(extent.size_bytes for extent in extents) - expired_bytes):
        log.replica.roll()


def is_mostly_expired(expired_bytes: int, live_bytes: int) -> bool:
    """Whether a segment is worth rewriting: the copy must free at least as many bytes as it writes."""
    return expired_bytes > 0 and expired_bytes >= live_bytes
