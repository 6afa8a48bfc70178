"""Opens the ranges of a topic on a single broker, and creates new ranges.

Recovery keeps durable data, truncates and reports torn tails, and raises CorruptLog for anything that a crash
cannot explain. When it returns, only complete entries remain, each partition's offsets have no gaps, all data is
durable, and every high watermark equals its end offset. A crash during recovery is safe, because children are
truncated before their parents are sealed and nothing is served in between.
"""

from __future__ import annotations

import contextlib
import errno
import uuid
from collections.abc import Callable, Iterable, Mapping, Sequence

from storage.io.clock import Scheduler
from storage.io.disk import Disk
from storage.io.disk_guard import DiskGuard
from storage.log.partition import PartitionLog
from storage.log.range_log import RangeLog
from storage.recovery.chain_scan import ChainScan, Cut, Found, RecoveryReport
from storage.segment.cache import SegmentCache
from storage.segment.files import ancestors, delete_files, remove_orphans, start_dir_chain
from storage.segment.format import CorruptLog
from storage.segment.layout import LogConfig, Publish, RangeHooks, RangeIdentity, SegmentInfo, chain_of, tails
from storage.segment.producers import ProducerBudget, ProducerStates
from storage.segment.segment_file import Segment
from wire.errors import KafkaError

__all__ = ("Cut", "RecoveryReport", "create_range", "open_ranges")


REWRITE_BYTES = 4 << 20


class Recovery(ChainScan):
    """Scans the files of a topic's ranges and then repairs them.

    Bytes that are not known to be durable are rewritten before they are flushed. After a failed flush the kernel
    may mark unwritten pages as clean, and another flush would then succeed without writing them.
    """

    durable_ends: Mapping[int, int] = {}
    """For each segment id, the file position up to which the owner knows it to be durable."""

    def repair(self) -> None:
        """Truncate, flush and seal the segments, and remove orphan files. Safe to interrupt at any point."""
        for found in self.found:
            self._cut(found)
        for found in self.found:
            if not self.is_tail(found) and found.segment.state != "SEALED":
                self._seal(found)
        for log in self.partitions:
            log.high_watermark = log.end_offset
        listed = {(found.segment.segment_id, found.info.generation) for found in self.found}
        unsealed = {found.segment.segment_id for found in self.found if found.segment.state != "SEALED"}
        self.report.orphans_removed = remove_orphans(self.disk, self.directory, listed, unsealed)

    def _cut(self, found: Found) -> None:
        """Truncate a torn tail and flush the rest.

        This must be done for all segments before any is sealed. Otherwise the gap between a sealed parent and a
        child that is not truncated yet would look like damage.
        """
        segment = found.segment
        if segment.state == "SEALED":
            if found.info.state != "SEALED":
                # The process may have been killed before it flushed the trailer.
                self._rewrite(segment, segment.end, segment.file_size)
            return
        file = segment.file()
        cut = found.gap or found.torn
        if cut is not None:
            self.report.cuts.append(cut)
        changed = cut is not None or (found.ended and self.is_tail(found))
        if changed:
            # Truncating and reserving again zeroes the space, so no later scan finds stale bytes. A parent keeps
            # its end mark, because an interrupted truncation could leave unexplained pieces of its footer.
            file.truncate(segment.end)
            segment.allocated = segment.end
        known = max(found.own_claim, self.durable_ends.get(segment.segment_id, 0))
        if changed or known < segment.end or found.info.state == "SEALED":
            self._rewrite(segment, known, segment.end)
        segment.durable_end = segment.end

    def _rewrite(self, segment: Segment, start: int, end: int) -> None:
        """Rewrite a byte range unchanged, to mark its pages dirty, and flush the file."""
        file = self.disk.open(segment.path)
        try:
            for at in range(start, end, REWRITE_BYTES):
                file.pwritev((file.pread(min(REWRITE_BYTES, end - at), at),), at)
            file.flush()
        finally:
            file.close()

    def _seal(self, found: Found) -> None:
        segment = found.segment
        segment.change_state("FULL")
        file = segment.file()
        try:
            segment.write_end_mark()
            file.flush()
            for _ in segment.footer_steps(found.producers, self.config.footer_step_bytes):
                pass
            file.flush()
            segment.write_trailer()
            file.flush()
        except OSError as error:
            if error.errno != errno.ENOSPC:
                raise
            # The segment is readable without a footer, and the next startup tries again.
            return
        segment.sealed()
        self.report.sealed.append(segment.segment_id)


