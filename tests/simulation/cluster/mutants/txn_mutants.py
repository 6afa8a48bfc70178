"""Transactions over ranges that are wrong on purpose. Each is a patch, and a word on what it breaks."""

from __future__ import annotations

from contextlib import ExitStack, contextmanager
from unittest.mock import patch

from broker.controller import controller
from broker.peers.transactions import CheckWritesResponse, PartitionOutcomes
from broker.replicas.transactions import participants
from broker.replicas.transactions.outcomes import Outcomes
from broker.replicas.transactions.participants import Participants
from broker.replicas.transactions.resolution import ClusterResolution, Reports
from broker.replicas.transactions.verification import WriteVerifier
from raftish.host.group import Group
from storage.log.replicated.replica import RangeReplica
from txn.coordinator import load
from txn.core import commit_protocol
from txn.core.commit_protocol import CommitProtocol
from txn.core.identities import Identities
from txn.participant.buffer import PartitionTransactions
from txn.store import StoreFailed
from txn.store.leading import LeaderJournal
from txn.transaction import State, Transaction


def stands_before_it_is_committed():
    """T1: a leader says yes as soon as it is asked."""
    return patch.object(
        WriteVerifier,
        "_check_writes",
        lambda self, peer, request, respond: respond(CheckWritesResponse(True)),
    )


def takes_writes_after_the_end():
    """A closed transaction may write on."""
    return patch.object(WriteVerifier, "_revoke", lambda self, key, group: None)


@contextmanager
def ignores_the_loss_term_of_ranges():
    """A transaction continues although a range may have lost its writes."""
    with (
        patch.object(participants, "may_have_lost", lambda term, loss_term: False),
        patch.object(controller, "may_have_lost", lambda term, loss_term: False),
    ):
        yield


def answers_before_the_record_is_durable():
    """T2: the ranges' word alone is waited for."""

    def mutant(self, transaction, with_ops, done, refused_ops):
        def closed(error):
            if error is not None:
                self._record_abort(transaction, refused_ops(), lambda failure: done(failure or error))
                return
            transaction.move(State.PREPARING)
            done(None)

        self._participants.close(transaction, closed, commit=True)

    return patch.object(CommitProtocol, "_prepare", mutant)


def a_new_coordinator_commits_what_is_preparing():
    """T3: without asking for its positions."""
    return patch.object(
        CommitProtocol,
        "settle_prepared",
        lambda self, transaction, done, *, refused_ops: (self.finish_commit(transaction), done(None)),
    )


def a_new_coordinator_aborts_what_is_preparing():
    """The old one may have answered success."""
    return patch.object(
        CommitProtocol,
        "settle_prepared",
        lambda self, transaction, done, *, refused_ops: self._record_abort(transaction, refused_ops(), done),
    )


def shows_what_has_no_header():
    """T3: a batch whose transaction nobody remembers is taken for committed."""
    outcome = Outcomes._outcome

    def mutant(self, key):
        return outcome(self, key) or (State.COMMITTED if key[2] >> 32 < self.recovered_term() else None)

    return patch.object(Outcomes, "_outcome", mutant)


def shows_what_is_undecided():
    """The last stable offset passes open transactions."""
    return patch.object(PartitionTransactions, "opened", lambda self, key, first: None)


def forgets_what_was_aborted_at_a_start():
    """/aborted is not read."""
    load = Outcomes._load

    def mutant(self, partition):
        with patch.object(PartitionTransactions, "add_aborted", lambda *_: None):
            return load(self, partition)

    return patch.object(Outcomes, "_load", mutant)


def resolves_without_the_aborted_ranges():
    """T8: reports name none."""
    of = Reports._of
    return patch.object(Reports, "_of", lambda self, partition: of(self, partition)._replace(aborted=[]))


def collects_headers_at_once():
    """T8: before the leaders' reports are on record."""

    def mutant(self, transaction, *, has_header=True):
        finished(self, transaction)
        for partition in transaction.writes:
            self.forget_partition(partition)

    finished = ClusterResolution.finished
    return patch.object(ClusterResolution, "finished", mutant)


def resolves_at_the_high_watermark():
    """T8: what is open counts as decided."""
    of = Reports._of

    def mutant(self, partition):
        index, _, is_all, _, ranges = of(self, partition)
        end = partition.high_watermark
        segments = [[segment_id, min(last, end)] for segment_id, _, last in partition.segments_within(0, end)]
        return PartitionOutcomes(index, end, is_all, segments, ranges)

    return patch.object(Reports, "_of", mutant)


@contextmanager
def keeps_what_an_older_coordinator_let_in():
    """Leaders are not told that their producers' transactions are over."""
    with ExitStack() as patches:
        patches.enter_context(patch.object(WriteVerifier, "coordinator_changed", lambda self, term: None))
        patches.enter_context(patch.object(WriteVerifier, "resolved", lambda self, key: None))
        close = Participants.close

        def mutant(self, transaction, done, *, commit):
            if -1 in transaction.terms.values():
                done(None)
            else:
                close(self, transaction, done, commit=commit)

        patches.enter_context(patch.object(Participants, "close", mutant))
        yield


def an_untraced_transaction_is_not_missed():
    """A change of coordinators takes one that left no trace, and its producer commits the rest."""
    init = Identities.__init__

    def mutant(self, *args, lazy_begin_fence_term, **kwargs):
        init(self, *args, lazy_begin_fence_term=1 if lazy_begin_fence_term else None, **kwargs)

    return patch.object(Identities, "__init__", mutant)


def acknowledges_writes_before_replication():
    return patch.object(RangeReplica, "when_replicated", RangeReplica.when_written)


def verifies_writes_before_replication():
    """The coordinator's record of the partitions is still only in its own memory."""
    return patch.object(
        LeaderJournal, "when_replicated", lambda self, done: self._scheduler.call_soon(done, None)
    )


def a_new_coordinator_aborts_what_is_open():
    return patch.object(load, "_may_continue", lambda found, transaction, held, *, nothing_lost: False)


def answers_without_a_barrier():
    """A deposed leader answers from its memory."""
    return patch.object(Group, "barrier", lambda self, done, term: self._host.scheduler.call_soon(done, None))


def forgets_where_transactions_wrote():
    """The OPEN headers do not say which leaders let them in."""
    header = Transaction.header

    def mutant(self, state=None):
        record = header(self, state)
        record.pop("terms", None)
        return record

    return patch.object(Transaction, "header", mutant)


def gives_up_where_the_store_takes_nothing_now():
    """An end that cannot be recorded at that moment is answered as if it never could, its repeat as if it was."""
    return patch.object(commit_protocol, "apply_with_retry", _impatiently)


def _impatiently(store, scheduler, ops, applied, failed, lazily=False):
    try:
        lsn = store.apply(ops, lazily=lazily).lsn
    except StoreFailed as failure:
        failed(failure)
        return
    applied(lsn)


MUTANTS = {
    takes_writes_after_the_end: (0, 60),
    answers_before_the_record_is_durable: (0, 60),
    shows_what_is_undecided: (0, 60),
    forgets_what_was_aborted_at_a_start: (0, 60),
    resolves_without_the_aborted_ranges: (0, 60),
    collects_headers_at_once: (0, 60),
    resolves_at_the_high_watermark: (0, 60),
}
"""With the first seed and the number of seeds in which each is found."""

FAILOVER_MUTANTS = {
    a_new_coordinator_aborts_what_is_open: (0, 80),
    forgets_where_transactions_wrote: (0, 80),
}
"""Found while one node at a time fails."""
