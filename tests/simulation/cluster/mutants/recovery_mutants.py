"""Recoveries that are wrong on purpose. `python -m tests.simulation.cluster.mutants.recovery_mutants`: in how many
seeds each is found."""

from __future__ import annotations

import contextlib
from collections.abc import Iterator
from unittest import mock

from broker.app import fenced_nodes
from broker.cli.offline import unsafe_recovery
from broker.cli.offline.recovery_plan import Planner
from broker.replicas.raft.hard_states import HardStateTable
from tests.simulation.cluster.harness.sim_recovery import run
from tests.simulation.detection import Planted, survey
from txn import keys

WITHIN = 60
"""Seeds from the first on, in one of which it must be found."""


@contextlib.contextmanager
def outcomes_are_kept() -> Iterator[None]:
    """What the metadata say of offsets that are not here stays, and speaks of what comes to be there."""
    with mock.patch.object(Planner, "_outcomes"):
        yield


@contextlib.contextmanager
def halves_are_shown() -> Iterator[None]:
    """A transaction of which some is lost stays committed."""
    with mock.patch.object(Planner, "_transactions"):
        yield


@contextlib.contextmanager
def what_is_settled_is_forgotten() -> Iterator[None]:
    """Only transactions with a header are looked at."""
    with mock.patch.object(Planner, "_is_half", _only_with_header(Planner._is_half)):
        yield


def _only_with_header(is_half):  # type: ignore[no-untyped-def]
    def looks(self, key, op):  # type: ignore[no-untyped-def]
        return keys.txn(key) in self._records and is_half(self, key, op)

    return looks


@contextlib.contextmanager
def others_are_heard() -> Iterator[None]:
    """Those that are out come back, a majority of the groups of before."""
    with mock.patch.object(fenced_nodes.FencedNodes, "accepts", return_value=True):
        yield


@contextlib.contextmanager
def old_records_count() -> Iterator[None]:
    """What a start is told of before the metadata's group has committed anything is gone by."""
    recover = HardStateTable.recover
    with mock.patch.object(
        HardStateTable, "recover", lambda self, group, since, state: recover(self, group, 0, state)
    ):
        yield


@contextlib.contextmanager
def the_metadata_are_left_as_they_are() -> Iterator[None]:
    """The groups have one member, and the records say otherwise."""
    with mock.patch.object(unsafe_recovery.Recovery, "_batches", return_value=[]):
        yield


PLANTED = (
    Planted(outcomes_are_kept, 27),
    Planted(halves_are_shown, 1),
    Planted(what_is_settled_is_forgotten, 0),
    Planted(old_records_count, 0),
    Planted(the_metadata_are_left_as_they_are, 0),
)

if __name__ == "__main__":
    survey(run, PLANTED, 40)
