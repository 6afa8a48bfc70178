"""Real-time checks, which compare each read during the run with the events before and after it."""

from __future__ import annotations

from bisect import bisect_right
from collections import defaultdict
from collections.abc import Callable

from tests.simulation.history.history import History, Txn, at_or_after
from tests.simulation.history.history_events import FinalRead, OffsetListed, Partition, Read, Sent
from tests.simulation.history.violations import (
    BEHIND,
    GHOST,
    HELD_BACK,
    SKIPPED,
    STALE_OFFSET,
    TORN_IN_TIME,
    UNDECIDED,
    WENT_BACK,
    Violation,
)

UNKNOWN_OFFSET = -1


def check_timely(history: History, found: list[Violation], *, replicated: bool) -> None:
    growing = ("high_watermark",) if replicated else ("high_watermark", "last_stable", "log_start")
    reads_of: dict[Partition, list[tuple[int, Read]]] = defaultdict(list)
    listed_of: dict[Partition, list[tuple[int, OffsetListed]]] = defaultdict(list)
    for number, read in history.running_reads:
        reads_of[read.topic, read.partition].append((number, read))
    for number, one in history.offsets_listed:
        listed_of[one.topic, one.partition].append((number, one))
    seen_at = _first_seen(history)
    for partition in sorted(reads_of.keys() | listed_of.keys()):
        if partition[0] in history.deleted:
            continue
        reads, listed = reads_of[partition], listed_of[partition]
        _check_complete(history, partition, reads, found)
        _check_growth(history, partition, reads, growing, found)
        _check_undecided(history, partition, reads, listed, found)
        current = [
            (number, read)
            for number, read in reads
            if (_is_current(read) if replicated else not _may_lag(read))
        ]
        _check_held_back(history, partition, current, seen_at, found)
        if listed:
            _check_listed_growth(partition, reads, listed, found)
            _check_listed_end(history, partition, listed, found)
            _check_listed_held_back(history, partition, listed, seen_at, found)
    _check_offsets_seen(history, found)


def _is_current(read: Read) -> bool:
    """Return whether a cluster promises that no finished transaction holds back this fetch's last stable offset."""
    return read.committed and not read.superseded and read.last_stable != UNKNOWN_OFFSET


def _may_lag(read: Read) -> bool:
    """A read_uncommitted fetch skips the read barrier. On a single broker, that shows only if a log has failed."""
    return not read.committed and read.after_disk_error


def _first_seen(history: History) -> dict[tuple[str, int], int]:
    """Return the event index at which a read_committed consumer first saw each transaction."""
    seen_at: dict[tuple[str, int], int] = {}
    for number, read in history.running_reads:
        for _, value in read.records if read.committed else ():
            sent = history.sent.get(value)
            if sent is not None and sent[1].txn is not None:
                seen_at.setdefault((sent[1].producer, sent[1].txn), number)
    return seen_at


def _check_complete(
    history: History, partition: Partition, reads: list[tuple[int, Read]], found: list[Violation]
) -> None:
    """Check that each fetch returned exactly the records that the final read has in the same offset range."""
    if partition[0] in history.compacted:
        return
    start = history.log_start(partition)
    for _, read in reads:
        final = history.reads.get((partition, read.committed))
        if final is None:
            continue
        first, end = max(read.first, start), min(read.position, final.position)
        there = final.records[at_or_after(final.records, first) : at_or_after(final.records, end)]
        if start or end < read.position:
            got = tuple(record for record in read.records if start <= record[0] < end)
        else:
            got = read.records
        if got == there:
            continue
        where = f"{partition} from {read.first} to {read.position}, committed={read.committed}"
        for offset, value in sorted(set(there) - set(got))[:3]:
            found.append(Violation(SKIPPED, f"{value} at {offset}: {where}"))
        for offset, value in sorted(set(got) - set(there))[:3]:
            found.append(Violation(GHOST, f"{value} at {offset}: {where}"))


