"""Checks the snapshots in a history against N1 to N4. See docs/concepts/snapshots.md, "Guarantees"."""

from __future__ import annotations

from collections.abc import Iterator

from tests.simulation.history.history import History
from tests.simulation.history.history_events import SnapshotTaken, Transaction
from tests.simulation.history.violations import (
    SNAPSHOT_BEHIND,
    SNAPSHOT_NO_INSTANT,
    SNAPSHOT_OFFSET,
    SNAPSHOT_TORN,
    Violation,
)


def check_snapshots(history: History) -> Iterator[Violation]:
    known_at = _known_commits(history) if history.snapshots else {}
    for answered_at, snapshot in history.snapshots:
        name = f"the snapshot at event {answered_at}"
        contains = _contents(history, snapshot)
        for value, acked_at in history.acked_at.items():
            if acked_at < snapshot.begun and contains.get(value) is False:
                yield Violation(SNAPSHOT_BEHIND, f"{name}: {value}")

        included: dict[Transaction, bool] = {}
        for key, txn in history.txns.items():
            found = {sent.value: contains[sent.value] for sent in txn.sent if sent.value in contains}
            if any(found.values()) and not (all(found.values()) and history.visible.issuperset(found)):
                yield Violation(SNAPSHOT_TORN, f"{name}: {key} has {found}")
            elif found:
                included[key] = any(found.values())

        # The instant follows the request and the commit request of each included transaction.
        called_at = [history.txns[key].commit_called_at or 0 for key, is_in in included.items() if is_in]
        earliest = max([snapshot.begun, *called_at])
        if earliest > answered_at:
            yield Violation(SNAPSHOT_NO_INSTANT, f"{name} has the commit requested at event {earliest}")
        for key, at in known_at.items():
            if at < earliest and not included.setdefault(key, True):
                yield Violation(SNAPSHOT_NO_INSTANT, f"{name} lacks {key}, committed before event {earliest}")
        for problem in _wrong_offsets(history, snapshot, included):
            yield Violation(SNAPSHOT_OFFSET, f"{name}: {problem}")


def _contents(history: History, snapshot: SnapshotTaken) -> dict[str, bool]:
    """Apply the snapshot to the final logs, as a client would. Returns whether it has each of their records."""
    contains = {}
    for partition, part in snapshot.partitions.items():
        read = history.reads.get((partition, False))
        for offset, value in read.records if read is not None else ():
            if value not in history.sent:
                continue
            sent = history.sent[value][1]
            if value not in history.visible and history.may_be_gone(sent):
                continue
            if offset < part.stable:
                contains[value] = value in history.visible
            else:
                contains[value] = offset < part.end and not part.excludes(sent.producer_id, offset)
    return contains


def _known_commits(history: History) -> dict[Transaction, int]:
    """Return the first event that shows each commit: its acknowledgement, or a `read_committed` read of a record."""
    known = {
        key: txn.ended_at
        for key, txn in history.txns.items()
        if txn.commit_acked and txn.ended_at is not None
    }
    for at, read in history.running_reads:
        for _, value in read.records if read.committed else ():
            if value in history.sent and (sent := history.sent[value][1]).txn is not None:
                key = sent.producer, sent.txn
                known[key] = min(at, known.get(key, at))
    return known


def _wrong_offsets(
    history: History, snapshot: SnapshotTaken, included: dict[Transaction, bool]
) -> Iterator[str]:
    """`included` lacks the transactions about which nothing in the history tells."""
    least = dict.fromkeys(snapshot.offsets, -1)
    possible = set()
    for key, txn in history.txns.items():
        for sent in txn.offsets:
            at = sent.group, sent.topic, sent.partition
            if sent.group not in snapshot.groups or at[1:] not in snapshot.partitions:
                continue
            if included.get(key):
                least[at] = max(least.get(at, -1), sent.offset)
            elif key not in included and txn.fate != "aborted":
                possible.add((at, sent.offset))
    for at, wanted in least.items():
        offset, end = snapshot.offsets.get(at, -1), snapshot.partitions[at[1:]].end
        if not wanted <= offset <= end or (offset != wanted and (at, offset) not in possible):
            yield f"{at} is at {offset}, its transactions reach {wanted}, and its records end at {end}"
