"""Fetch waits, leader epochs and the list of brokers, in the cases where stock clients depend on Kafka's behaviour."""

from __future__ import annotations

import pytest

from broker.replicas.raft.peer_directory import ADVERTISE_MS
from tests.simulation.cluster.harness.sim_reshapes import layout
from tests.support.sim.deployment import Deployment
from tests.support.sim.node import batch
from wire.apis import ApiKey
from wire.errors import ErrorCode


@pytest.mark.parametrize(
    ("min_bytes", "partition_max_bytes", "max_bytes", "waits"),
    [
        (2_500, 2_500, 9_000, False),
        (9_000, 9_000, 2_500, False),
        (2_501, 2_500, 9_000, True),
        (9_000, 9_000, 9_000, True),
    ],
)
def test_fetch_counts_the_available_bytes(brokers, min_bytes, partition_max_bytes, max_bytes, waits):
    brokers.create("t")
    for _ in range(4):
        brokers.produce("t", batch(bytes(1_000)))
    client = brokers.client(brokers.leaders("t")[0])
    topics = [{"topic": "t", "partitions": [{"partition": 0, "partition_max_bytes": partition_max_bytes}]}]
    client.send(ApiKey.FETCH, 11, max_wait=6_000, min_bytes=min_bytes, max_bytes=max_bytes, topics=topics)
    brokers.advance(100)
    assert bool(client.answers) is not waits


def test_position_with_leader_epoch_0_is_not_truncated(brokers):
    brokers.create("t")
    for end in (1, 2):
        brokers.produce("t", batch(b"v"))
        topics = [{"topic": "t", "partitions": [{"partition": 0, "leader_epoch": 0}]}]
        answer = brokers.client(brokers.leaders("t")[0]).ask(ApiKey.OFFSET_FOR_LEADER_EPOCH, 4, topics=topics)
        assert answer.topics[0].partitions[0].end_offset == end
        brokers.restart_cleanly()


def test_fetch_that_overtakes_the_validation_of_its_position_is_not_reported_as_truncated(brokers):
    brokers.create("t")
    brokers.produce("t", batch(b"old"))
    old = brokers.metadata("t").partitions[0].leader_epoch
    brokers.restart_cleanly()
    brokers.produce("t", batch(b"new"))
    (current,) = brokers.metadata("t").partitions
    client = brokers.client(current.leader_id)

    def topics(**fields):
        return [
            {
                "topic": "t",
                "partitions": [{"partition": 0, "current_leader_epoch": current.leader_epoch, **fields}],
            }
        ]

    def validate():
        answer = client.ask(ApiKey.OFFSET_FOR_LEADER_EPOCH, 2, topics=topics(leader_epoch=old))
        return answer.topics[0].partitions[0]

    client.send(ApiKey.FETCH, 11, topics=topics(fetch_offset=1, partition_max_bytes=1_000))
    assert validate().error_code is ErrorCode.offset_not_available
    assert validate().end_offset == 1


def test_request_reaches_the_controller_through_a_third_node():
    cluster = Deployment(3).cluster
    controller = cluster.controller().node_id
    node = (controller + 1) % 3
    cluster.cut |= {(node, controller), (controller, node)}
    cluster.advance(3_500)
    assert cluster.controller().node_id == controller
    topics = [{"name": "t", "num_partitions": 1, "replication_factor": 3}]
    answer = cluster.ask(node, ApiKey.CREATE_TOPICS, 7, topics=topics, timeout=1_000)
    assert answer.topics[0].error_code is ErrorCode.none


def listed_brokers(brokers, node):
    return [one.node_id for one in brokers.client(node).ask(ApiKey.METADATA, 9, topics=()).brokers]


def test_stopped_node_leaves_metadata_at_once_and_a_dead_one_with_its_session():
    brokers = Deployment(3)
    cluster = brokers.cluster
    brokers.create("t", assignment=[[2]])
    epoch = brokers.metadata("t", 0).partitions[0].leader_epoch
    cluster.stop(2)
    cluster.run_until(lambda: not cluster.stopping)
    brokers.advance(20)
    assert listed_brokers(brokers, 0) == listed_brokers(brokers, 1) == [0, 1]
    (partition,) = brokers.metadata("t", 0).partitions
    assert (partition.leader_id, partition.leader_epoch) == (-1, epoch)
    for software, listed in (("librdkafka", 3), ("sarama", 2)):
        client = brokers.client(0)
        client.ask(ApiKey.API_VERSIONS, 3, client_software_name=software, client_software_version="1")
        assert len(client.ask(ApiKey.METADATA, 9, topics=[{"name": "t"}]).brokers) == listed
    cluster.start_stopped()
    brokers.advance(1_000)
    assert listed_brokers(brokers, 0) == [0, 1, 2]
    cluster.cut_power(2)
    brokers.advance(ADVERTISE_MS + 100)
    assert listed_brokers(brokers, 0) == [0, 1]


@pytest.mark.parametrize("nodes", [1, 3])
def test_delete_topic_enable_is_described_and_honoured(nodes):
    brokers = Deployment(nodes, delete_topic_enable=False)
    brokers.create("t")
    client = brokers.client(0)
    resource = {"resource_type": 4, "resource_name": "0", "configuration_keys": ["delete.topic.enable"]}
    assert client.ask(ApiKey.DESCRIBE_CONFIGS, 4, resources=[resource]).results[0].configs[0].value == "false"
    for version, code in ((2, ErrorCode.invalid_request), (5, ErrorCode.topic_deletion_disabled)):
        assert client.ask(ApiKey.DELETE_TOPICS, version, topic_names=["t"]).responses[0].error_code is code
    assert brokers.metadata("t").error_code is ErrorCode.none


def test_topics_and_splits_are_refused_at_the_replica_limit_of_any_node():
    brokers = Deployment(3)
    brokers.create("t", assignment=[[0, 1, 2]] * 2)
    full = (brokers.controller + 1) % 3
    brokers.cluster.members[full].replica_manager.max_replicas = 1
    brokers.advance(500)
    assert brokers.create("refused") is ErrorCode.policy_violation
    assert f"node {full} has room for 1 replicas" in str(layout(brokers.cluster, "split", "t", at=(1,)))
    assert brokers.create("elsewhere", assignment=[[brokers.controller]]) is ErrorCode.none