def _check_growth(
    history: History,
    partition: Partition,
    reads: list[tuple[int, Read]],
    growing: tuple[str, ...],
    found: list[Violation],
) -> None:
    """Check that the `growing` offsets never decrease, and that the high watermark covers acknowledged writes.

    There are no leases, so a Fetch at a deposed leader may lag (E5). Later reads must still reach what it reported.
    """
    current = [read for _, read in reads if not read.superseded]
    acked = sorted(
        (number, history.offsets[value])
        for value, number in history.acked_at.items()
        if value in history.offsets
        and (history.sent[value][1].topic, history.sent[value][1].partition) == partition
    )
    acked_numbers = [number for number, _ in acked]
    best_acked = _running_most([offset for _, offset in acked])
    numbers = [number for number, _ in reads]
    for name in growing:
        most = _running_most([getattr(read, name) for _, read in reads])
        for read in current:
            at = bisect_right(numbers, read.begun - 1) - 1
            value = getattr(read, name)
            if name == "last_stable" and (value == UNKNOWN_OFFSET or _may_lag(read)):
                continue
            if at >= 0 and value < most[at]:
                found.append(Violation(WENT_BACK, f"{name} of {partition}: {value} after {most[at]}"))
                break
    for read in current:
        at = bisect_right(acked_numbers, read.begun - 1) - 1
        if at >= 0 and read.high_watermark <= best_acked[at]:
            detail = f"{partition}: {read.high_watermark}, {best_acked[at]} was acknowledged"
            found.append(Violation(BEHIND, detail))
            break


def _running_most(values: list[int]) -> list[int]:
    result: list[int] = []
    for value in values:
        result.append(value if not result else max(value, result[-1]))
    return result


def _check_undecided(
    history: History,
    partition: Partition,
    reads: list[tuple[int, Read]],
    listed: list[tuple[int, OffsetListed]],
    found: list[Violation],
) -> None:
    """Check that the last stable offset does not pass a record before its commit was requested."""
    final = history.reads.get((partition, True))
    if final is None:
        return
    reached_before = _most_before(
        [(number, max(read.last_stable, read.position if read.committed else 0)) for number, read in reads]
        + [(number, one.offset) for number, one in listed if one.kind == "last_stable"]
    )
    for offset, value in final.records:
        txn = _transaction(history, value)
        if txn is None or txn.commit_called_at is None:
            continue
        if reached_before(txn.commit_called_at) > offset:
            found.append(Violation(UNDECIDED, f"{value} at {offset} of {partition}"))
            return


def _check_held_back(
    history: History,
    partition: Partition,
    reads: list[tuple[int, Read]],
    seen_at: dict[tuple[str, int], int],
    found: list[Violation],
) -> None:
    """Check that a last stable offset below the high watermark points at an undecided transaction."""
    final = history.reads.get((partition, False))
    if final is None or partition[0] in history.compacted:
        return
    known: dict[int, str | None] = {}
    for _, read in reads:
        stable = read.last_stable
        if stable >= read.high_watermark or 0 < read.log_start >= stable:
            # After the log start has advanced, the record at the last stable offset may be deleted.
            continue
        if stable not in known:
            known[stable] = _value_at(final, stable)
        value = known[stable]
        if value is None or value not in history.sent:
            continue
        _, sent = history.sent[value]
        where = f"{value} at {stable} of {partition}"
        if sent.txn is None:
            found.append(Violation(HELD_BACK, f"{where}, which is in no transaction"))
            return
        kind = _why_finished(history, sent, read.begun, seen_at)
        if kind is not None:
            found.append(Violation(kind, where))
            return


def _value_at(final: FinalRead, offset: int) -> str | None:
    at = at_or_after(final.records, offset)
    if at < len(final.records) and final.records[at][0] == offset:
        return final.records[at][1]
    return None


def _transaction(history: History, value: str) -> Txn | None:
    sent = history.sent.get(value)
    if sent is None or sent[1].txn is None:
        return None
    return history.txns[sent[1].producer, sent[1].txn]


def _check_listed_growth(
    partition: Partition,
    reads: list[tuple[int, Read]],
    listed: list[tuple[int, OffsetListed]],
    found: list[Violation],
) -> None:
    """Check that ListOffsets never reports less than any earlier ListOffsets or Fetch response did."""
    for kind in ("log_start", "last_stable", "high_watermark"):
        of_kind = [(number, one) for number, one in listed if one.kind == kind]
        reported = [(number, getattr(read, kind)) for number, read in reads]
        most_before = _most_before(reported + [(number, one.offset) for number, one in of_kind])
        for _, one in of_kind:
            if one.offset < (most := most_before(one.begun)):
                found.append(Violation(WENT_BACK, f"listed {kind} of {partition}: {one.offset} after {most}"))
                break