def open_ranges(
    disk: Disk,
    scheduler: Scheduler,
    *,
    directory: str,
    topic_id: uuid.UUID,
    term: int,
    segments: Sequence[SegmentInfo],
    allocate_segment_id: Callable[[], int],
    publish: Publish,
    on_progress: Callable[[Iterable[int]], None] | None = None,
    on_sealed: Callable[[int, dict[int, int]], None] | None = None,
    on_failed: Callable[[KafkaError], None] | None = None,
    disk_guard: DiskGuard | None = None,
    config: LogConfig | None = None,
    cache: SegmentCache | None = None,
    log_start_offsets: Mapping[int, int] | None = None,
    durable_ends: Mapping[int, int] | None = None,
) -> tuple[list[RangeLog], RecoveryReport]:
    """Recover and open a topic's ranges. Blocks on disk I/O.

    Segment files that the layout does not list are removed. `on_sealed` is called asynchronously for segments that
    are sealed on disk but ACTIVE in the layout. See `RangeHooks` for the callbacks.

    Args:
        term: The new term.
        segments: The layout, with parents before children.
        log_start_offsets: The log start offsets that the owner has stored, by partition.
        durable_ends: For each segment id, the file position known to be durable.

    Returns:
        The range logs, ordered by first partition, and a report.

    Raises:
        CorruptLog: A file is damaged, missing or has an unknown format (`UnknownFormat`).
        OSError: A disk operation failed.
    """
    if not segments:
        raise ValueError("a topic has at least one segment")
    config = config or LogConfig()
    cache = cache or SegmentCache()
    ends = tails(segments)
    identity = RangeIdentity(directory, topic_id, ends[0].first, ends[-1].last, term)
    opening = Recovery(disk, identity, config, cache, scheduler.now_ms())
    try:
        opening.durable_ends = durable_ends or {}
        opening.look(segments)
        for found in opening.found:
            if found.segment.numbering is not None:
                raise CorruptLog(found.segment.path, 0, "the segment belongs to a replicated range")
            if opening.is_tail(found) and found.segment.state == "SEALED":
                raise CorruptLog(found.segment.path, 0, "the last segment of the range is sealed")
        check_durable_ends(opening)
        opening.repair()
        apply_log_starts(opening, log_start_offsets or {})
    except BaseException:
        opening.close()
        raise
    hooks = RangeHooks(allocate_segment_id, publish, on_progress, on_sealed, on_failed, disk_guard=disk_guard)
    opened = {found.info.segment_id: found.segment for found in opening.found}
    logs = []
    for tail in ends:
        own = RangeIdentity(directory, topic_id, tail.first, tail.last, term)
        chain = [opened[info.segment_id] for info in chain_of(tail, segments)]
        partitions = opening.partitions[tail.first - opening.first : tail.last + 1 - opening.first]
        logs.append(RangeLog(disk, scheduler, own, hooks, config, cache, chain, partitions))
    if on_sealed is not None:
        for found in opening.found:
            if found.segment.state == "SEALED" and found.info.state != "SEALED":
                scheduler.call_soon(on_sealed, found.segment.segment_id, found.segment.end_offsets())
    return logs, opening.report


