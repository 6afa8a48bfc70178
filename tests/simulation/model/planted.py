"""Faults planted in the product's code, each with a scenario in which the model checker must find it."""

from __future__ import annotations

from dataclasses import dataclass
from functools import partial
from unittest.mock import patch

from broker.metadata import succession
from storage.log.transactions import RangeTransactions
from storage.segment.producers import ProducerStates
from tests.simulation.cluster.mutants import (
    offset_mutants,
    queue_mutants,
    reshape_mutants,
    two_phase_mutants,
    txn_mutants,
)
from tests.simulation.detection import Mutant
from tests.support.fault_points import fault_point
from txn.core import commit_protocol
from txn.multi_producer.state import MultiProducerTransaction
from txn.store import Delete
from txn.transaction import Transaction, TransactionalId


def votes_when_replicated():
    """A range votes when its Prepare entry is replicated, without waiting for the flush."""
    prepare = fault_point("participant.prepare").function

    def mutant(self, request, reply):
        prepare(self, request, reply)
        vote = txn_mutants._early_vote(self, request)
        self._log.replica.when_replicated(lambda _: reply(vote))

    return patch.object(*fault_point("participant.prepare"), mutant)


def counts_every_vote_as_yes():
    return patch.object(commit_protocol, "may_have_lost", lambda term, loss_term: False)


def acknowledges_writes_from_memory():
    wait = fault_point("produce.wait").function

    def mutant(write, log):
        if write.awaits_commit:
            wait(write, log)
        else:
            write.state.waiting -= 1

    return patch.object(*fault_point("produce.wait"), mutant)


def confirms_outcomes_when_replicated():
    """The shard deletes a transaction's record although a range may still lose its Outcomes entry."""
    confirm = fault_point("participant.outcomes-committed").function
    write_outcomes = fault_point("participant.write-outcomes").function

    def mutant(self):
        commits = [one for one in self._resolves if one[0].committed]
        write_outcomes(self)
        self._log.replica.when_replicated(partial(confirm, self, commits, []))

    return patch.object(*fault_point("participant.write-outcomes"), mutant)


def appends_retried_batches():
    return patch.object(ProducerStates, "check", lambda self, header, now_ms, require_known_producer: None)


def children_inherit_no_loss_term():
    return patch.object(succession, "loss_terms", lambda record, own: ((record.first, record.last, own),))


def snapshots_omit_prepare_entries():
    restore = fault_point("range-transactions.restore").function

    def mutant(self, snapshots):
        with patch.object(*fault_point("range-transactions.prepare"), lambda self, entry, term: None):
            restore(self, snapshots)

    return patch.object(*fault_point("range-transactions.restore"), mutant)


def snapshots_omit_unresolved_transactions():
    return patch.object(RangeTransactions, "snapshot", lambda self: b"")


def does_not_record_a_waiver():
    return patch.object(
        *fault_point("commit-protocol.voter-gone"), lambda self, transaction, joined, is_lost: None
    )


def does_not_fence_the_previous_producer():
    bump = TransactionalId.bump
    return patch.object(TransactionalId, "bump", lambda self, by=1: bump(self, 0))


def is_never_durable():
    configure = fault_point("coordinator.configure-id").function

    def mutant(self, held, request, named):
        configure(self, held, request, named)
        held.durable = False

    return patch.object(*fault_point("coordinator.configure-id"), mutant)


def recovers_every_member_as_chosen():
    return patch.object(MultiProducerTransaction, "is_winner", lambda self, transaction: True)


def deletes_the_decision_before_the_winners_are_recorded():
    finish_commit = fault_point("multi-producer.finish-commit").function

    def mutant(self, group, *others):
        self._stores.of(group.sink).apply([Delete(group.key)])
        finish_commit(self, group, *others)

    return patch.object(*fault_point("multi-producer.finish-commit"), mutant)


def keeps_the_decision_if_the_journal_is_stalled():
    free = fault_point("multi-producer.free").function

    def mutant(self, group):
        if self._journal.is_stalled:
            del self._groups[group.sink, group.batch]
            group.resume()
        else:
            free(self, group)

    return patch.object(*fault_point("multi-producer.free"), mutant)


def forces_the_abort_of_any_commit():
    return patch.object(Transaction, "must_wait", None)


def keeps_the_epoch_when_it_stops_waiting():
    end_abort = fault_point("commit-protocol.end-abort").function
    return patch.object(*fault_point("commit-protocol.stop-waiting"), end_abort)


