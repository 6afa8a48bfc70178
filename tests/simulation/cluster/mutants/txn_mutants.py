"""Faults planted in the transactions of a cluster. Each function returns a context manager that plants one."""

from __future__ import annotations

from contextlib import contextmanager
from unittest.mock import patch

from broker.api.data import list_offsets
from raftish.host.group import Group
from storage.log.partition_transactions import PartitionTransactions
from storage.log.replicated.replica import RangeReplica
from tests.support.fault_points import fault_point
from txn.coordinator import admission
from txn.core import commit_protocol
from txn.core.commit_protocol import CommitProtocol
from txn.core.identities import Identities
from txn.keys import shard_of_seq
from txn.messages import Vote
from txn.records import Added
from txn.transaction import AbortCause, Identity


def _early_vote(participant, request):
    """Return the vote that a participant will have when its Prepare entry is committed."""
    joined, keys = request.joined, request.keys
    return Vote(
        shard_of_seq(keys[0][2]), joined, participant._span(joined), keys, participant._log.loss_term()
    )


def votes_before_prepare_is_committed():
    """A participant votes as soon as it has appended the Prepare entry (violates T1)."""
    prepare = fault_point("participant.prepare").function

    def mutant(self, request, reply):
        prepare(self, request, reply)
        reply(_early_vote(self, request))

    return patch.object(*fault_point("participant.prepare"), mutant)


def accepts_writes_after_end_txn():
    """A participant keeps accepting writes of a transaction that has been closed."""
    return patch.object(*fault_point("participant.close-transactions"), lambda self, keys: False)


@contextmanager
def ignores_the_loss_term_of_ranges():
    """A transaction continues although a range may have lost its writes."""
    with (
        patch.object(commit_protocol, "may_have_lost", lambda term, loss_term: False),
        joins_again_after_a_loss(),
    ):
        yield


def joins_again_after_a_loss():
    """A Join replaces the term of an earlier one, although the writes of that term may be lost."""
    return patch.object(admission, "may_have_lost", lambda term, loss_term: False)


def answers_before_the_record_is_durable():
    """A commit waits for the votes but not for its PREPARING record (violates T2)."""
    voted = fault_point("commit-protocol.voted").function

    def mutant(self, transactions):
        for one in transactions:
            one.lsn = 0
        voted(self, transactions)

    return patch.object(*fault_point("commit-protocol.voted"), mutant)


def _deciding_inherited_commits(decide):
    """Return a `CommitProtocol.collect_votes` that calls `decide(protocol, transaction)` for inherited commits."""
    collect_votes = CommitProtocol.collect_votes

    def mutant(self, transactions):
        collect_votes(self, [one for one in transactions if not one.is_inherited])
        for one in transactions:
            if one.is_inherited:
                decide(self, one)

    return mutant


def failover_commits_preparing_transactions():
    """A new coordinator commits a PREPARING transaction without asking for its votes (violates T3)."""
    voted = fault_point("commit-protocol.voted").function
    return patch.object(
        CommitProtocol, "collect_votes", _deciding_inherited_commits(lambda self, one: voted(self, [one]))
    )


def failover_aborts_preparing_transactions():
    """A new coordinator aborts a PREPARING transaction, which the old one may have reported as committed."""

    def abort(self, one):
        if one.holder is not None:
            one.holder.commit_failed()
        self.abort(one, one.holder, AbortCause.RECOVERY, one.reply)

    return patch.object(CommitProtocol, "collect_votes", _deciding_inherited_commits(abort))


def shows_transactions_without_a_record():
    """A batch whose transaction has no record counts as committed (violates T3)."""
    status = CommitProtocol.status

    def mutant(self, query):
        found = status(self, query)
        found.committed.extend(key for key in found.aborted if key not in self._table.by_key)
        found.aborted[:] = [key for key in found.aborted if key in self._table.by_key]
        return found

    return patch.object(CommitProtocol, "status", mutant)


def never_asks_about_orphans():
    """A transaction whose record was lost holds back the last stable offset for ever."""
    return patch.object(*fault_point("participant.check-orphans"), lambda self: None)


def answers_queries_without_a_barrier():
    """A deposed coordinator calls its successor's transactions aborted, because it has no record of them."""
    return patch.object(CommitProtocol, "on_query", lambda self, query, reply: reply(self.status(query)))


def shows_open_transactions():
    """The last stable offset passes open transactions."""
    return patch.object(PartitionTransactions, "opened", lambda self, key, first: None)


def forgets_aborted_ranges_at_startup():
    """A replica does not load the aborted offset ranges from its footers and its checkpoint."""
    return patch.object(*fault_point("recovery.load-aborted"), lambda *_: None)


def resolves_without_the_aborted_ranges():
    """A participant records an abort as a commit (violates T8)."""
    resolve = RangeReplica.resolve
    return patch.object(
        RangeReplica, "resolve", lambda self, committed, aborted: resolve(self, [*committed, *aborted], [])
    )


def confirms_outcomes_before_they_are_committed():
    """A transaction's record is deleted although a participant may still lose its outcome (violates T8)."""
    confirm = fault_point("participant.outcomes-committed").function
    write_outcomes = fault_point("participant.write-outcomes").function

    def mutant(self):
        resolves = self._resolves
        write_outcomes(self)
        confirm(self, [one for one in resolves if one[0].committed], [], None)

    return patch.object(*fault_point("participant.write-outcomes"), mutant)


