"""Checks a history of client operations against the guarantees of a transactional log.

The checker is a pure function of the events. It knows nothing about the broker, sockets or clocks.

A history must satisfy these preconditions:

- Values are unique.
- A producer's transactions have increasing numbers and do not overlap, and its events are in its own order.
- The offsets committed for one (group, topic, partition) increase in transaction order.
- The final events come last, when no transaction is open and every producer is closed.

The required outcome of a transaction is:

    commit acknowledged                     committed
    abort acknowledged                      aborted
    commit never called, or always refused  aborted
    otherwise                               either, but atomically

A durable transaction with an acknowledged write gets no fatal error unless its producer was fenced.

Records that retention, DeleteRecords, compaction or topic deletion may have removed do not count as lost.
"""

from collections import defaultdict
from collections.abc import Iterable

from tests.simulation.history.cycles import ListTransaction, check_lists
from tests.simulation.history.history import History, at_or_after
from tests.simulation.history.history_events import Event, Partition, Sent
from tests.simulation.history.queues import check_queues
from tests.simulation.history.snapshots import check_snapshots
from tests.simulation.history.timely import check_timely
from tests.simulation.history.violations import (
    ABORTED_VISIBLE,
    BLOCKED,
    CONTRADICTION,
    DISORDER,
    DUPLICATE,
    DURABLE_ABORTED,
    FENCED_COMMIT,
    FENCED_WRITE,
    GAP,
    LOST_COMMIT,
    LOST_PLAIN,
    MARKERS,
    MISPLACED,
    MOVED,
    OFFSETS_BACK,
    RETRACTED,
    STRANGER,
    TORN,
    TWICE,
    UNPROCESSED,
    UNREADABLE,
    UNUSABLE,
    WRONG_OFFSET,
    Violation,
)


def check(events: Iterable[Event], *, markerless: bool = False, replicated: bool = False) -> list[Violation]:
    """Return the violations in a history.

    Args:
        markerless: Require that commits and aborts take no offsets in the log.
        replicated: The history is that of a cluster. ListOffsets is checked as on a single broker, and so is a
            read_committed Fetch at the current leader. The last stable offset and the log start in other Fetch
            responses may lag, as may the high watermark at a deposed leader, but must never be ahead.
            See docs/design.md, "Reads".
    """
    events = list(events)
    history = History(events)
    found: list[Violation] = []
    _check_transactions(history, found)
    _check_durability(history, found)
    _check_fences(history, found)
    _check_reads(history, found)
    _check_seen(history, found)
    _check_ends(history, found, markerless)
    _check_group_offsets(history, found)
    check_timely(history, found, replicated=replicated)
    check_keys(history, found)
    found += check_snapshots(history)
    found += check_queues(events, history)
    return found


def _check_transactions(history: History, found: list[Violation]) -> None:
    visible = history.visible
    for (producer, number), txn in history.txns.items():
        name = f"transaction {number} of {producer}"
        there = [s for s in txn.sent if s.value in visible]
        missing = [s for s in txn.sent if s.value not in visible and not history.may_be_gone(s)]
        if txn.commit_acked and txn.abort_acked:
            found.append(Violation(CONTRADICTION, name))
        elif txn.fate == "committed" and missing:
            found.append(Violation(LOST_COMMIT, f"{name}: {_values(missing)} of {len(txn.sent)} missing"))
        elif txn.fate == "aborted" and there:
            found.append(Violation(ABORTED_VISIBLE, f"{name}: {_values(there)} of {len(txn.sent)}"))
        elif txn.fate == "either" and there and missing:
            found.append(Violation(TORN, f"{name}: {_values(there)} there, {_values(missing)} missing"))
    found.extend(Violation(UNUSABLE, f"{u.producer}: {u.error}") for u in history.unusable)
    lost = (value for value in history.plain_acked if value not in visible)
    found.extend(
        Violation(LOST_PLAIN, value) for value in lost if not history.may_be_gone(history.sent[value][1])
    )


