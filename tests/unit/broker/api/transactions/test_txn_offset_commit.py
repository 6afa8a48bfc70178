"""TxnOffsetCommit checks the generation, member id and instance id (KIP-447), in classic and KIP-848 groups.

A rejected request holds no offsets, and its transaction continues. The rules are also tested without a broker in
tests/unit/broker/groups/test_errors.py and tests/unit/broker/groups/consumer/test_commits.py.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

import pytest

from tests.support.sim.groups import Member, committed, subscription
from tests.support.sim.node import SimNode
from tests.support.sim.producer import Producer, create_topic
from tests.support.sim.transactions import Caller
from tests.unit.broker.api.test_consumer_groups import Member as ConsumerMember
from wire.apis import ApiKey
from wire.errors import ErrorCode

OK = ErrorCode.none
GENERATION = ErrorCode.illegal_generation
UNKNOWN = ErrorCode.unknown_member_id
FENCED = ErrorCode.fenced_instance_id

MEMBER_VERSION = 3
"""Older versions of TxnOffsetCommit carry no member fields, and are trusted."""


class Who:
    """The identity that the group's member sends in its own requests."""

    def __init__(self, member: str = "", generation: int = -1, instance: str | None = None) -> None:
        self.member = member
        self.generation = generation
        self.instance = instance


def no_group(_: SimNode) -> Who:
    return Who("somebody", 1)


def empty_classic(world: SimNode) -> Who:
    member = Member(world.client(), "g", "t").settle()
    member.leave()
    return Who(member.member_id, member.generation_id)


def stable_classic(world: SimNode) -> Who:
    member = Member(world.client(), "g", "t").settle()
    return Who(member.member_id, member.generation_id)


def rebalancing_classic(world: SimNode) -> Who:
    """A second member is joining. The first may still commit for its generation."""
    who = stable_classic(world)
    newcomer = Member(world.client(), "g", "t")
    first = newcomer.client.ask(ApiKey.JOIN_GROUP, 5, **newcomer.join_fields())
    newcomer.member_id = first.member_id
    newcomer.client.send(ApiKey.JOIN_GROUP, 5, **newcomer.join_fields())
    world.scheduler.run_ready()
    return who


def static_classic(world: SimNode) -> Who:
    client = world.client()
    joined = client.ask(
        ApiKey.JOIN_GROUP,
        5,
        group_id="g",
        session_timeout=30_000,
        rebalance_timeout=60_000,
        member_id="",
        group_instance_id="i",
        protocol_type="consumer",
        protocols=({"name": "range", "metadata": subscription("t")},),
    )
    assert joined.error_code is OK
    synced = client.ask(
        ApiKey.SYNC_GROUP,
        3,
        group_id="g",
        generation_id=joined.generation_id,
        member_id=joined.member_id,
        group_instance_id="i",
        assignments=({"member_id": joined.member_id, "assignment": b"mine"},),
    )
    assert synced.error_code is OK
    return Who(joined.member_id, joined.generation_id, "i")


def consumer(world: SimNode, instance: str | None = None) -> Who:
    member = ConsumerMember(world.client(), "anna", group="g", instance=instance)
    assert member.join("t").error_code is OK
    assert member.beat().error_code is OK
    return Who("anna", member.epoch, instance)


def static_consumer(world: SimNode) -> Who:
    return consumer(world, "i")


def empty_consumer(world: SimNode) -> Who:
    member = ConsumerMember(world.client(), "anna", group="g")
    assert member.join("t").error_code is OK
    epoch = member.epoch
    assert member.ask(member_epoch=-1).error_code is OK
    return Who("anna", epoch)


GROUPS: dict[str, Callable[[SimNode], Who]] = {
    "no group": no_group,
    "empty classic": empty_classic,
    "stable classic": stable_classic,
    "rebalancing classic": rebalancing_classic,
    "static classic": static_classic,
    "consumer": consumer,
    "static consumer": static_consumer,
    "empty consumer": empty_consumer,
}

CHANGES: dict[str, Callable[[Who], dict[str, Any]]] = {
    "itself": lambda who: {},
    "no member identity": lambda who: {"member": "", "generation": -1, "instance": None},
    "an older generation": lambda who: {"generation": who.generation - 1},
    "a newer generation": lambda who: {"generation": who.generation + 1},
    "another member": lambda who: {"member": "another"},
    "no member id": lambda who: {"member": ""},
    "no generation": lambda who: {"generation": -1},
    "an unknown instance": lambda who: {"instance": "unknown"},
    "another member of the instance": lambda who: {"member": "another", "instance": who.instance},
}

