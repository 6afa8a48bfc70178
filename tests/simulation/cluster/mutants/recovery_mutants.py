"""Faults planted in unsafe recovery.

`python -m tests.simulation.cluster.mutants.recovery_mutants` reports which seeds detect each fault.
"""

from __future__ import annotations

import contextlib
from collections.abc import Iterator
from functools import partial
from unittest import mock

from broker.app import fenced_nodes
from broker.cli.offline.transaction_plan import Coordinators
from broker.replicas.raft.hard_states import HardStateTable
from tests.simulation.cluster.harness.sim_recovery import (
    one_range,
    one_range_and_the_coordinators,
    random_groups,
    run,
)
from tests.simulation.detection import Planted, survey
from tests.support.fault_points import fault_point

WITHIN = 60
"""The number of seeds within which each fault must be detected."""


@contextlib.contextmanager
def partial_transactions_stay_committed() -> Iterator[None]:
    """A transaction stays committed although some of its writes are lost."""
    with mock.patch.object(*fault_point("unsafe-recovery.is-complete"), return_value=True):
        yield


@contextlib.contextmanager
def resolved_transactions_are_not_checked() -> Iterator[None]:
    """Only transactions that still have a record are checked for lost writes."""
    point = fault_point("unsafe-recovery.is-committed")
    real = point.function
    with mock.patch.object(*point, lambda self, key: self._coordinators.is_live(key) and real(self, key)):
        yield


@contextlib.contextmanager
def transactions_newer_than_the_coordinator_stay() -> Iterator[None]:
    """A range keeps the commits of which the coordinator's log ends too early to list the participants."""
    with mock.patch.object(Coordinators, "is_newer", return_value=False):
        yield


@contextlib.contextmanager
def accepts_messages_from_lost_nodes() -> Iterator[None]:
    """The survivor accepts messages from the lost nodes, which are a majority of the old Raft groups."""
    with mock.patch.object(fenced_nodes.FencedNodes, "accepts", return_value=True):
        yield


@contextlib.contextmanager
def old_records_count() -> Iterator[None]:
    """A starting node trusts range records from before the recovery."""
    recover = HardStateTable.recover
    with mock.patch.object(
        HardStateTable, "recover", lambda self, group, since, state: recover(self, group, 0, state)
    ):
        yield


@contextlib.contextmanager
def metadata_is_not_updated() -> Iterator[None]:
    """Each Raft group is reduced to one member, but the metadata still lists the old replicas."""
    with mock.patch.object(*fault_point("unsafe-recovery.metadata-changes"), return_value=[]):
        yield


PLANTED = (
    Planted(transactions_newer_than_the_coordinator_stay, 2),
    Planted(partial_transactions_stay_committed, 0),
    Planted(resolved_transactions_are_not_checked, 0),
    Planted(old_records_count, 0),
    Planted(metadata_is_not_updated, 0),
)
LAGGING = {
    transactions_newer_than_the_coordinator_stay: one_range_and_the_coordinators,
    partial_transactions_stay_committed: one_range,
    resolved_transactions_are_not_checked: one_range,
}
"""The Raft groups in which the survivor must lag for a fault to show."""

if __name__ == "__main__":
    for planted in PLANTED:
        survey(partial(run, behind=LAGGING.get(planted.mutant, random_groups)), [planted], 40)