def _check_durability(history: History, found: list[Violation]) -> None:
    for (producer, number), txn in history.txns.items():
        if not txn.durable or not any(sent.value in history.offsets for sent in txn.sent):
            continue
        # An acknowledged abort shows that the producer was not fenced.
        errors = [one.error for one in txn.refusals if txn.abort_acked or not one.maybe_fenced]
        if errors:
            found.append(Violation(DURABLE_ABORTED, f"transaction {number} of {producer}: {errors[0]}"))


def _check_fences(history: History, found: list[Violation]) -> None:
    for (producer, number), txn in history.txns.items():
        fenced_at = history.fenced_at(producer, txn.instance)
        if fenced_at is None:
            continue
        name = f"transaction {number} of {producer}"
        if txn.commit_acked and txn.commit_called_at is not None and txn.commit_called_at > fenced_at:
            found.append(Violation(FENCED_COMMIT, name))
        found.extend(
            Violation(FENCED_WRITE, f"{sent.value} of {name}")
            for sent in txn.sent
            if sent.value in history.visible and history.sent[sent.value][0] > fenced_at
        )


def _values(records: list[Sent]) -> str:
    shown = ", ".join(f"{s.value} ({s.topic}-{s.partition})" for s in records[:5])
    return shown + (f" and {len(records) - 5} more" if len(records) > 5 else "")


def _check_reads(history: History, found: list[Violation]) -> None:
    for committed in (True, False):
        places: dict[str, tuple[Partition, int]] = {}
        for (partition, isolation), read in history.reads.items():
            if isolation != committed:
                continue
            last_offset = -1
            last_sent: dict[str, tuple[int, str]] = {}
            for offset, value in read.records:
                where = f"{value} at offset {offset} of {partition}"
                if offset <= last_offset:
                    found.append(Violation(OFFSETS_BACK, f"{where} after offset {last_offset}"))
                last_offset = offset
                if value in places:
                    found.append(Violation(DUPLICATE, f"{where} and {places[value]}"))
                places[value] = (partition, offset)
                if value not in history.sent:
                    found.append(Violation(STRANGER, where))
                    continue
                number, sent = history.sent[value]
                if (sent.topic, sent.partition) != partition:
                    found.append(Violation(MISPLACED, f"{where}, sent to {sent.topic}-{sent.partition}"))
                told = history.offsets.get(value)
                if told is not None and told != offset:
                    found.append(Violation(MOVED, f"{where}, its producer was told {told}"))
                before = last_sent.get(sent.producer)
                if before and before[0] > number:
                    found.append(Violation(DISORDER, f"{where} after {before[1]}"))
                last_sent[sent.producer] = (number, value)


def _check_seen(history: History, found: list[Violation]) -> None:
    now = {key: dict(read.records) for key, read in history.reads.items()}
    for seen in history.seen:
        key = (seen.topic, seen.partition), seen.committed
        if key not in now or seen.offset < history.log_start(key[0]) or seen.topic in history.compacted:
            continue
        value = now[key].get(seen.offset)
        if value != seen.value:
            isolation = "read_committed" if seen.committed else "read_uncommitted"
            detail = f"{seen.value} at offset {seen.offset} of {key[0]} ({isolation}), now {value}"
            found.append(Violation(RETRACTED, detail))


def _check_ends(history: History, found: list[Violation], markerless: bool) -> None:
    for partition, ends in history.ends.items():
        if ends.last_stable != ends.high_watermark:
            detail = f"{partition}: {ends.last_stable} of {ends.high_watermark}"
            found.append(Violation(BLOCKED, detail))
        offsets = ends.high_watermark - ends.log_start
        if markerless and offsets > history.sent_count[partition]:
            detail = f"{partition}: {offsets} offsets, {history.sent_count[partition]} records sent"
            found.append(Violation(MARKERS, detail))
        for committed in (True, False):
            read = history.reads.get((partition, committed))
            end = ends.last_stable if committed else ends.high_watermark
            if read is not None and read.position < end:
                detail = f"{partition}: position {read.position}, end {end}, committed={committed}"
                found.append(Violation(UNREADABLE, detail))


