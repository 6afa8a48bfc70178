"""Faults planted in the metadata Raft group. Each is a patch that the simulation must detect."""

from __future__ import annotations

from unittest.mock import patch

from broker.replicas.raft.metadata_group import MetadataGroup, Role
from tests.support.fault_points import fault_point
from txn.store import Entry, Replicated, Snapshot
from txn.store.core.state import State
from txn.store.core.watches import Watches
from txn.store.leading import LeaderJournal
from txn.store.replicated import Image


def keeps_uncommitted_batches():
    """A leader that steps down does not roll back its uncommitted batches."""
    return patch.object(
        *fault_point("metadata.roll-back"), lambda self: self._leading and self._uncommitted.clear()
    )


def rolls_back_oldest_first():
    undo = State.undo

    def mutant(self, batches, *before):
        undo(self, list(reversed(batches)), *before)

    return patch.object(State, "undo", mutant)


def applies_before_the_commit():
    """A node applies every entry in its log, committed or not."""
    apply = fault_point("raft.apply-committed").function
    return patch.object(
        *fault_point("raft.apply-committed"), lambda self, commit: apply(self, self.raft.log.last_index)
    )


def counts_batches_in_place_of_entries():
    """Followers number the batches consecutively, although control entries leave gaps between LSNs."""
    plan_given = State.plan_given
    return patch.object(State, "plan_given", lambda self, lsn, *given: plan_given(self, self.lsn + 1, *given))


def snapshot_loses_the_versions():
    add = Image.add_snapshot_part

    def mutant(self, part):
        add(self, part)
        self.records = {key: record._replace(version=self.lsn) for key, record in self.records.items()}

    return patch.object(Image, "add_snapshot_part", mutant)


def snapshot_parts_are_stale():
    """All parts are encoded when the snapshot begins, so a replay undoes the batches between them."""
    parts = Replicated.snapshot_parts
    return patch.object(Replicated, "snapshot_parts", lambda self: list(parts(self)))


def watches_lost_at_a_restore():
    return patch.object(Watches, "restart", lambda self: None)


def watches_start_from_uncommitted_state():
    def mutant(self, prefix):
        return Snapshot(self._state.lsn, tuple(Entry(*one) for one in self._state.scan(prefix, None, None)))

    return patch.object(Replicated, "_committed_under", mutant)


def leads_before_it_has_caught_up():
    """A new leader serves before it has applied the entries of earlier terms."""
    lead_if_caught_up = fault_point("metadata.lead-if-caught-up").function

    def mutant(self):
        if self.role is Role.CATCHING_UP:
            self._applied_term = self._leading_term
        lead_if_caught_up(self)

    return patch.object(*fault_point("metadata.lead-if-caught-up"), mutant)


def reports_proposals_as_durable():
    when_durable = LeaderJournal.when_durable

    def mutant(self, lsn, callback):
        self.durable_lsn = max(lsn, self.durable_lsn)
        when_durable(self, lsn, callback)

    return patch.object(LeaderJournal, "when_durable", mutant)


def confirms_reads_by_itself():
    return patch.object(
        MetadataGroup, "confirm", lambda self, done: done(None) if self.role is Role.LEADING else None
    )


def drops_the_log_without_a_sealed_snapshot():
    def mutant(self):
        partition = self.replica.partition(0)
        partition.advance_log_start(partition.high_watermark)
        self.deleter.drop()

    return patch.object(*fault_point("metadata.trim"), mutant)


MUTANTS = (
    keeps_uncommitted_batches,
    rolls_back_oldest_first,
    applies_before_the_commit,
    counts_batches_in_place_of_entries,
    snapshot_loses_the_versions,
    snapshot_parts_are_stale,
    watches_lost_at_a_restore,
    watches_start_from_uncommitted_state,
    leads_before_it_has_caught_up,
    reports_proposals_as_durable,
    confirms_reads_by_itself,
    drops_the_log_without_a_sealed_snapshot,
)
