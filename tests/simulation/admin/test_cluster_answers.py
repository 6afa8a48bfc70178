"""Each node answers for what it holds or coordinates, as a Kafka broker does."""

from __future__ import annotations

from typing import Any

import pytest

from tests.support.sim.admin import BROKER, TOPIC, delete_topic
from tests.support.sim.deployment import Deployment
from tests.support.sim.node import batch
from tests.support.sim.producer import Producer, list_offset
from wire.apis import ApiKey
from wire.errors import ErrorCode


def list_groups(brokers: Deployment, node: int) -> Any:
    return brokers.client(node).ask(ApiKey.LIST_GROUPS, 4, states_filter=())


def list_transactions(brokers: Deployment, node: int) -> Any:
    return brokers.client(node).ask(ApiKey.LIST_TRANSACTIONS, 0, state_filters=(), producer_id_filters=())


def init_producer(brokers: Deployment, producer_id: int, epoch: int) -> Any:
    return brokers.client().ask(
        ApiKey.INIT_PRODUCER_ID,
        4,
        transactional_id="txn",
        transaction_timeout=60_000,
        producer_id=producer_id,
        producer_epoch=epoch,
    )


def test_only_the_coordinator_lists_groups_and_transactions(brokers: Deployment) -> None:
    brokers.create("t")
    brokers.coordinate_on_controller("txn", "group")
    producer = Producer(brokers.client(), "txn")
    producer.init()
    assert producer.commit_offsets("group", {("t", 0): 0}) is ErrorCode.none
    assert producer.end() is ErrorCode.none
    for node in brokers.nodes:
        groups, transactions = list_groups(brokers, node), list_transactions(brokers, node)
        assert groups.error_code is transactions.error_code is ErrorCode.none
        expected = int(node == brokers.controller)
        assert [one.group_id for one in groups.groups] == ["group"] * expected
        assert [one.transactional_id for one in transactions.transaction_states] == ["txn"] * expected


def test_every_node_refuses_to_describe_a_group_without_an_id(brokers: Deployment) -> None:
    for node in brokers.nodes:
        response = brokers.client(node).ask(
            ApiKey.CONSUMER_GROUP_DESCRIBE, 1, group_ids=("",), include_authorized_operations=False
        )
        assert [group.error_code for group in response.groups] == [ErrorCode.invalid_group_id]


def test_lists_are_not_reported_as_empty_while_there_is_no_coordinator(three: Deployment) -> None:
    node = (three.controller + 1) % 3
    three.cluster.isolate(node)
    three.advance(1_000)
    assert list_groups(three, node).error_code is ErrorCode.coordinator_load_in_progress
    assert list_transactions(three, node).error_code is ErrorCode.coordinator_load_in_progress


def test_a_node_describes_only_the_replicas_that_it_holds(brokers: Deployment) -> None:
    brokers.create("t", assignment=[[node] for node in brokers.nodes])
    for node in brokers.nodes:
        (directory,) = brokers.client(node).ask(ApiKey.DESCRIBE_LOG_DIRS, 4, topics=None).results
        assert [one.partition_index for one in directory.topics[0].partitions] == [node]
        wanted = {"name": "t", "partition_indexes": tuple(brokers.nodes)}
        (topic,) = brokers.client(node).ask(ApiKey.DESCRIBE_PRODUCERS, 0, topics=(wanted,)).topics
        assert [one.error_code for one in topic.partitions] == [
            ErrorCode.none if index == node else ErrorCode.not_leader_or_follower for index in brokers.nodes
        ]


def test_a_node_describes_its_own_settings_together_with_a_topic(brokers: Deployment) -> None:
    brokers.create("t")
    for node in brokers.nodes:
        resources = tuple(
            {"resource_type": kind, "resource_name": name, "configuration_keys": (key,)}
            for kind, name, key in ((BROKER, str(node), "node.id"), (TOPIC, "t", "cleanup.policy"))
        )
        answer = brokers.client(node).ask(
            ApiKey.DESCRIBE_CONFIGS,
            4,
            resources=resources,
            include_synonyms=False,
            include_documentation=False,
        )
        assert [[one.value for one in result.configs] for result in answer.results] == [
            [str(node)],
            ["delete"],
        ]