def collects_headers_at_once():
    """A committed transaction's record is deleted without resolving it at its participants (violates T8)."""
    resolve_commits = CommitProtocol.resolve_commits

    def mutant(self, transactions):
        resolve_commits(self, transactions)
        for one in transactions:
            one.joined = {}

    return patch.object(CommitProtocol, "resolve_commits", mutant)


def resolves_before_the_outcome_is_recorded():
    """Participants forget their votes while the record still says PREPARING (violates T4)."""
    resolve_commits = CommitProtocol.resolve_commits

    def mutant(self, transactions):
        resolve_commits(self, transactions)
        self._unresolved[-1] = 0, transactions

    return patch.object(CommitProtocol, "resolve_commits", mutant)


def answers_an_abort_before_the_participants_have_it():
    """Under transactions v1, the producer's next writes may then join the aborted transaction."""
    resolve_aborts, end_abort = (
        CommitProtocol.resolve_aborts,
        fault_point("commit-protocol.end-abort").function,
    )

    def mutant(self, transactions):
        resolve_aborts(self, transactions)
        for one in transactions:
            end_abort(self, one)

    return patch.object(CommitProtocol, "resolve_aborts", mutant)


def refuses_sequence_gaps_after_a_loss():
    """A producer of transactions v1 cannot continue after an abort whose batches were lost."""
    return patch.object(*fault_point("participants.follows-loss"), lambda self, partition, writer: False)


def ignores_the_loss_of_metadata():
    """A failover loses the record of an open transaction, and its producer may commit the remaining writes."""
    return patch.object(*fault_point("replay.mark-lost"), lambda self, needs_new_epoch: None)


def keeps_the_epoch_after_a_metadata_loss():
    """A producer of transactions v1 only has to abort, and then continues with the same epoch."""
    point = fault_point("replay.mark-lost")
    mark_lost = point.function
    return patch.object(*point, lambda self, needs_new_epoch: mark_lost(self, False))


def takes_any_refusal_for_proof_of_a_lost_transaction():
    """After a loss, a delayed request of a committed transaction changes the outcome that a retried EndTxn gets."""
    holder = Identities.holder

    def mutant(self, name, *args, **kwargs):
        self.by_name[name].note_abort()
        return holder(self, name, *args, **kwargs)

    return patch.object(Identities, "holder", mutant)


def flushes_transactional_writes_at_once():
    return patch.object(Group, "_defer_flush", lambda self, size_bytes, linger_ms: self.flush_now())


def acknowledges_writes_before_replication():
    return patch.object(RangeReplica, "when_replicated", RangeReplica.when_written)


def verifies_writes_before_replication():
    """The coordinator's record of the partitions is still only in its own memory."""

    def mutant(self):
        responses, self._responses = self._responses, {}
        for reply, joined in responses.values():
            reply(joined)

    return patch.object(*fault_point("admission.await-journal"), mutant)


def failover_aborts_open_transactions():
    return patch.object(
        *fault_point("coordinator-load.may-continue"), lambda transaction, held, is_lost: False
    )


def answers_without_a_barrier():
    """A deposed leader answers from its memory."""
    return patch.object(Group, "barrier", lambda self, done, term: self._host.scheduler.call_soon(done, None))


def answers_retries_from_memory():
    """A deposed coordinator takes the EndTxn of a later transaction for a retry, and confirms it."""
    return patch.object(
        *fault_point("coordinator.answer-retry"),
        lambda self, held, reply: reply(Identity(held.producer_id, held.epoch)),
    )


def reads_without_asking_the_coordinator():
    """A leader answers reads from the outcomes and log starts that happen to have reached it."""
    return patch.object(
        *fault_point("read-barrier.wait"), lambda self, read, transactions, wait_ms: read.done((), False)
    )


def takes_inherited_commits_for_undecided():
    """A new coordinator forgets that its predecessor may have acknowledged a PREPARING transaction."""
    return patch.object(CommitProtocol, "is_in_doubt", lambda self, transaction: False)


def shares_a_read_barrier_that_began_earlier():
    """A read accepts the coordinator's response to a request that was sent before the read arrived."""
    on_status = fault_point("participant.status").function

    def mutant(self, status):
        self._decided(status.undecided)
        on_status(self, status)

    return patch.object(*fault_point("participant.status"), mutant)


def lists_the_end_without_acknowledged_writes():
    """ListOffsets does not wait for the flush of writes that were acknowledged before it."""
    return patch.object(list_offsets, "catch_up", lambda partition: iter(()))


def forgets_where_transactions_wrote():
    """A transaction's record omits its participants."""
    return patch.object(admission, "Added", lambda key, joined, *names: Added(key, None, *names))


MUTANTS = {
    accepts_writes_after_end_txn: (0, 60),
    resolves_without_the_aborted_ranges: (0, 60),
    collects_headers_at_once: (0, 60),
}
"""For each fault: the first seed to try, and the number of seeds within which it must be detected. The others have
directed tests."""

FAILOVER_MUTANTS = {
    failover_aborts_open_transactions: (0, 80),
    forgets_where_transactions_wrote: (0, 80),
}
"""Like `MUTANTS`, for runs in which one node fails at a time."""