LIVING = {
    "itself": OK,
    "no member identity": OK,
    "an older generation": GENERATION,
    "a newer generation": GENERATION,
    "another member": UNKNOWN,
    "no member id": UNKNOWN,
    "no generation": GENERATION,
    "an unknown instance": UNKNOWN,
    "another member of the instance": UNKNOWN,
}
NOBODY_THERE = {
    "itself": UNKNOWN,
    "no member identity": OK,
    "an older generation": UNKNOWN,
    "a newer generation": UNKNOWN,
    "another member": UNKNOWN,
    "no member id": UNKNOWN,
    "no generation": OK,
    "an unknown instance": UNKNOWN,
    "another member of the instance": UNKNOWN,
}
# Only classic groups check the instance id. KIP-848 groups identify static members by their epochs.
TABLE: dict[str, dict[str, ErrorCode]] = {
    "no group": dict.fromkeys(CHANGES, GENERATION) | {"no member identity": OK, "no generation": OK},
    "empty classic": NOBODY_THERE,
    "stable classic": LIVING,
    "rebalancing classic": LIVING,
    "static classic": LIVING
    | {"another member": FENCED, "no member id": FENCED, "another member of the instance": FENCED},
    "consumer": LIVING | {"an unknown instance": OK},
    "static consumer": LIVING | {"an unknown instance": OK},
    "empty consumer": NOBODY_THERE,
}


@pytest.mark.parametrize("version", [0, 2, 3, 4, 5])
@pytest.mark.parametrize("change", CHANGES)
@pytest.mark.parametrize("group", GROUPS)
def test_offset_commits_are_validated_against_membership(group: str, change: str, version: int) -> None:
    world = SimNode()
    create_topic(world.client(), "t", 2)
    who = GROUPS[group](world)
    named = vars(who) | CHANGES[change](who)
    producer = Producer(world.client(), "p", v2=version == 5)
    assert producer.init() is OK
    caller = Caller.of(producer)
    if version < 5:
        assert caller.add_offsets(3) is OK
    assert producer.send("t", {0: [b"a"]}) == {0: OK}
    code = caller.commit_offset(version, 7, **named)
    assert code is (TABLE[group][change] if version >= MEMBER_VERSION else OK)
    assert caller.commit(5 if version == 5 else 3) is OK, "the transaction is unaffected"
    assert committed(world.client(), "g") == ({("t", 0): 7} if code is OK else {})


@pytest.mark.parametrize("version", [3, 4, 5])
def test_restarted_instance_fences_its_predecessor(version: int) -> None:
    """A static member returns with a new member id. Requests with the old id get a fatal error."""
    world = SimNode()
    create_topic(world.client(), "t", 2)
    former, present = static_classic(world), static_classic(world)
    assert former.member != present.member
    producer = Producer(world.client(), "p", v2=version == 5)
    assert producer.init() is OK
    caller = Caller.of(producer)
    if version < 5:
        assert caller.add_offsets(3) is OK
    assert caller.commit_offset(version, 7, **vars(former)) is FENCED
    assert caller.commit_offset(version, 8, **vars(present)) is OK
    assert caller.commit(5 if version == 5 else 3) is OK
    assert committed(world.client(), "g") == {("t", 0): 8}


@pytest.mark.parametrize("version", [3, 4, 5])
def test_member_of_an_old_generation_cannot_commit(version: int) -> None:
    """KIP-447: a member that missed a rebalance must not commit offsets of partitions that have a new owner."""
    world = SimNode()
    create_topic(world.client(), "t", 2)
    sleeper = Member(world.client(), "g", "t", session_timeout_ms=6_000).settle()
    producer = Producer(world.client(), "sleeper", v2=version == 5)
    assert producer.init() is OK
    assert producer.send("t", {0: [b"twice"]}) == {0: OK}
    world.scheduler.advance(7_000)
    successor = Member(world.client(), "g", "t").settle()
    caller = Caller.of(producer)
    if version < 5:
        assert caller.add_offsets(3) is OK
    late = {"member": sleeper.member_id, "generation": sleeper.generation_id}
    assert caller.commit_offset(version, 7, **late) is UNKNOWN
    assert caller.abort(5 if version == 5 else 3) is OK
    assert successor.commit({("t", 0): 5}) is OK
    assert committed(world.client(), "g") == {("t", 0): 5}


@pytest.mark.parametrize("v2", [False, True])
@pytest.mark.parametrize("restarts", [False, True])
@pytest.mark.parametrize("order", [(1, 2), (2, 1)])
@pytest.mark.parametrize("commits", [(1, 2), (1,), (2,)])
def test_the_later_offset_of_two_open_transactions_wins(
    commits: tuple, order: tuple, restarts: bool, v2: bool
) -> None:
    """As in Kafka, a crashed producer's transaction does not block the next owner of the partition."""
    world = SimNode()
    create_topic(world.client(), "t", 2)
    producers = {offset: Producer(world.client(), f"p{offset}", v2=v2) for offset in (1, 2)}
    for offset, producer in producers.items():
        assert producer.init() is OK
        assert producer.commit_offsets("g", {("t", 0): offset}) is OK
    for offset in order:
        if restarts:
            world.scheduler.advance(1_000)
            world.kill()
        producers[offset].client = world.client()
        assert producers[offset].end(offset in commits) is OK
    assert committed(world.client(), "g") == {("t", 0): max(commits)}
