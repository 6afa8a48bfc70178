"""Checks what share consumers saw against docs/internals/queues.md, "Rules".

A worker writes one result for each job, whose `Sent.source` is the job's value.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterator, Sequence

from tests.simulation.history import violations as kinds
from tests.simulation.history.history import History
from tests.simulation.history.history_events import Accepted, Delivered, Drained, EndCalled, Event, Listed
from tests.simulation.history.violations import Violation

Job = tuple[str, str]
"""(share group, value)"""


def check_queues(events: Sequence[Event], history: History) -> Iterator[Violation]:
    taken: dict[Job, tuple[int, Listed | Accepted]] = {}
    """The first answer after which a job must not be delivered, and its position."""
    ending: set[tuple[str, int]] = set()
    for number, event in enumerate(events):
        match event:
            case EndCalled():
                ending.add((event.producer, event.txn))
            case Listed() if not _has_committed(history, event):
                pass
            case Listed(is_conflict=True):
                yield Violation(kinds.CONFLICT_COMMITTED, str(event))
            case Listed() | Accepted():
                for value in event.values:
                    taken.setdefault((event.group, value), (number, event))
            case Delivered() if event.value not in history.visible:
                yield Violation(kinds.UNCOMMITTED_JOB, str(event))
            case Delivered(superseded=False) if (event.group, event.value) in taken:
                since, how = taken[event.group, event.value]
                if since < event.begun:
                    yield Violation(_redelivery(how, ending), f"{event} after {how}")
            case Drained():
                yield from _check_drained(events, history, event)


def _has_committed(history: History, listed: Listed) -> bool:
    return any(one.value in history.visible for one in history.txns[listed.producer, listed.txn].sent)


def _redelivery(how: Listed | Accepted, ending: set[tuple[str, int]]) -> str:
    if isinstance(how, Accepted):
        return kinds.ACCEPTED_DELIVERED
    return kinds.COMMITTED_DELIVERED if (how.producer, how.txn) in ending else kinds.PENDING_DELIVERED


def _check_drained(events: Sequence[Event], history: History, drained: Drained) -> Iterator[Violation]:
    if drained.backlog:
        yield Violation(kinds.QUEUE_STUCK, f"{drained.group} has a backlog of {drained.backlog}")
    outcomes = Counter(drained.dead_letters)
    if drained.exactly_once:
        outcomes.update(sent.source for _, sent in history.sent.values() if sent.value in history.visible)
    else:
        delivered = {one.value for one in events if isinstance(one, Delivered) and one.group == drained.group}
        outcomes.update(delivered - outcomes.keys())
    for partition, start in drained.starts.items():
        for offset, value in history.reads[partition, True].records:
            if outcomes[value] > 1:
                yield Violation(kinds.JOB_TWICE, f"{value} in {drained.group}")
            elif offset < start and not outcomes[value]:
                yield Violation(kinds.JOB_LOST, f"{value} in {drained.group}")
