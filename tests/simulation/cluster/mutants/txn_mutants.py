"""Faults planted in the transactions of a cluster. Each function returns a context manager that plants one."""

from __future__ import annotations

from contextlib import contextmanager
from unittest.mock import patch

from broker.api.data import list_offsets
from broker.coordinator import write_verification
from broker.peers.transactions import CheckWritesResponse, PartitionOutcomes
from broker.replicas.transactions import participants
from broker.replicas.transactions.resolution import ClusterResolution
from raftish.host.group import Group
from storage.log.partition_transactions import PartitionTransactions
from storage.log.replicated.replica import RangeReplica
from tests.support.fault_points import fault_point
from txn import keys
from txn.core import commit_protocol
from txn.core.commit_protocol import CommitProtocol
from txn.core.identities import Identities
from txn.store import StoreFailed
from txn.store.leading import LeaderJournal
from txn.transaction import State, Transaction


def confirms_writes_before_they_are_committed():
    """A range leader confirms a transaction's writes without waiting for their Raft commit (violates T1)."""
    return patch.object(
        *fault_point("participant.check-writes"),
        lambda self, peer, request, respond: respond(CheckWritesResponse(True)),
    )


def accepts_writes_after_end_txn():
    """A range leader keeps accepting writes of a transaction that has been closed."""
    return patch.object(*fault_point("participant.revoke-verification"), lambda self, key, group: None)


@contextmanager
def ignores_the_loss_term_of_ranges():
    """A transaction continues although a range may have lost its writes."""
    with (
        patch.object(participants, "may_have_lost", lambda term, loss_term: False),
        patch.object(write_verification, "may_have_lost", lambda term, loss_term: False),
    ):
        yield


def answers_before_the_record_is_durable():
    """A commit waits for the ranges but not for its PREPARING record (violates T2)."""

    def mutant(self, transaction, with_ops, done, refused_ops):
        def closed(error):
            if error is not None:
                self._record_abort(transaction, refused_ops(), lambda failure: done(failure or error))
                return
            transaction.move(State.PREPARING)
            done(None)

        self._participants.close(transaction, closed, commit=True)

    return patch.object(*fault_point("commit.prepare"), mutant)


def failover_commits_preparing_transactions():
    """A new coordinator commits a PREPARING transaction without checking its positions (violates T3)."""
    return patch.object(
        CommitProtocol,
        "resolve_prepared",
        lambda self, transaction, done, *, refused_ops: (self.finish_commit(transaction), done(None)),
    )


def failover_aborts_preparing_transactions():
    """A new coordinator aborts a PREPARING transaction, which the old one may have reported as committed."""
    return patch.object(
        CommitProtocol,
        "resolve_prepared",
        lambda self, transaction, done, *, refused_ops: self._record_abort(transaction, refused_ops(), done),
    )


def shows_transactions_without_a_record():
    """A batch whose transaction has no record counts as committed (violates T3)."""
    outcome = fault_point("outcomes.look-up").function

    def mutant(self, key):
        return outcome(self, key) or (State.COMMITTED if key[2] >> 32 < self.recovered_term() else None)

    return patch.object(*fault_point("outcomes.look-up"), mutant)


def shows_open_transactions():
    """The last stable offset passes open transactions."""
    return patch.object(PartitionTransactions, "opened", lambda self, key, first: None)


def forgets_aborted_ranges_at_startup():
    """A replica does not load the aborted offset ranges from /aborted."""
    load = fault_point("outcomes.load-partition").function

    def mutant(self, partition):
        with patch.object(PartitionTransactions, "add_aborted", lambda *_: None):
            return load(self, partition)

    return patch.object(*fault_point("outcomes.load-partition"), mutant)


def resolves_without_the_aborted_ranges():
    """A leader's report omits the aborted offset ranges (violates T8)."""
    of = fault_point("resolution.partition-report").function
    return patch.object(
        *fault_point("resolution.partition-report"),
        lambda self, partition: of(self, partition)._replace(aborted=[]),
    )


def collects_headers_at_once():
    """A transaction's record is deleted before the leaders' reports are stored (violates T8)."""

    def mutant(self, transaction, *, has_header=True):
        finished(self, transaction)
        for partition in transaction.writes:
            self.forget_partition(partition)

    finished = ClusterResolution.finished
    return patch.object(ClusterResolution, "finished", mutant)


def resolves_at_the_high_watermark():
    """A leader reports open transactions as resolved (violates T8)."""
    of = fault_point("resolution.partition-report").function

    def mutant(self, partition):
        index, _, is_all, _, ranges = of(self, partition)
        end = partition.high_watermark
        segments = [[segment_id, min(last, end)] for segment_id, _, last in partition.segments_within(0, end)]
        return PartitionOutcomes(index, end, is_all, segments, ranges)

    return patch.object(*fault_point("resolution.partition-report"), mutant)


