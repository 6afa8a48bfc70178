"""Two-phase commit over ranges that is wrong on purpose. Each is a patch, and a word on what it breaks."""

from __future__ import annotations

from unittest.mock import patch

from broker.replicas.transactions import positions, verification
from broker.replicas.transactions.participants import Participants
from broker.replicas.transactions.verification import Verified
from storage.log.replicated.replica import RangeReplica
from tests.simulation.cluster.mutants.txn_mutants import forgets_where_transactions_wrote
from txn.coordinator import load
from txn.coordinator.open_transactions import OpenTransactions
from txn.core.commit_protocol import CommitProtocol
from txn.store import MetaStore


def acknowledges_writes_before_their_flush():
    """As in an ordinary transaction, whose commit would miss what is lost."""
    return patch.object(verification, "Verified", lambda key, durable: Verified(key, False))


def verifies_writes_before_the_record_is_flushed():
    """A power cut leaves no trace of where the transaction wrote."""
    return patch.object(MetaStore, "when_durable", lambda self, lsn, done: self.when_replicated(done))


def a_new_coordinator_drops_what_is_open():
    """As it does with ordinary transactions after a loss."""
    may_continue = load._may_continue

    def mutant(found, transaction, held, *, nothing_lost):
        return nothing_lost and may_continue(found, transaction, held, nothing_lost=True)

    return patch.object(load, "_may_continue", mutant)


def aborts_what_is_kept_with_a_hand_over():
    """A coordinator takes over only what the present holder began."""
    may_continue = load._may_continue

    def mutant(found, transaction, held, *, nothing_lost):
        is_own = held is not None and (held.producer_id, held.epoch) == transaction.key[:2]
        return is_own and may_continue(found, transaction, held, nothing_lost=nothing_lost)

    return patch.object(load, "_may_continue", mutant)


def keeps_without_telling_the_leaders():
    """Who was let in before may write on."""
    return patch.object(CommitProtocol, "fence", lambda self, transaction, done: done(None))


def misses_what_another_term_took():
    """At every change of a range's leader, as if the writes in it were ordinary ones."""
    close = Participants.close

    def mutant(self, transaction, done, *, commit):
        def closed(error):
            transaction.durable = durable
            done(error)

        durable, transaction.durable = transaction.durable, False
        close(self, transaction, closed, commit=commit)

    return patch.object(Participants, "close", mutant)


def says_only_what_is_known_elsewhere():
    """A leader leaves out what the log has."""
    return patch.object(
        verification, "written_spans", lambda key, group, outcomes, log, partitions: ([], None)
    )


def asks_only_who_serves_the_partition():
    """The leader of a range whose successors are elsewhere knows of no outcomes."""
    return patch.object(positions, "written_to", lambda log, index, key: {})


def says_what_is_not_committed_yet():
    """A leader does not wait for what it took last."""
    return patch.object(RangeReplica, "when_all_committed", lambda self, done: done(None))


def ends_it_at_its_deadline():
    """T9, of a transaction that has none."""
    begin = OpenTransactions.begin

    def mutant(self, held):
        two_phase, held.two_phase = held.two_phase, False
        transaction = begin(self, held)
        held.two_phase = two_phase
        return transaction

    return patch.object(OpenTransactions, "begin", mutant)


MUTANTS = {
    a_new_coordinator_drops_what_is_open: (0, 20),
    aborts_what_is_kept_with_a_hand_over: (0, 20),
    keeps_without_telling_the_leaders: (0, 20),
    misses_what_another_term_took: (0, 20),
    says_only_what_is_known_elsewhere: (0, 20),
    ends_it_at_its_deadline: (0, 20),
    forgets_where_transactions_wrote: (0, 20),
}
"""With the first seed and the number of seeds in which each is found; the others are found by scenes of their own."""
