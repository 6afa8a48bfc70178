"""Moves of replicas that are wrong on purpose; `python -m tests.simulation.cluster.mutants.move_mutants 20` says in
which of so many seeds each is found.
"""

from __future__ import annotations

import contextlib
import sys
from collections.abc import Iterator
from unittest import mock

from broker.controller import replica_moves
from broker.controller.member_changes import MemberChanges
from broker.metadata.moves import settled
from broker.metadata.records import RangeRecord
from broker.replicas import view
from broker.replicas.reassignment import ReplicaReassigner
from tests.simulation.cluster.harness.sim_moves import run
from tests.simulation.detection import Planted, survey


@contextlib.contextmanager
def leaves_at_once() -> Iterator[None]:
    """The folder is removed when the target does not name the node, before the group has dropped the member."""
    only_target = property(lambda record: frozenset(record.goal))
    with (
        mock.patch.object(RangeRecord, "holders", only_target),
        mock.patch.object(
            ReplicaReassigner, "_leave", lambda moves, hosted: moves._replica_manager.depart(hosted.number)
        ),
    ):
        yield


@contextlib.contextmanager
def learner_counts() -> Iterator[None]:
    """A move is taken for done when the new node is a learner."""

    def is_done(goal, members):  # type: ignore[no-untyped-def]
        return members.voters | members.learners == set(goal)

    def settles(record, step, voters):  # type: ignore[no-untyped-def]
        return settled(record, step, record.target)

    with (
        mock.patch.object(view.moves, "is_done", is_done),
        mock.patch.object(replica_moves, "settled", settles),
    ):
        yield


@contextlib.contextmanager
def removed_with_replicas() -> Iterator[None]:
    """A node leaves the metadata's group while it holds ranges."""
    with mock.patch.object(MemberChanges, "_holds", return_value=False):
        yield


WITHIN = 30
PLANTED = [
    Planted(leaves_at_once, 0),
    Planted(learner_counts, 0),
    Planted(removed_with_replicas, 0),
]


if __name__ == "__main__":
    survey(run, PLANTED, int(sys.argv[1]))