def check_durable_ends(opening: Recovery) -> None:
    """Raise CorruptLog if a segment ends before the position that the owner knows to be durable."""
    for found in opening.found:
        segment = found.segment
        noted = opening.durable_ends.get(segment.segment_id, 0)
        if segment.state != "SEALED" and segment.end < noted:
            cut = found.gap or found.torn
            reason = cut.reason if cut is not None else "the entries end here"
            raise CorruptLog(segment.path, segment.end, f"{reason}, but was durable up to byte {noted}")


def apply_log_starts(opening: Recovery, log_start_offsets: Mapping[int, int]) -> None:
    """Apply the stored log start offsets. Raises CorruptLog if one is beyond its partition's end."""
    for partition, offset in log_start_offsets.items():
        if not opening.first <= partition <= opening.last:
            continue
        log = opening.partitions[partition - opening.first]
        if partition not in opening.known:
            # Retention has dropped all of the partition's data.
            log.end_offset = log.high_watermark = offset
        if offset > log.end_offset:
            path = opening.found[-1].segment.path
            raise CorruptLog(
                path, 0, f"partition {partition} ends at {log.end_offset}, its log start is {offset}"
            )
        log.log_start_offset = max(log.log_start_offset, offset)


def create_range(
    disk: Disk,
    scheduler: Scheduler,
    done: Callable[[RangeLog | None, OSError | None], None],
    *,
    directory: str,
    topic_id: uuid.UUID,
    first: int,
    last: int,
    term: int,
    segment_id: int,
    allocate_segment_id: Callable[[], int],
    publish: Publish,
    on_progress: Callable[[Iterable[int]], None] | None = None,
    on_sealed: Callable[[int, dict[int, int]], None] | None = None,
    on_failed: Callable[[KafkaError], None] | None = None,
    disk_guard: DiskGuard | None = None,
    config: LogConfig | None = None,
    cache: SegmentCache | None = None,
    start_offsets: Mapping[int, int] | None = None,
) -> None:
    """Create a new range's first segment and call `done(log, None)` once the file and its directories are durable.

    Only then may a layout refer to the segment. On failure, the file is removed and `done(None, error)` is called.
    Does not block.
    """
    config = config or LogConfig()
    cache = cache or SegmentCache()
    identity = RangeIdentity(directory, topic_id, first, last, term)
    try:
        disk.make_dir(directory)
        segment = Segment.create(disk, identity, segment_id, (), scheduler.now_ms(), config, cache)
    except OSError as error:
        scheduler.call_soon(done, None, error)
        return
    segment.durable_end = segment.end
    budget = ProducerBudget(config.max_producers, config.producer_idle_ms)
    partitions = [
        PartitionLog(partition, (start_offsets or {}).get(partition, 0), ProducerStates(budget))
        for partition in range(first, last + 1)
    ]

    def flushed(error: OSError | None) -> None:
        if error is not None:
            done(None, error)
            return
        hooks = RangeHooks(
            allocate_segment_id, publish, on_progress, on_sealed, on_failed, disk_guard=disk_guard
        )
        log = RangeLog(disk, scheduler, identity, hooks, config, cache, [segment], partitions)
        done(log, None)

    flush_first(disk, directory, segment, flushed)


def flush_first(disk: Disk, directory: str, segment: Segment, done: Callable[[OSError | None], None]) -> None:
    """Flush a new range's first segment and its directory chain, then call `done`. A failure removes the segment."""
    errors: list[OSError] = []
    awaited = 1 + len(ancestors(directory))

    def flushed(error: OSError | None) -> None:
        nonlocal awaited
        awaited -= 1
        if error is not None:
            errors.append(error)
        if awaited:
            return
        if errors:
            segment.close()
            with contextlib.suppress(OSError):
                # Other ranges of the topic may have files in the same directory.
                delete_files(disk, directory, segment.segment_id)
        done(errors[0] if errors else None)

    disk.start_flush(segment.file(), flushed)
    start_dir_chain(disk, directory, flushed)