def _check_group_offsets(history: History, found: list[Violation]) -> None:
    certain: dict[tuple[str, str, int], int] = {}
    possible: dict[tuple[str, str, int], set[int]] = defaultdict(set)
    for txn in history.txns.values():
        for sent in txn.offsets:
            key = (sent.group, sent.topic, sent.partition)
            # Without a response, the transaction's records reveal its outcome. If it has none, either is possible.
            fate = txn.fate
            if fate == "either" and txn.sent:
                fate = "committed" if any(s.value in history.visible for s in txn.sent) else "aborted"
            if fate == "committed":
                certain[key] = max(certain.get(key, -1), sent.offset)
            elif fate == "either":
                possible[key].add(sent.offset)
    _check_chains(history, found)
    _check_loops(history, found)
    for final in history.group_offsets:
        key = (final.group, final.topic, final.partition)
        least = certain.get(key)
        allowed = {least} | {offset for offset in possible[key] if least is None or offset > least}
        if final.error is not None or final.offset not in allowed:
            wanted = ", ".join(str(offset) for offset in allowed)
            found.append(Violation(WRONG_OFFSET, f"{key}: {final.error or final.offset}, allowed: {wanted}"))


def check_keys(history: History, found: list[Violation]) -> None:
    """Run the list-append check on the keys that transactions read before writing."""
    keys = {one.key for txn in history.txns.values() for one in txn.lists}
    if not keys:
        return
    lists: dict[str, list[str]] = {key: [] for key in keys}
    for (_, committed), read in history.reads.items():
        for _, value in read.records if committed else ():
            key = history.sent[value][1].key if value in history.sent else None
            if key in keys:
                lists[key].append(value)
    transactions = []
    aborted = {}
    for name, txn in history.txns.items():
        written = [sent for sent in txn.sent if sent.key in keys]
        if not txn.lists and not written:
            continue
        if not written or any(sent.value in history.visible for sent in written):
            one = ListTransaction(name, {read.key: read.values for read in txn.lists})
            for sent in written:
                one.appends.setdefault(sent.key or "", []).append(sent.value)
            transactions.append(one)
        else:
            aborted.update((sent.value, name) for sent in written)
    found += check_lists(lists, transactions, aborted)


def _check_loops(history: History, found: list[Violation]) -> None:
    """Check that exactly-once loops processed each record below the committed offset exactly once."""
    made: dict[tuple[str, str], str] = {}
    groups: set[str] = set()
    for txn in history.txns.values():
        for group in sorted({sent.group for sent in txn.offsets}):
            for sent in txn.sent:
                if sent.source is None or sent.value not in history.visible:
                    continue
                groups.add(group)
                key = group, sent.source
                if key in made:
                    found.append(Violation(TWICE, f"{sent.source}: {made[key]} and {sent.value}"))
                made[key] = sent.value
    for final in history.group_offsets:
        read = history.reads.get(((final.topic, final.partition), True))
        if final.offset is None or final.group not in groups or read is None:
            continue
        for offset, value in read.records[: at_or_after(read.records, final.offset)]:
            if (final.group, value) not in made:
                where = f"{value} at {offset} of {final.topic}-{final.partition}, {final.group} is at {final.offset}"
                found.append(Violation(UNPROCESSED, where))


def _check_chains(history: History, found: list[Violation]) -> None:
    """Check that each committed transaction consumed from the offset at which the previous one stopped."""
    chains: dict[tuple[str, str, int], list[tuple[int, int, str]]] = defaultdict(list)
    perhaps: dict[tuple[str, str, int], dict[int, int]] = defaultdict(dict)
    for (producer, number), txn in history.txns.items():
        fate = txn.fate
        if txn.sent:
            fate = "committed" if any(s.value in history.visible for s in txn.sent) else "aborted"
        for sent in txn.offsets:
            key = (sent.group, sent.topic, sent.partition)
            if sent.start is None or fate == "aborted":
                continue
            if fate == "committed":
                chains[key].append((sent.start, sent.offset, f"transaction {number} of {producer}"))
            else:
                perhaps[key][sent.start] = sent.offset
    for key, parts in chains.items():
        end = 0
        for start, stop, name in sorted(parts):
            while end < start and perhaps[key].get(end, end) > end:
                end = perhaps[key][end]
            if start != end:
                found.append(
                    Violation(GAP, f"{key}: {name} covers {start}..{stop}, the one before ended at {end}")
                )
            end = max(end, stop)
