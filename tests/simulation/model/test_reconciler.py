"""Checks R2 and R3 of docs/raft.md, "The reconciler", in every state of small layout changes."""

from __future__ import annotations

from unittest import mock

import pytest

from broker.metadata import moves
from broker.metadata.records import RangeRecord
from tests.simulation.model.layout_model import (
    Search,
    World,
    crash,
    damage,
    lasting_damage,
    merge,
    new_controller,
    new_range,
    reassign,
    remove_failed,
    restart,
    set_factor,
    set_state,
    wipe,
)
from tests.support.fault_points import fault_point

REQUESTS = {
    "merge": (["012", "013"], merge),
    "remove": (["012", "123"], set_state(0, "leaving")),
    "drain": (["01", "23"], set_state(0, "draining")),
    "reassign": (["012"], reassign(dict.fromkeys((0, 1), (3, 1)))),
    "move the only replica": (["0", "1"], reassign(dict.fromkeys((0, 1), (2,)))),
    "split off": (["0"], reassign({1: (1,)})),
    "fewer replicas": (["012"], set_factor(2)),
    "one replica": (["01"], set_factor(1)),
    "more replicas": (["0"], set_factor(3)),
}
FAULTS = {
    "a wipe and a new controller": (wipe, new_controller),
    "a node is lost and removed": (crash, remove_failed),
    "a restart": (crash, restart),
    "a wipe and a failure": (wipe, crash),
    "damage": (damage,),
    "a reassignment that is cancelled": (
        reassign(dict.fromkeys((0, 1), (2, 3))),
        reassign(dict.fromkeys((0, 1))),
    ),
}


def explore(ranges, request, *faults, **more):
    """`ranges` has the replicas of each range of two partitions. `more` are fields of the last one's record."""
    records = [
        RangeRecord(
            "t", b"", 2 * at, 2 * at + 1, tuple(map(int, nodes)), 0, **(more if at == len(ranges) - 1 else {})
        )
        for at, nodes in enumerate(ranges)
    ]
    world = World(
        tuple((group, new_range(one, one.replicas[0])) for group, one in enumerate(records, 1)), faults
    )
    ((_, start),) = request(world)
    return Search(start).run()


def cases():
    for request in REQUESTS:
        for faults in FAULTS:
            if "cancelled" in faults and request in ("merge", "drain", "split off"):
                continue  # These have too many states.
            is_quick = faults == "a wipe and a new controller" or request in ("fewer replicas", "one replica")
            yield pytest.param(request, faults, marks=() if is_quick else pytest.mark.soak)


@pytest.mark.parametrize(("change", "faults"), list(cases()))
def test_every_step_is_safe_and_every_change_ends(change, faults):
    assert explore(*REQUESTS[change], *FAULTS[faults]) > 100


@pytest.mark.parametrize(("change", "count"), [("one replica", 1), ("fewer replicas", 2)])
def test_a_lower_replication_factor_does_not_wait_for_a_repair(change, count):
    assert explore(*REQUESTS[change], *[lasting_damage] * count) > 100


def return_of_a_former_voter():
    return explore(["012"], reassign(dict.fromkeys((0, 1), (0, 2, 3))), crash, remove_failed, left=(3,))


def test_a_former_voter_returns_whichever_node_is_lost():
    assert return_of_a_former_voter() > 100


def test_planted_removal_without_the_safety_check_is_detected():
    with (
        mock.patch.object(moves, "removal_obstacle", return_value=""),
        pytest.raises(AssertionError, match=r"^R2"),
    ):
        explore(*REQUESTS["fewer replicas"], wipe)


def test_planted_removal_that_ignores_damage_is_detected():
    check = moves.removal_obstacle
    with (
        mock.patch.object(moves, "removal_obstacle", lambda *arguments: check(*arguments[:3])),
        pytest.raises(AssertionError, match=r"^R2.*only damaged"),
    ):
        explore(*REQUESTS["one replica"], damage)


@pytest.mark.parametrize(
    ("point", "result", "scenario"),
    [
        (fault_point("reconciler.cannot-wait"), [], return_of_a_former_voter),
        (fault_point("reconciler.drop-impossible"), None, return_of_a_former_voter),
        (
            fault_point("reconciler.is-indispensable"),
            False,
            lambda: explore(*REQUESTS["fewer replicas"], crash),
        ),
    ],
)
def test_planted_deadlock_is_detected(point, result, scenario):
    with (
        mock.patch.object(*point, lambda *_: result),
        pytest.raises(AssertionError, match=r"^R3"),
    ):
        scenario()