def test_an_idempotent_producer_continues_at_once_in_a_recreated_topic(brokers: Deployment) -> None:
    brokers.create("t")
    assert brokers.produce("t", batch(b"a", producer_id=7, epoch=0, sequence=0)).error_code is ErrorCode.none
    assert delete_topic(brokers.client(), "t") is ErrorCode.none
    brokers.create("t")
    result = brokers.produce("t", batch(b"b", producer_id=7, epoch=0, sequence=1))
    assert (result.error_code, result.base_offset) == (ErrorCode.none, 0)


def test_a_producer_continues_in_a_recreated_topic_whose_leader_has_changed() -> None:
    brokers = Deployment(3)
    brokers.create("t")
    assert brokers.produce("t", batch(b"a", producer_id=7, epoch=0, sequence=0)).error_code is ErrorCode.none
    brokers.advance(100)
    assert delete_topic(brokers.client(), "t") is ErrorCode.none
    brokers.create("t")
    (first,) = brokers.leaders("t")
    member = brokers.cluster.members[first]
    member.leaderships.transfer_leadership(member.topics.get("t").group_of(0), None)
    brokers.advance(500)
    assert brokers.leaders("t")[0] not in (first, -1)

    overtaking = brokers.produce("t", batch(b"c", producer_id=7, epoch=0, sequence=2))
    assert overtaking.error_code is ErrorCode.not_enough_replicas
    results = [brokers.produce("t", batch(b"b", producer_id=7, epoch=0, sequence=1)) for _ in range(2)]
    assert [result.base_offset for result in results] == [-1, 0]


@pytest.mark.parametrize("restart", [False, True])
def test_a_recreated_topic_inherits_no_offsets_and_no_open_transaction(
    brokers: Deployment, restart: bool
) -> None:
    for name in ("t", "kept"):
        brokers.create(name, assignment=[sorted(brokers.nodes, key=lambda node: node != brokers.controller)])
    brokers.coordinate_on_controller("txn", "group")
    producer = Producer(brokers.client(), "txn", timeout_ms=600_000)
    producer.init()
    assert producer.commit_offsets("group", {("t", 0): 7}) is ErrorCode.none
    assert producer.end() is ErrorCode.none
    assert producer.send("t", {0: [b"open"]}) == {0: ErrorCode.none}
    assert producer.commit_offsets("group", {("t", 0): 8, ("kept", 0): 9}) is ErrorCode.none
    assert delete_topic(brokers.client(), "t") is ErrorCode.none
    brokers.create("t")
    if restart:
        brokers.restart()
        brokers.coordinate_on_controller("txn", "group")
        producer.client = brokers.client()
    assert brokers.produce("t", batch(b"new")).base_offset == 0
    assert list_offset(brokers.client(brokers.leaders("t")[0]), "t", committed=True) == 1
    assert producer.end() is ErrorCode.none
    wanted = [{"name": name, "partition_indexes": (0,)} for name in ("t", "kept")]
    answer = brokers.client().ask(ApiKey.OFFSET_FETCH, 7, group_id="group", topics=wanted)
    assert [topic.partitions[0].committed_offset for topic in answer.topics] == [-1, 9]


def test_a_new_transactional_id_may_start_from_producer_id_zero(brokers: Deployment) -> None:
    """kafka-go leaves both fields at Go's zero value."""
    brokers.coordinate_on_controller("txn")
    answer = init_producer(brokers, 0, 0)
    assert (answer.error_code, answer.producer_epoch) == (ErrorCode.none, 0)
    assert answer.producer_id > 0
    assert init_producer(brokers, answer.producer_id + 5, 0).error_code is ErrorCode.producer_fenced


def test_a_plain_batch_is_refused_right_after_a_transactional_one(brokers: Deployment) -> None:
    """On a cluster, the transactional batch is acknowledged before Raft commits it."""
    brokers.create("t", assignment=[sorted(brokers.nodes, key=lambda node: node != brokers.controller)])
    brokers.coordinate_on_controller("txn")
    producer = Producer(brokers.client(), "txn")
    producer.init()
    assert producer.send("t", {0: [b"a"]}) == {0: ErrorCode.none}
    plain = batch(b"b", producer_id=producer.producer_id, epoch=producer.epoch, sequence=1)
    assert brokers.produce("t", plain).error_code is ErrorCode.invalid_txn_state
