"""The writing phase of recovery: truncates torn tails, flushes what remains and removes orphan files.

Bytes that are not known to be durable are rewritten before they are flushed. A crash at any point is safe.
"""

from __future__ import annotations

from storage.recovery.chain_scan import ChainScan, Found
from storage.segment.files import remove_orphans
from storage.segment.format import TRAILER_BYTES, CorruptLog
from storage.segment.log_ends import DURABLE, WRITTEN, LogEnds, log_position


def repair(scan: ChainScan, ends: LogEnds, *, is_flushed: bool = False) -> None:
    """Repair the scanned files. Nothing is sealed, because that requires a committed roll.

    Args:
        is_flushed: This process has flushed the files and the directory since their last change.

    Raises:
        CorruptLog: The log ends before its durable end. Nothing was changed.
        OSError: A disk operation failed.
    """
    unsealed = [found for found in scan.found if found.segment.state != "SEALED"]
    _compare_ends(scan.found[-1], ends)
    sealed = [found.segment for found in scan.found if found.segment.state == "SEALED"]
    for segment in sealed[-1:]:
        # The process may have been killed before it flushed the newest trailer. The rest was durable by then.
        segment.rewrite(segment.file_size - TRAILER_BYTES, segment.file_size)
    for found in unsealed:
        _cut(scan, found, found.segment.end if is_flushed else ends.durable_bytes(found.segment.segment_id))
    listed = {(segment.segment_id, segment.generation) for segment in scan.segments}
    checkpointed = {found.segment.segment_id for found in unsealed}
    scan.report.orphans_removed = remove_orphans(scan.disk, scan.directory, listed, checkpointed)
    if not is_flushed:
        scan.disk.flush_dir(scan.directory)


def _compare_ends(last: Found, ends: LogEnds) -> None:
    segment = last.segment
    end = log_position(segment.segment_id, segment.end)
    if end < ends.words[DURABLE]:
        reason = last.torn.reason if last.torn is not None else "the entries end here"
        is_same = ends.durable_bytes(segment.segment_id + 1) == 0
        where = f"byte {ends.durable_bytes(segment.segment_id)}" if is_same else "a later segment"
        raise CorruptLog(segment.path, segment.end, f"{reason}, but was durable up to {where}")
    if end < ends.words[WRITTEN]:
        ends.on_loss()
    if last.torn is not None:
        # If this process is killed after it has cut the tail, the next one must flush that.
        ends.words[DURABLE] = 0


def _cut(scan: ChainScan, found: Found, durable_end: int) -> None:
    """Truncate a torn tail and flush the rest."""
    segment = found.segment
    if found.torn is not None:
        scan.report.cuts.append(found.torn)
    changed = found.torn is not None or (found.ended and found is scan.found[-1])
    if changed:
        # Truncating and reserving again zeroes the space, so no later scan finds stale bytes. A parent keeps its end
        # mark, because an interrupted truncation could leave unexplained pieces of its footer.
        segment.file().truncate(segment.end)
        segment.allocated = segment.end
    known = max(found.own_claim, durable_end)
    if changed or known < segment.end:
        segment.rewrite(known, segment.end)
    segment.durable_end = segment.end
