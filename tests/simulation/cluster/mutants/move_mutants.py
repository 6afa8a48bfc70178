"""Faults planted in replica moves.

`python -m tests.simulation.cluster.mutants.move_mutants 20` reports which of 20 seeds detect each fault.
"""

from __future__ import annotations

import contextlib
import sys
from collections.abc import Iterator
from unittest import mock

from broker.metadata import moves
from broker.metadata.moves import settled
from broker.metadata.records import RangeRecord
from tests.simulation.cluster.harness.sim_moves import run
from tests.simulation.detection import Planted, survey
from tests.support.fault_points import fault_point


@contextlib.contextmanager
def leaves_at_once() -> Iterator[None]:
    """A node deletes its replica as soon as the move's target omits it, while it is still a Raft member."""
    only_target = property(lambda record: frozenset(record.goal))
    with mock.patch.object(RangeRecord, "holders", only_target):
        yield


@contextlib.contextmanager
def learner_counts() -> Iterator[None]:
    """A move counts as complete while the new replica is still a learner."""

    def is_done(goal, members):  # type: ignore[no-untyped-def]
        return members.voters | members.learners == set(goal)

    def settles(record, step, voters):  # type: ignore[no-untyped-def]
        return settled(record, step, record.target)

    with (
        mock.patch.object(moves, "is_done", is_done),
        mock.patch.object(moves, "settled", settles),
    ):
        yield


@contextlib.contextmanager
def removed_with_replicas() -> Iterator[None]:
    """A node is removed from the metadata Raft group while it still holds replicas."""
    with mock.patch.object(*fault_point("membership.node-holds-replicas"), return_value=False):
        yield


WITHIN = 30
PLANTED = [
    Planted(leaves_at_once, 0),
    Planted(learner_counts, 0),
    Planted(removed_with_replicas, 0),
]


if __name__ == "__main__":
    survey(run, PLANTED, int(sys.argv[1]))