@dataclass(frozen=True, slots=True)
class Planted:
    what: str
    planted: Mutant
    scenario: str
    label: str
    """The invariant that the model checker must report."""


PLANTED = [
    # The weakened variants of the protocol's design.
    Planted("vote-when-written", votes_when_replicated, "commit-v2", "T1"),
    Planted("no-loss-check", counts_every_vote_as_yes, "two-failures-v2", "T1"),
    Planted("shard-ignores-loss", txn_mutants.ignores_the_loss_of_metadata, "join-again-v2", "T1"),
    Planted("ack-before-majority", acknowledges_writes_from_memory, "join-again-v2", "T1"),
    Planted("join-from-memory", txn_mutants.verifies_writes_before_replication, "join-again-v2", "T1"),
    Planted("repeat-from-memory", txn_mutants.answers_retries_from_memory, "deposed-v1", "T1"),
    Planted(
        "abort-without-close", txn_mutants.answers_an_abort_before_the_participants_have_it, "abort-v1", "T1"
    ),
    Planted("unknown-from-memory", txn_mutants.answers_queries_without_a_barrier, "read-deposed-v2", "T4"),
    Planted("join-survives-loss", txn_mutants.joins_again_after_a_loss, "join-again-v2", "T1"),
    Planted("early-gc", confirms_outcomes_when_replicated, "two-failures-v2", "T4"),
    # At least one for each further subject.
    Planted("retried-batch", appends_retried_batches, "sequences-v2", "T1"),
    Planted("skipped-successor", reshape_mutants.commit_skips_a_successor, "split-v2", "T1"),
    Planted("uninherited-loss", children_inherit_no_loss_term, "merge-loss-v2", "T1"),
    Planted("trimmed-prepare", snapshots_omit_prepare_entries, "two-failures-v2", "T1"),
    Planted("trimmed-transaction", snapshots_omit_unresolved_transactions, "abort-v2", "T1"),
    Planted("unrecorded-waiver", does_not_record_a_waiver, "deleted-topic-v2", "T1"),
    Planted("lost-offsets", offset_mutants.hides_its_loss, "offsets-v2", "T1"),
    Planted("unfenced-zombie", does_not_fence_the_previous_producer, "zombie-v1", "T1"),
    Planted("excluded-member-commits", recovers_every_member_as_chosen, "excluded-member-v1", "T1"),
    Planted("abort-on-failover", txn_mutants.failover_aborts_open_transactions, "join-again-v1", "C1"),
    Planted(
        "abort-while-preparing", txn_mutants.failover_aborts_preparing_transactions, "two-failures-v1", "C1"
    ),
    Planted("read-without-query", txn_mutants.reads_without_asking_the_coordinator, "read-v2", "C6"),
    Planted("inherited-commit-undecided", txn_mutants.takes_inherited_commits_for_undecided, "read-v2", "C6"),
    Planted("offsets-without-query", offset_mutants.never_asks_for_outcomes, "read-offsets-v2", "C6"),
    Planted("not-durable", is_never_durable, "durable-v1", "D2"),
    Planted(
        "kept-transaction-aborted", two_phase_mutants.failover_aborts_kept_transactions, "two-phase-v2", "C1"
    ),
    Planted("orphan-stays", txn_mutants.never_asks_about_orphans, "join-again-v2", "T9"),
    Planted("forced-inherited", forces_the_abort_of_any_commit, "forced-abort-v2", "T1"),
    Planted("forced-durable", forces_the_abort_of_any_commit, "forced-durable-v2", "T1"),
    Planted("unfenced-late-outcome", keeps_the_epoch_when_it_stops_waiting, "late-outcome-v1", "T1"),
    Planted("no-conflicts", queue_mutants.finds_no_conflicts, "queue-v2", "Q1"),
    Planted("no-veto", queue_mutants.votes_yes_after_a_conflict, "queue-loss-v2", "Q1"),
    Planted("commit-releases", queue_mutants.commit_releases_records, "queue-abort-v2", "Q3"),
    Planted("abort-acknowledges", queue_mutants.abort_acknowledges_records, "queue-abort-v2", "Q4"),
    # Bugs that the model checker has found.
    Planted("forgotten-veto", queue_mutants.forgets_its_vetoes, "queue-loss-v2", "T1"),
    Planted(
        "decision-deleted-early",
        deletes_the_decision_before_the_winners_are_recorded,
        "stalled-choice-v1",
        "T10",
    ),
    Planted(
        "decision-never-deleted", keeps_the_decision_if_the_journal_is_stalled, "stalled-choice-v1", "T9"
    ),
]