def ignores_the_loss_of_metadata():
    """A failover loses the record of an open transaction, and its producer may commit the remaining writes."""
    init = Identities.__init__

    def mutant(self, *args, fence_term, **kwargs):
        init(self, *args, fence_term=1, **kwargs)

    return patch.object(Identities, "__init__", mutant)


def keeps_the_epoch_after_a_metadata_loss():
    """A producer of transactions v1 only has to abort, and then continues with the same epoch."""
    return patch.object(Identities, "needs_new_epoch", lambda self, held: False)


def takes_any_refusal_for_proof_of_a_lost_transaction():
    """After a loss, a delayed request of a committed transaction changes the outcome that a retried EndTxn gets."""
    holder = Identities.holder

    def mutant(self, name, *args, **kwargs):
        self.get(name).note_lost()
        return holder(self, name, *args, **kwargs)

    return patch.object(Identities, "holder", mutant)


def flushes_transactional_writes_at_once():
    return patch.object(Group, "_defer_flush", lambda self, size_bytes, linger_ms: self.flush_now())


def acknowledges_writes_before_replication():
    return patch.object(RangeReplica, "when_replicated", RangeReplica.when_written)


def verifies_writes_before_replication():
    """The coordinator's record of the partitions is still only in its own memory."""
    return patch.object(
        LeaderJournal, "when_replicated", lambda self, done: self._scheduler.call_soon(done, None)
    )


def failover_aborts_open_transactions():
    return patch.object(
        *fault_point("coordinator-load.may-continue"), lambda found, transaction, held, *, nothing_lost: False
    )


def answers_without_a_barrier():
    """A deposed leader answers from its memory."""
    return patch.object(Group, "barrier", lambda self, done, term: self._host.scheduler.call_soon(done, None))


def reads_without_asking_the_coordinator():
    """A leader answers reads from the outcomes and log starts that happen to have reached it."""
    return patch.object(*fault_point("read-barrier.wait"), lambda self, read, wait_ms: read.done((), False))


def takes_inherited_commits_for_undecided():
    """A new coordinator forgets that its predecessor may have acknowledged a PREPARING transaction."""
    undecided = CommitProtocol.undecided

    def mutant(self, transactions, *, term):
        return [key for key in transactions if undecided(self, [key], term=keys.term_of(key[2]))]

    return patch.object(CommitProtocol, "undecided", mutant)


def shares_a_read_barrier_that_began_earlier():
    """A read accepts the coordinator's response to a request that was sent before the read arrived."""
    point = fault_point("read-barrier.response")
    on_response = point.function
    return patch.object(*point, lambda self, _, response: on_response(self, list(self._reads), response))


def lists_the_end_without_acknowledged_writes():
    """ListOffsets does not wait for the flush of writes that were acknowledged before it."""
    return patch.object(list_offsets, "catch_up", lambda partition: iter(()))


def forgets_where_transactions_wrote():
    """The record of an OPEN transaction omits the terms of the leaders that accepted its writes."""
    header = Transaction.header

    def mutant(self, state=None):
        record = header(self, state)
        record.pop("terms", None)
        return record

    return patch.object(Transaction, "header", mutant)


def does_not_retry_a_refused_store_write():
    """EndTxn fails if the store refuses its record temporarily, but a retried EndTxn then succeeds."""
    return patch.object(commit_protocol, "apply_with_retry", _apply_without_retry)


def _apply_without_retry(store, scheduler, ops, applied, failed, lazily=False):
    try:
        lsn = store.apply(ops() if callable(ops) else ops, lazily=lazily).lsn
    except StoreFailed as failure:
        failed(failure)
        return
    applied(lsn)


MUTANTS = {
    accepts_writes_after_end_txn: (0, 60),
    answers_before_the_record_is_durable: (0, 60),
    shows_open_transactions: (0, 60),
    forgets_aborted_ranges_at_startup: (0, 60),
    resolves_without_the_aborted_ranges: (0, 60),
    collects_headers_at_once: (0, 60),
    resolves_at_the_high_watermark: (0, 60),
}
"""For each fault: the first seed to try, and the number of seeds within which it must be detected."""

FAILOVER_MUTANTS = {
    failover_aborts_open_transactions: (0, 80),
    forgets_where_transactions_wrote: (0, 80),
}
"""Like `MUTANTS`, for runs in which one node fails at a time."""
