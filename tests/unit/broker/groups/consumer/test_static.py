"""Static members (KIP-345) in KIP-848 groups."""

from __future__ import annotations

import pytest

from broker.groups import ConsumerGroupState
from tests.unit.broker.groups.consumer.consumer_clients import Consumer
from tests.unit.broker.groups.consumer.consumer_world import SESSION_MS, ConsumerWorld
from wire.errors import ErrorCode


@pytest.fixture
def world() -> ConsumerWorld:
    return ConsumerWorld()


@pytest.fixture
def pair(world: ConsumerWorld) -> tuple[Consumer, Consumer]:
    anna, ben = world.consumer("anna", instance="a"), world.consumer("ben")
    world.settle(anna, ben)
    assert anna.has == {"orders": {0, 1}}
    return anna, ben


Pair = tuple[Consumer, Consumer]


def test_assignment_is_kept_during_a_temporary_leave(world: ConsumerWorld, pair: Pair) -> None:
    anna, ben = pair
    epoch = world.epoch
    assert anna.leave(-2).answer.member_epoch == -2
    assert world.group_state is ConsumerGroupState.RECONCILING
    ben.beat()
    assert ben.has == {"orders": {2, 3}}
    again = world.consumer("anna2", instance="a")
    answer = again.join().answer
    assert (answer.member_epoch, world.by_name(answer.assignment)) == (epoch, {"orders": {0, 1}})
    assert world.group_state is ConsumerGroupState.STABLE
    assert [member.member_id for member in world.description.members] == ["ben", "anna2"]


def test_member_may_return_with_its_old_member_id(world: ConsumerWorld, pair: Pair) -> None:
    anna, _ = pair
    epoch = anna.epoch
    anna.leave(-2)
    assert anna.join().answer.member_epoch == epoch
    assert anna.has == {"orders": {0, 1}}
    anna.leave(-2)
    assert anna.join(instance_id=None).answer.member_epoch == epoch, "even if it forgets its instance id"
    assert anna.has == {"orders": {0, 1}}


def test_assignment_is_released_if_the_member_does_not_return_in_time(
    world: ConsumerWorld, pair: Pair
) -> None:
    anna, ben = pair
    anna.leave(-2)
    for _ in range(SESSION_MS // 1_000):
        assert ben.has == {"orders": {2, 3}}
        world.advance(1_000)
        ben.beat()
    assert ben.has == {"orders": {0, 1, 2, 3}}
    assert anna.beat(member_epoch=3).answer.error is ErrorCode.unknown_member_id


def test_member_may_leave_permanently(world: ConsumerWorld, pair: Pair) -> None:
    anna, ben = pair
    anna.leave(-2)
    anna.leave(-1)
    ben.beat()
    assert ben.has == {"orders": {0, 1, 2, 3}}


def test_partitions_being_revoked_are_released_on_a_temporary_leave(world: ConsumerWorld) -> None:
    anna, ben = world.consumer("anna", instance="a", stubborn=True), world.consumer("ben")
    anna.join()
    ben.join()
    anna.beat()
    anna.leave(-2)
    ben.beat()
    assert ben.has == {"orders": {2, 3}}
    again = world.consumer("anna2", instance="a")
    again.join()
    assert again.has == {"orders": {0, 1}}


def test_active_instance_cannot_be_replaced(world: ConsumerWorld, pair: Pair) -> None:
    anna, _ = pair
    thief = world.consumer("thief", instance="a")
    assert thief.join().answer.error is ErrorCode.unreleased_instance_id
    assert anna.beat().answer.error is ErrorCode.none


def test_previous_instance_is_fenced(world: ConsumerWorld, pair: Pair) -> None:
    anna, _ = pair
    epoch = anna.epoch
    anna.leave(-2)
    again = world.consumer("anna2", instance="a")
    again.join()
    for request in ({"member_epoch": epoch}, {"member_epoch": -1}, {"member_epoch": -2}):
        assert anna.request(**request).answer.error is ErrorCode.fenced_instance_id
    assert again.beat().answer.error is ErrorCode.none


def test_a_static_member_that_lost_its_state_rejoins(world: ConsumerWorld, pair: Pair) -> None:
    anna, _ = pair
    anna.epoch = 99
    assert anna.beat().answer.error is ErrorCode.fenced_member_epoch
    assert anna.join().answer.error is ErrorCode.none
    assert anna.has == {"orders": {0, 1}}


def test_temporary_leave_survives_a_restart(world: ConsumerWorld, pair: Pair) -> None:
    anna, ben = pair
    epoch = anna.epoch
    anna.leave(-2)
    world.restart()
    ben.beat()
    assert ben.has == {"orders": {2, 3}}
    again = world.consumer("anna2", instance="a")
    assert again.join().answer.member_epoch == epoch
    assert again.has == {"orders": {0, 1}}


def test_member_returns_to_a_group_that_has_changed(world: ConsumerWorld, pair: Pair) -> None:
    anna, ben = pair
    anna.leave(-2)
    carl = world.consumer("carl")
    carl.join()
    again = world.consumer("anna2", instance="a")
    world.settle(again, ben, carl)
    assert sorted(len(member.has["orders"]) for member in (again, ben, carl)) == [1, 1, 2]
    assert again.has["orders"] <= {0, 1}


def test_member_returns_with_another_subscription(world: ConsumerWorld, pair: Pair) -> None:
    anna, ben = pair
    world.topics.make("bills", 2)
    anna.leave(-2)
    again = world.consumer("anna2", instance="a", topics=("bills",))
    world.settle(again, ben)
    assert (again.has, ben.has) == ({"bills": {0, 1}}, {"orders": {0, 1, 2, 3}})


def test_dynamic_member_takes_an_instance_id(world: ConsumerWorld) -> None:
    (anna,) = world.consumers("anna")
    anna.join()
    anna.instance = "a"
    assert anna.join().answer.error is ErrorCode.none
    anna.leave(-2)
    again = world.consumer("anna2", instance="a")
    again.join()
    assert again.has == {"orders": {0, 1, 2, 3}}


def test_static_member_changes_its_instance_id(world: ConsumerWorld, pair: Pair) -> None:
    anna, _ = pair
    anna.instance = "other"
    assert anna.join().answer.error is ErrorCode.none
    assert anna.request(member_epoch=-2, instance_id="a").answer.error is ErrorCode.unknown_member_id
    new = world.consumer("new", instance="a")
    assert new.join().answer.error is ErrorCode.none


def test_member_returns_to_a_full_group() -> None:
    world = ConsumerWorld(classic={"max_members_per_group": 1})
    anna = world.consumer("anna", instance="a")
    anna.join()
    anna.leave(-2)
    assert world.consumer("ben").join().answer.error is ErrorCode.group_max_size_reached
    assert world.consumer("anna2", instance="a").join().answer.error is ErrorCode.none
    assert world.classic("old", instance="a").join().answer.error is ErrorCode.none
