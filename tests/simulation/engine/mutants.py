"""Faults planted in the broker. The simulation must detect each one, which shows that its checks can fail."""

from __future__ import annotations

import contextlib
from collections.abc import Callable, Iterator
from dataclasses import dataclass
from typing import Any

from tests.support.fault_points import fault_point

Change = tuple[Any, str, Any]
"""(class or module, attribute name, replacement)"""


@dataclass(frozen=True, slots=True)
class Mutant:
    seeds: int
    """The number of seeds, from 0, within which it is detected."""
    plant: Callable[[], list[Change]]


def _acknowledge_before_flush() -> list[Change]:
    """An `acks=all` write is acknowledged before its flush (violates D1)."""
    from storage.log.replicated.replica import RangeReplica

    return [(RangeReplica, "when_durable", lambda self, lsn, callback: self.when_written(callback))]


def _commit_without_logs() -> list[Change]:
    """A commit waits for the metadata flush but not for the data (violates T2)."""

    prepare = fault_point("commit.prepare").function

    def hasty(self: Any, transaction: Any, *others: Any) -> None:
        transaction.lsns = {}
        prepare(self, transaction, *others)

    return [(*fault_point("commit.prepare"), hasty)]


def _recovery_without_positions() -> list[Change]:
    """Recovery commits a PREPARING transaction without checking its positions (violates T3)."""

    return [(*fault_point("recovery.has-all-writes"), lambda *_: True)]


def _no_fence_term() -> list[Change]:
    """Open transactions continue after a power cut, although writes may be lost (violates D2)."""
    from txn.core.identities import Identities

    def nothing_unknown(self: Any, key: Any, writes: Any, held: Any) -> None:
        self._result.unknown += 1

    return [
        (Identities, "may_have_lost", lambda self, held: False),
        (*fault_point("recovery.unknown-transaction"), nothing_unknown),
    ]


def _settlement_without_aborted() -> list[Change]:
    """Resolution does not record the aborted ranges (violates T8)."""
    from txn.coordinator.resolution import Resolution

    run = Resolution.run

    def forgetful(self: Any) -> None:
        for finished in self._queue:
            finished.aborted = False
        run(self)

    return [(Resolution, "run", forgetful)]


def _stable_offset_too_early() -> list[Change]:
    """The last stable offset ignores open transactions (violates D4)."""
    from txn.participant.partition import Partition

    return [(Partition, "last_stable_offset", property(lambda self: self._state.high_watermark))]


def _watermark_before_flush() -> list[Change]:
    """The high watermark advances before the flush (violates D3)."""

    write_out = fault_point("log.write-queued").function

    def hasty(self: Any) -> None:
        write_out(self)
        for log in self._partitions:
            log.high_watermark = log.end_offset

    return [(*fault_point("log.write-queued"), hasty)]


def _lost_wake() -> list[Change]:
    """A waiting fetch is not woken by new data."""
    from txn.participant.partition import Partition

    return [(Partition, "wake", lambda self: None)]


def _wrong_index() -> list[Change]:
    """The offset of a new index entry is one too high."""
    from storage.segment.index import OffsetIndex

    add = OffsetIndex.add

    def wrong(self: Any, base_offset: int, *others: Any) -> bool:
        began = add(self, base_offset, *others)
        if began and len(self.bases) > 3:
            self.bases[-1] = base_offset + 1
        return began

    return [(OffsetIndex, "add", wrong)]


def _no_epoch_check() -> list[Change]:
    """A fenced producer is treated as its successor."""
    from txn.core.identities import Identities

    def holder(self: Any, name: str, producer_id: int, epoch: int, *, aborting: bool = False) -> Any:
        held = self._ids.get(name)
        return (
            real(self, name, held.producer_id, held.epoch, aborting=aborting)
            if held
            else real(self, name, producer_id, epoch)
        )

    real = Identities.holder
    return [(Identities, "holder", holder)]


def _init_without_fence() -> list[Change]:
    """InitProducerId returns the current epoch instead of bumping it."""
    from txn.core.identities import Identities

    bump = Identities.bump

    def none(self: Any, held: Any, by: int = 1, *, previous: Any = None) -> None:
        bump(self, held, 0, previous=previous)

    return [(Identities, "bump", none)]


def _no_duplicates_known() -> list[Change]:
    """A retried batch is appended again."""
    from storage.segment.producers import ProducerStates

    return [(ProducerStates, "check", lambda self, *_, **__: None)]


def _reader_skips_a_parent() -> list[Change]:
    """A reader skips a segment when it moves on from the previous one."""
    from storage.log.partition import PartitionLog

    position = PartitionLog.chain_position

    def skipping(self: Any, offset: int) -> int:
        at = position(self, offset)
        follows = at + 1 < len(self.indexes) and self.indexes[at].start_offset == offset
        return at + 1 if follows else at

    return [(PartitionLog, "chain_position", skipping)]


