"""Faults planted in the broker. The simulation must detect each one, which shows that its checks can fail."""

from __future__ import annotations

import contextlib
from collections.abc import Callable, Iterator
from dataclasses import replace
from typing import Any

from tests.support.fault_points import fault_point

Change = tuple[Any, str, Any]
"""(class or module, attribute name, replacement)"""


def _acknowledge_before_flush() -> list[Change]:
    """An `acks=all` write is acknowledged before its flush (violates D1)."""
    from storage.log.replicated.replica import RangeReplica

    when_durable = RangeReplica.when_durable

    def hasty(self: Any, lsn: int, callback: Any) -> None:
        if self.config.is_internal:
            when_durable(self, lsn, callback)
        else:
            self.request_flush()
            self.when_written(callback)

    return [(RangeReplica, "when_durable", hasty)]


def _commit_without_votes() -> list[Change]:
    """A commit waits for the coordinator's flush but not for the votes of the ranges (violates T2)."""
    from txn.core.commit_protocol import CommitProtocol

    collect_votes = CommitProtocol.collect_votes

    def hasty(self: Any, transactions: Any) -> None:
        collect_votes(self, transactions)
        for joined, batch in list(self._votes.waiting.items()):
            self._votes.answer(joined, None, list(batch))

    return [(CommitProtocol, "collect_votes", hasty)]


def _recovery_without_votes() -> list[Change]:
    """A new coordinator commits a PREPARING transaction without sending Prepare again (violates T3)."""
    from tests.simulation.cluster.mutants.txn_mutants import _deciding_inherited_commits
    from txn.core.commit_protocol import CommitProtocol

    return [
        (
            CommitProtocol,
            "collect_votes",
            _deciding_inherited_commits(lambda self, one: self._on_voted([one])),
        )
    ]


def _reboot_unnoticed() -> list[Change]:
    """Open transactions continue after a power cut, although writes may be lost (violates D2)."""
    return [(*fault_point("loss-record.mark-suspect"), lambda *_: None)]


def _start_without_aborted() -> list[Change]:
    """A start does not load the aborted ranges of sealed segments and checkpoints (violates T8)."""
    return [(*fault_point("recovery.load-aborted"), lambda *_: None)]


def _stable_offset_too_early() -> list[Change]:
    """The last stable offset ignores open transactions (violates D4)."""
    from txn.participant.partition import Partition

    return [(Partition, "last_stable_offset", property(lambda self: self._state.high_watermark))]


def _watermark_before_flush() -> list[Change]:
    """The high watermark advances before the flush (violates D3)."""
    from storage.log.replicated.replica import RangeReplica

    write_out = RangeReplica._write_out

    def hasty(self: Any) -> None:
        logs = [record.log for record in self._queue.batches]
        write_out(self)
        for log in logs:
            log.high_watermark = log.end_offset

    return [(RangeReplica, "_write_out", hasty)]


def _lost_wake() -> list[Change]:
    """A waiting fetch is not woken by new data."""
    from txn.participant.partition import Partition

    return [(Partition, "wake", lambda self: None)]


def _wrong_index() -> list[Change]:
    """The offset of a topic's new index entry is one too high."""
    from storage.log.replicated.replica import RangeReplica

    write_out = RangeReplica._write_out

    def wrong(self: Any) -> None:
        before = {index: len(index.bases) for index in self.active.indexes.values()}
        write_out(self)
        for index, count in before.items():
            if not self.config.is_internal and len(index.bases) > max(count, 3):
                index.bases[-1] += 1

    return [(RangeReplica, "_write_out", wrong)]


def _no_epoch_check() -> list[Change]:
    """A fenced producer is treated as its successor."""
    from txn.core.identities import Identities

    def holder(self: Any, name: str, producer_id: int, epoch: int, *, aborting: bool = False) -> Any:
        held = self.by_name.get(name)
        return (
            real(self, name, held.producer_id, held.epoch, aborting=aborting)
            if held
            else real(self, name, producer_id, epoch)
        )

    real = Identities.holder
    return [(Identities, "holder", holder)]


def _init_without_fence() -> list[Change]:
    """InitProducerId returns the current epoch instead of bumping it."""
    from txn.transaction import TransactionalId

    bump = TransactionalId.bump
    return [(TransactionalId, "bump", lambda self, by=1: bump(self, 0))]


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
    from broker.replicas.retention import cleanup
    from storage.log.replicated import log_start

    new_log_starts, is_hidden = cleanup.new_log_starts, log_start.is_hidden
    expired: dict[Any, dict[int, int]] = {}

    def only_remembered(log: Any, now_ms: int) -> dict[int, int]:
        expired[log.replica] = new_log_starts(log, now_ms)
        return {}

    def has_expired(replica: Any, segment: Any) -> bool:
        starts = expired.get(replica, {})
        return is_hidden(replica, segment) or all(
            one.end_offset <= starts.get(one.partition, 0) for one in segment.indexes.values() if one.runs
        )

    return [(cleanup, "new_log_starts", only_remembered), (log_start, "is_hidden", has_expired)]


