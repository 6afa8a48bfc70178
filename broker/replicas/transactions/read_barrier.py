"""Brings a range leader's last stable offsets and log starts up to date for a read.

Commits and log starts reach a leader asynchronously, so a client may know of one that the leader does not. Before it
answers, the leader asks the coordinators about the prepared transactions that hold back the read. See docs/design.md,
"Reads".
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Mapping
from dataclasses import dataclass, field
from functools import partial
from typing import Final

from broker.replicas.raft.metadata_barrier import MetadataBarrier
from broker.replicas.transactions.participants import RangeParticipants
from storage.io.clock import Scheduler, Timer
from storage.log.replicated.replica import RangeReplica
from txn.keys import TxnKey
from txn.participant.participant import Inquiry, Participant
from txn.participant.partition import Partition

FETCH_WAIT_MS: Final = 500
"""Short, because the Fetch may have records to deliver from other partitions."""
LIST_OFFSETS_WAIT_MS: Final = 5_000
"""Long enough for the election of a new coordinator."""

Transactions = Mapping[Partition, Collection[TxnKey]]
Done = Callable[[Collection[TxnKey], bool], None]
"""Gets the transactions that are still in doubt, and whether the log starts are."""


@dataclass(slots=True, eq=False)
class _Read:
    """A waiting request."""

    done: Done
    awaits_log_starts: bool
    in_doubt: set[TxnKey] = field(default_factory=set)
    """The transactions that it does not wait for."""
    inquiries: dict[Participant, Inquiry] = field(default_factory=dict)
    timer: Timer | None = None


def prepared_transactions(partition: Partition) -> list[TxnKey]:
    """Return the transactions that hold back a partition and may have committed.

    One without a Prepare entry has not, because it needs the vote of this range or of an ancestor.
    """
    log = partition.log
    if not partition.transactions.open_count or not isinstance(log, RangeReplica):
        return []
    return [key for key, _ in partition.transactions.open_transactions() if log.transactions.is_prepared(key)]


class ReadBarrier:
    """Lets reads wait for commits and log starts that have not reached this node yet."""

    def __init__(
        self, scheduler: Scheduler, participants: RangeParticipants, metadata_barrier: MetadataBarrier
    ) -> None:
        self._scheduler = scheduler
        self._participants = participants
        self._metadata_barrier = metadata_barrier
        self._reads: dict[_Read, None] = {}
        self._overdue: dict[Participant, list[Inquiry]] = {}
        """Inquiries for which a read has waited in vain. Fetches skip their transactions until they end."""

    def before_fetch(self, transactions: Transactions, done: Done) -> None:
        """Call `done`, possibly at once, when these transactions are not in doubt or the wait has expired."""
        self._wait(_Read(done, False), transactions, FETCH_WAIT_MS)

    def before_list_offsets(self, transactions: Transactions, done: Done) -> None:
        """As `before_fetch`, but also wait for all log starts that are committed in the metadata."""
        self._wait(_Read(done, True), transactions, LIST_OFFSETS_WAIT_MS)

    def close(self) -> None:
        for read in list(self._reads):
            self._finish(read)

    # fault point: read-barrier.wait
    def _wait(self, read: _Read, transactions: Transactions, wait_ms: int) -> None:
        wanted: dict[Participant, set[TxnKey]] = {}
        for partition, keys in transactions.items():
            undecided = [key for key in keys if key in partition.transactions]
            participant = self._participants.of(partition) if undecided else None
            if participant is not None:
                wanted.setdefault(participant, set()).update(undecided)
            else:
                read.in_doubt.update(undecided)
        for participant, keys in wanted.items():
            overdue = set() if read.awaits_log_starts else keys & self._overdue_keys(participant)
            read.in_doubt |= overdue
            if keys - overdue:
                read.inquiries[participant] = participant.settle(
                    keys - overdue, partial(self._on_settled, read, participant)
                )
        self._reads[read] = None
        if read.awaits_log_starts:
            self._metadata_barrier.wait(partial(self._on_metadata, read))
        self._finish_if_ready(read)
        if read in self._reads:
            read.timer = self._scheduler.call_later(wait_ms, self._finish, read)

    def _overdue_keys(self, participant: Participant) -> set[TxnKey]:
        return {key for inquiry in self._overdue.get(participant, ()) for key in inquiry.in_doubt}

    def _on_settled(self, read: _Read, participant: Participant) -> None:
        inquiry = read.inquiries.pop(participant)
        if read in self._reads:
            read.in_doubt |= inquiry.in_doubt
            self._finish_if_ready(read)
        elif inquiry in self._overdue.get(participant, ()):
            self._overdue[participant].remove(inquiry)
            if not self._overdue[participant]:
                del self._overdue[participant]

    def _on_metadata(self, read: _Read, has_caught_up: bool) -> None:
        if has_caught_up:
            read.awaits_log_starts = False
            self._finish_if_ready(read)
        elif read in self._reads:
            self._metadata_barrier.wait(partial(self._on_metadata, read))

    def _finish_if_ready(self, read: _Read) -> None:
        if read in self._reads and not read.inquiries and not read.awaits_log_starts:
            self._finish(read)

    def _finish(self, read: _Read) -> None:
        del self._reads[read]
        if read.timer is not None:
            read.timer.cancel()
        for participant, inquiry in read.inquiries.items():
            read.in_doubt |= inquiry.in_doubt
            if inquiry.in_doubt <= self._overdue_keys(participant):
                participant.cancel(inquiry)
            else:
                self._overdue.setdefault(participant, []).append(inquiry)
        read.done(read.in_doubt, read.awaits_log_starts)