def _most_before(values: list[tuple[int, int]]) -> Callable[[int], int]:
    """Given (event index, value) pairs, return a function for the highest value before an index, or -1."""
    values = sorted(values)
    numbers = [number for number, _ in values]
    most = [-1, *_running_most([value for _, value in values])]
    return lambda begun: most[bisect_right(numbers, begun - 1)]


def _check_listed_end(
    history: History, partition: Partition, listed: list[tuple[int, OffsetListed]], found: list[Violation]
) -> None:
    """Check that the read_uncommitted end covers every write that was acknowledged before the request."""
    acked = [
        (number, history.offsets[value])
        for value, number in history.acked_at.items()
        if value in history.offsets
        and (history.sent[value][1].topic, history.sent[value][1].partition) == partition
    ]
    # Power cuts may lose acknowledged transactional writes (D2), so only those count that are still in the log.
    final = history.reads.get((partition, False))
    for offset, value in final.records if final is not None else ():
        if value in history.placed_at and history.offsets[value] == offset:
            acked.append((history.placed_at[value], offset))
    acked_before = _most_before(acked)
    for _, one in listed:
        if one.kind == "high_watermark" and one.offset <= (most := acked_before(one.begun)):
            found.append(Violation(BEHIND, f"listed for {partition}: {one.offset}, {most} was acknowledged"))
            return


def _check_listed_held_back(
    history: History,
    partition: Partition,
    listed: list[tuple[int, OffsetListed]],
    seen_at: dict[tuple[str, int], int],
    found: list[Violation],
) -> None:
    """Check that the read_committed end does not stop at a transaction that had finished before the request."""
    final = history.reads.get((partition, False))
    if final is None:
        return
    for _, one in listed:
        # The last stable offset rests at the log start while a transaction from before the log start is open.
        if one.kind != "last_stable" or 0 < history.log_start(partition) >= one.offset:
            continue
        value = _value_at(final, one.offset)
        if value is None or history.placed_at.get(value, one.begun) >= one.begun:
            continue  # The record may have been appended after the request.
        kind = _why_finished(history, history.sent[value][1], one.begun, seen_at)
        if kind is not None:
            found.append(Violation(kind, f"listed: {value} at {one.offset} of {partition}"))
            return


def _why_finished(
    history: History, sent: Sent, begun: int, seen_at: dict[tuple[str, int], int]
) -> str | None:
    """Return the violation if a request stops at this record although its transaction ended before event `begun`."""
    assert sent.txn is not None
    txn = history.txns[sent.producer, sent.txn]
    over_at = [txn.ended_at, history.fenced_at(sent.producer, txn.instance)]
    ended_at = min((number for number in over_at if number is not None), default=begun)
    if ended_at < begun and not _abort_may_be_unknown(history, sent, txn, ended_at):
        return HELD_BACK
    return TORN_IN_TIME if seen_at.get((sent.producer, sent.txn), begun) < begun else None


def _abort_may_be_unknown(history: History, sent: Sent, txn: Txn, ended_at: int) -> bool:
    """Return whether the record's transaction was aborted, and one of the two exceptions of rule C6 applies.

    The coordinator may have forgotten this partition at a Loss entry, or has stopped waiting for a participant. See
    docs/design.md, "Reads". The final checks still require that the last stable offset passes the record.
    """
    if txn.durable or txn.commit_acked or sent.value in history.visible:
        return False
    sent_at, _ = history.sent[sent.value]
    overdue = [number for number, producer_id in history.stopped_waiting if producer_id == sent.producer_id]
    return any(sent_at < number < ended_at for number in (*history.shard_losses, *overdue))


def _check_offsets_seen(history: History, found: list[Violation]) -> None:
    """Check that an OffsetFetch after an acknowledged commit returns that offset or a later one."""
    committed: dict[tuple[str, str, int], list[tuple[int, int]]] = defaultdict(list)
    for txn in history.txns.values():
        if txn.commit_acked and txn.ended_at is not None:
            for sent in txn.offsets:
                committed[sent.group, sent.topic, sent.partition].append((txn.ended_at, sent.offset))
    for seen in history.offsets_seen:
        key = (seen.group, seen.topic, seen.partition)
        least = max((offset for number, offset in committed[key] if number < seen.begun), default=None)
        if least is not None and (seen.offset is None or seen.offset < least):
            found.append(Violation(STALE_OFFSET, f"{key}: {seen.offset}, {least} was committed before"))
