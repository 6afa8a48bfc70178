"""librdkafka sends FindCoordinator to a node that currently knows no controller."""

from __future__ import annotations

import time
from contextlib import closing
from threading import Thread

from confluent_kafka import Consumer, Producer, TopicPartition
from confluent_kafka.admin import AdminClient, NewTopic

from tests.system.cluster.harness.faults import Fault, Trouble
from tests.system.cluster.harness.machines import BrokerCluster

TIMEOUT_S = 30.0
QUIET_S = 1.1
"""librdkafka picks the most recently used node, with a resolution of whole seconds."""


def commit_to(producer, partitions):
    producer.begin_transaction()
    for partition in partitions:
        producer.produce("t", b"", partition=partition)
    producer.commit_transaction(TIMEOUT_S)


def test_offsets_are_sent_when_the_queried_node_knows_no_controller(tmp_path):
    """librdkafka 2.16 tries three times, then waits for a connection state change, ignoring all of its timeouts."""
    with BrokerCluster(tmp_path) as cluster:
        common = {"bootstrap.servers": cluster.bootstrap, "log_level": 0}
        admin = AdminClient(common)
        admin.create_topics([NewTopic("t", 6, 3)])["t"].result(TIMEOUT_S)
        producer = Producer(common | {"transactional.id": "x"})
        producer.init_transactions(TIMEOUT_S)
        commit_to(producer, range(6))
        known = producer.list_topics("t", TIMEOUT_S)
        followers = set(cluster.nodes) - {known.controller_id}
        place = next(one for one in known.topics["t"].partitions.values() if one.leader in followers)
        time.sleep(QUIET_S)
        commit_to(producer, [place.id])
        cluster.begin(Trouble((Fault("isolate", place.leader),), 0, False))
        deadline = time.monotonic() + TIMEOUT_S
        while cluster.answers(place.leader):
            assert time.monotonic() < deadline, "it still greets clients"
            time.sleep(0.05)

        with closing(Consumer(common | {"group.id": "g"})) as consumer:
            producer.begin_transaction()
            offsets = [TopicPartition("t", 0, 7)], consumer.consumer_group_metadata(), TIMEOUT_S
            sending = Thread(target=producer.send_offsets_to_transaction, args=offsets, daemon=True)
            sending.start()
            sending.join(2 * TIMEOUT_S)
            assert not sending.is_alive(), "the call has outlived its timeout"
            producer.commit_transaction(TIMEOUT_S)
            assert consumer.committed([TopicPartition("t", 0)], TIMEOUT_S)[0].offset == 7