def _compaction_keeps_aborted() -> list[Change]:
    """Compaction treats an aborted record as the latest value of its key."""
    from storage.log.partition_transactions import PartitionTransactions

    return [(PartitionTransactions, "aborted_within", lambda self, first, last: [])]


def _compaction_of_undecided() -> list[Change]:
    """Compaction treats a record of an open transaction as the latest value of its key."""
    from storage.cleanup.log import CleanupLog

    return [(CleanupLog, "cleanable_offset", lambda self, number: self.partition(number).high_watermark)]


def _group_commit_with_a_loser() -> list[Change]:
    """A multi-producer transaction also commits the members that were not chosen."""
    from tests.support.fault_points import fault_point
    from txn.records import State

    point = fault_point("multi-producer.exclude-members")
    exclude_members = point.function

    def spare(self: Any, group: Any) -> None:
        for one in list(group.members.values()):
            if one.state is State.PREPARED:
                self._protocol.publish([group.members.pop(one.key)], State.PREPARED)
        exclude_members(self, group)

    return [(*point, spare)]


def _partitions_shown_one_by_one() -> list[Change]:
    """A commit becomes visible at once in one partition of a range, and in the others only with its Outcomes entry."""
    from storage.log.transactions import RangeTransactions

    def only_the_first(self: Any, keys: Any) -> list[int]:
        firsts = [(key, one) for key in keys if key in self for one in list(self._unresolved[key].writes)[:1]]
        return [one for key, one in firsts if self._partitions[one].closed(key)]

    return [(RangeTransactions, "show_committed", only_the_first)]


def _offsets_of_aborted() -> list[Change]:
    """An aborted transaction commits its consumer offsets."""
    from broker.groups.pending_offsets import PendingOffsets

    resolve = PendingOffsets.resolve

    def anyway(self: Any, committed: Any, aborted: Any, done: Any) -> None:
        resolve(self, [*committed, *aborted], [], done)

    return [(PendingOffsets, "resolve", anyway)]


def _only_intact_replica_removed() -> list[Change]:
    """The controller removes a down node's replica, although the range's other replica is still being rebuilt."""
    from broker.controller.reconciler import Reconciler
    from broker.metadata.next_step import Step

    where, what = fault_point("reconciler.pass")
    run_pass = getattr(where, what)

    def hasty(self: Reconciler) -> None:
        run_pass(self)
        state = self._state()
        for group, record in list(state.ranges.items()):
            live = tuple(filter(state.is_live, record.replicas))
            down = tuple(node for node in record.replicas if node not in live)
            if (
                len(live) == len(down) == 1
                and group in state.nodes[live[0]].damaged_groups
                and self._store.takes()
            ):
                self.apply(Step("removing a replica", {group: replace(record, replicas=live, left=down)}))

    return [(where, what, hasty)]


MUTANTS: dict[str, Callable[[], list[Change]]] = {
    "acknowledge-before-flush": _acknowledge_before_flush,
    "commit-without-votes": _commit_without_votes,
    "recovery-without-votes": _recovery_without_votes,
    "reboot-unnoticed": _reboot_unnoticed,
    "start-without-aborted": _start_without_aborted,
    "stable-offset-too-early": _stable_offset_too_early,
    "watermark-before-flush": _watermark_before_flush,
    "lost-wake": _lost_wake,
    "wrong-index": _wrong_index,
    "no-epoch-check": _no_epoch_check,
    "init-without-fence": _init_without_fence,
    "no-duplicates-known": _no_duplicates_known,
    "reader-skips-a-parent": _reader_skips_a_parent,
    "retention-before-log-start": _retention_before_log_start,
    "compaction-keeps-aborted": _compaction_keeps_aborted,
    "compaction-of-undecided": _compaction_of_undecided,
    "group-commit-with-a-loser": _group_commit_with_a_loser,
    "partitions-shown-one-by-one": _partitions_shown_one_by_one,
    "offsets-of-aborted": _offsets_of_aborted,
    "only-intact-replica-removed": _only_intact_replica_removed,
}
NEED_LONG_MODE = ("only-intact-replica-removed",)
"""The seeds of a single broker find all others."""


@contextlib.contextmanager
def planted(name: str | None) -> Iterator[None]:
    """Plant the named fault for the duration of a `with` block. None plants nothing."""
    if name is None:
        yield
        return
    changes = MUTANTS[name]()
    before = [(where, what, vars(where)[what]) for where, what, _ in changes]
    for where, what, instead in changes:
        setattr(where, what, instead)
    try:
        yield
    finally:
        for where, what, real in before:
            setattr(where, what, real)
