"""Faults planted in two-phase commit (KIP-939) on a cluster. Each function returns a context manager that plants
one.
"""

from __future__ import annotations

from unittest.mock import patch

from broker.coordinator.journal import RangeJournal
from tests.simulation.cluster.mutants.txn_mutants import forgets_where_transactions_wrote
from tests.support.fault_points import fault_point
from txn.core.commit_protocol import CommitProtocol
from txn.core.table import TransactionTable
from txn.messages import Prepare
from txn.participant import participant
from txn.participant.participant import Writer
from txn.transaction import OPEN


def acknowledges_writes_before_their_flush():
    """Writes of a durable transaction are acknowledged before their flush, like ordinary ones."""
    return patch.object(participant, "Writer", lambda key, durable, *rest: Writer(key, False, *rest))


def verifies_writes_before_the_record_is_flushed():
    """A write is verified before the transaction's record is flushed, so a power cut can lose its partitions."""
    return patch.object(RangeJournal, "when_durable", lambda self, lsn, done: self.when_replicated(done))


def failover_drops_open_durable_transactions():
    """After a possible loss, a new coordinator aborts durable transactions like ordinary ones."""
    may_continue = fault_point("coordinator-load.may-continue").function

    def mutant(transaction, held, is_lost):
        return not is_lost and may_continue(transaction, held, False)

    return patch.object(*fault_point("coordinator-load.may-continue"), mutant)


def failover_aborts_kept_transactions():
    """A new coordinator aborts a transaction that was kept for a later producer epoch."""
    may_continue = fault_point("coordinator-load.may-continue").function

    def mutant(transaction, held, is_lost):
        is_own = held is not None and (held.producer_id, held.epoch) == transaction.key[:2]
        return is_own and may_continue(transaction, held, is_lost)

    return patch.object(*fault_point("coordinator-load.may-continue"), mutant)


def keeps_without_telling_the_leaders():
    """Keeping a transaction does not fence its old producer at the range leaders."""
    collect_votes, voted = CommitProtocol.collect_votes, fault_point("commit-protocol.voted").function

    def mutant(self, transactions):
        (voted if transactions and transactions[0].state is OPEN else collect_votes)(self, transactions)

    return patch.object(CommitProtocol, "collect_votes", mutant)


def aborts_after_a_range_leader_change():
    """A commit treats the writes that an earlier range leader accepted as ordinary ones, which may be lost."""
    on_vote = CommitProtocol.on_vote

    def mutant(self, vote):
        durable = [one for one in self._table if one.durable and one.key in vote.keys]
        for one in durable:
            one.durable = False
        on_vote(self, vote)
        for one in durable:
            one.durable = True

    return patch.object(CommitProtocol, "on_vote", mutant)


def resolves_only_at_the_joined_ranges():
    """The successors of a split or merged range are not told the outcome (violates T8)."""
    successors = fault_point("fanout.successors").function

    def mutant(self, joined, located, keys):
        return successors(self, joined, located if self._request is Prepare else (), keys)

    return patch.object(*fault_point("fanout.successors"), mutant)


def times_out_two_phase_transactions():
    """A two-phase transaction is aborted at the ordinary transaction timeout (violates T9)."""
    begin = TransactionTable.begin

    def mutant(self, held):
        two_phase, held.two_phase = held.two_phase, False
        transaction = begin(self, held)
        held.two_phase = two_phase
        return transaction

    return patch.object(TransactionTable, "begin", mutant)


MUTANTS = {
    failover_drops_open_durable_transactions: (0, 20),
    failover_aborts_kept_transactions: (0, 20),
    keeps_without_telling_the_leaders: (0, 20),
    aborts_after_a_range_leader_change: (0, 20),
    times_out_two_phase_transactions: (0, 20),
    forgets_where_transactions_wrote: (0, 20),
}
"""For each fault: the first seed and the number of seeds to try. The other faults have dedicated tests."""