def _retention_before_log_start() -> list[Change]:
    """Retention deletes segments without advancing the log start first."""
    from broker.replicas.single import retention

    def past_log_starts(log: Any, segment: Any) -> bool:
        starts = log.log_starts() | new_log_starts(log, 1 << 62)
        return any(
            one.runs and one.end_offset > starts.get(one.partition, 0) for one in segment.indexes.values()
        )

    new_log_starts = retention.new_log_starts
    return [
        (retention, "new_log_starts", lambda log, now_ms: {}),
        (retention, "has_live_records", past_log_starts),
    ]


def _compaction_keeps_aborted() -> list[Change]:
    """Compaction treats an aborted record as the latest value of its key."""
    from storage.log.partition_transactions import PartitionTransactions

    return [(PartitionTransactions, "aborted_within", lambda self, first, last: [])]


def _compaction_of_undecided() -> list[Change]:
    """Compaction treats a record of an open transaction as the latest value of its key."""
    from broker.replicas.single.cleanup_log import TopicLog

    return [(TopicLog, "cleanable_offset", lambda self, number: self.partition(number).high_watermark)]


def _group_commit_with_a_loser() -> list[Change]:
    """A multi-producer transaction also commits the members that were not chosen."""
    from txn.multi_producer.excluded_members import ExcludedMembers

    def spare(self: Any, group: Any, losers: Any) -> None:
        from txn.transaction import State

        for one in losers:
            if one.state is State.PREPARED:
                self._ending.finish_commit(one)
                group.members.pop(one.key, None)
        discard(self, group, [one for one in losers if one.state is not State.COMMITTED])

    discard = ExcludedMembers.discard
    return [(ExcludedMembers, "discard", spare)]


def _partitions_shown_one_by_one() -> list[Change]:
    """A committed transaction becomes visible in one partition at a time."""
    from txn.core.commit_protocol import CommitProtocol

    expose = CommitProtocol.expose

    def slowly(self: Any, transaction: Any) -> None:
        writes = transaction.writes
        for number, partition in enumerate(writes):
            if number:
                self._scheduler.call_later(30 * number, partition.transactions.closed, transaction.key)
                self._scheduler.call_later(30 * number, partition.wake)
        transaction.writes = dict(list(writes.items())[:1])
        expose(self, transaction)
        transaction.writes = writes

    return [(CommitProtocol, "expose", slowly)]


def _offsets_of_aborted() -> list[Change]:
    """An aborted transaction commits its consumer offsets."""
    from broker.groups.pending_offsets import PendingOffsets

    resolve = PendingOffsets.resolve

    def anyway(self: Any, committed: list[Any], aborted: list[Any], done: Any) -> None:
        resolve(self, [*committed, *aborted], [], done)

    return [(PendingOffsets, "resolve", anyway)]


MUTANTS: dict[str, Mutant] = {
    "acknowledge-before-flush": Mutant(5, _acknowledge_before_flush),
    "commit-without-logs": Mutant(10, _commit_without_logs),
    "recovery-without-positions": Mutant(20, _recovery_without_positions),
    "no-fence-term": Mutant(20, _no_fence_term),
    "settlement-without-aborted": Mutant(5, _settlement_without_aborted),
    "stable-offset-too-early": Mutant(5, _stable_offset_too_early),
    "watermark-before-flush": Mutant(40, _watermark_before_flush),
    "lost-wake": Mutant(5, _lost_wake),
    "wrong-index": Mutant(5, _wrong_index),
    "no-epoch-check": Mutant(10, _no_epoch_check),
    "init-without-fence": Mutant(5, _init_without_fence),
    "no-duplicates-known": Mutant(20, _no_duplicates_known),
    "reader-skips-a-parent": Mutant(5, _reader_skips_a_parent),
    "retention-before-log-start": Mutant(5, _retention_before_log_start),
    "compaction-keeps-aborted": Mutant(10, _compaction_keeps_aborted),
    "compaction-of-undecided": Mutant(10, _compaction_of_undecided),
    "group-commit-with-a-loser": Mutant(5, _group_commit_with_a_loser),
    "partitions-shown-one-by-one": Mutant(5, _partitions_shown_one_by_one),
    "offsets-of-aborted": Mutant(10, _offsets_of_aborted),
}


@contextlib.contextmanager
def planted(name: str | None) -> Iterator[None]:
    """Plant the named fault for the duration of a `with` block. None plants nothing."""
    if name is None:
        yield
        return
    changes = MUTANTS[name].plant()
    before = [(where, what, vars(where)[what]) for where, what, _ in changes]
    for where, what, instead in changes:
        setattr(where, what, instead)
    try:
        yield
    finally:
        for where, what, real in before:
            setattr(where, what, real)
