"""`min.insync.replicas` is enforced, also above the Raft majority."""

from __future__ import annotations

import pytest

from tests.support.sim.admin import SET, TOPIC, change, delete_topic
from tests.support.sim.deployment import Deployment
from tests.support.sim.node import SimClient, batch
from tests.support.sim.producer import Producer, list_offset, produce_fields
from wire.apis import ApiKey
from wire.errors import ErrorCode


def create(brokers: Deployment, min_insync: int) -> tuple[int, int]:
    """Create the topic "t" with the controller as its leader. Returns the leader and a follower."""
    leader = brokers.controller
    followers = [node for node in brokers.nodes if node != leader]
    settings = {"min.insync.replicas": str(min_insync)}
    assert brokers.create("t", assignment=[[leader, *followers]], settings=settings) is ErrorCode.none
    return leader, followers[0]


def start_write(brokers: Deployment, leader: int) -> tuple[SimClient, int]:
    client = brokers.client(leader)
    return client, client.send(ApiKey.PRODUCE, 9, **produce_fields("t", {0: batch(b"x")}))


def outcome(client: SimClient, request: int) -> ErrorCode:
    return client.answers[request].responses[0].partition_responses[0].error_code


@pytest.mark.parametrize("min_insync", [2, 3, 7])
def test_writes_succeed_while_all_replicas_are_up(brokers: Deployment, min_insync: int) -> None:
    assert brokers.create("t", settings={"min.insync.replicas": str(min_insync)}) is ErrorCode.none
    assert brokers.produce("t", batch(b"x")).error_code is ErrorCode.none


def test_a_majority_tolerates_one_failure(three: Deployment) -> None:
    _, follower = create(three, 2)
    three.cluster.cut_power(follower)
    three.advance(1_000)
    assert three.produce("t", batch(b"x")).error_code is ErrorCode.none


def test_a_write_waits_for_the_slowest_required_replica(three: Deployment) -> None:
    leader, follower = create(three, 3)
    three.cluster.disks[follower].flush_delay_ms = 80
    client, request = start_write(three, leader)
    three.advance(50)
    assert list_offset(three.client(leader), "t") == 1, "the majority has committed it"
    assert request not in client.answers
    three.advance(200)
    assert outcome(client, request) is ErrorCode.none


def test_writes_are_refused_while_too_few_replicas_are_in_sync(three: Deployment) -> None:
    leader, follower = create(three, 3)
    three.cluster.cut_power(follower)
    assert three.produce("t", batch(b"in doubt")).error_code is ErrorCode.not_enough_replicas_after_append
    assert three.produce("t", batch(b"refused")).error_code is ErrorCode.not_enough_replicas
    assert list_offset(three.client(leader), "t") == 1, "the refused write was not appended"
    assert follower not in three.metadata("t").partitions[0].isr_nodes
    assert three.produce("t", batch(b"acks=1"), acks=1).error_code is ErrorCode.none

    three.cluster.heal()
    three.advance(2_000)
    assert three.produce("t", batch(b"x")).error_code is ErrorCode.none


def test_a_retry_is_not_acknowledged_before_the_replicas_have_the_original(three: Deployment) -> None:
    leader, follower = create(three, 3)
    three.cluster.disks[follower].flush_delay_ms = 80
    fields = produce_fields("t", {0: batch(b"x", producer_id=5, epoch=0, sequence=0)})
    three.client(leader).send(ApiKey.PRODUCE, 9, **fields)
    three.advance(30)
    client = three.client(leader)
    retry = client.send(ApiKey.PRODUCE, 9, **fields)
    three.advance(20)
    assert retry not in client.answers
    three.advance(200)
    assert outcome(client, retry) is ErrorCode.none
    assert list_offset(client, "t") == 1


def test_lowering_the_setting_restores_writes(three: Deployment) -> None:
    _, follower = create(three, 3)
    three.cluster.cut_power(follower)
    three.advance(1_000)
    assert three.produce("t", batch(b"x")).error_code is ErrorCode.not_enough_replicas
    change(three.client(), TOPIC, "t", [("min.insync.replicas", SET, "2")])
    three.advance(50)
    assert three.produce("t", batch(b"x")).error_code is ErrorCode.none


@pytest.mark.parametrize("v2", [False, True])
def test_transactional_writes_wait_too(three: Deployment, v2: bool) -> None:
    leader, follower = create(three, 3)
    three.coordinate_on_controller("txn")
    producer = Producer(three.client(leader), "txn", v2=v2)
    assert producer.init() is ErrorCode.none
    assert producer.send("t", {0: [b"a"]}) == {0: ErrorCode.none}
    three.cluster.cut_power(follower)
    assert producer.send("t", {0: [b"b"]}) == {0: ErrorCode.not_enough_replicas_after_append}


def test_a_waiting_write_is_answered_when_its_topic_is_deleted(three: Deployment) -> None:
    leader, follower = create(three, 3)
    three.cluster.cut_power(follower)
    client, request = start_write(three, leader)
    three.advance(30)
    assert request not in client.answers
    assert delete_topic(three.client(), "t") is ErrorCode.none
    three.advance(30)
    assert outcome(client, request) is ErrorCode.not_leader_or_follower
