"""Stock clients on a three-process cluster, across leader kills and clean stops."""

from __future__ import annotations

import time

import pytest
from confluent_kafka import Consumer, KafkaException, Producer, TopicPartition
from confluent_kafka.admin import AdminClient

from tests.system.cluster.harness.brokers import Brokers
from tests.system.cluster.harness.watermarks import watermarks
from tests.system.crash.isolated import isolated

WAIT_LIMIT_S = 60.0


def producer(brokers, name):
    made = Producer(
        {
            "bootstrap.servers": brokers.bootstrap,
            "transactional.id": name,
            "socket.timeout.ms": 3000,
            "transaction.timeout.ms": 60_000,
        }
    )
    made.init_transactions(WAIT_LIMIT_S)
    return made


def commit(made, value):
    """Commit one record to each of two topics, retrying until it succeeds. Returns the number of aborted attempts."""
    aborted = 0
    ends = time.monotonic() + WAIT_LIMIT_S
    while True:
        try:
            made.begin_transaction()
            for topic in ("a", "b"):
                made.produce(topic, f"{value} {aborted}")
            made.commit_transaction(WAIT_LIMIT_S)
        except KafkaException as error:
            if not error.args[0].txn_requires_abort() or time.monotonic() > ends:
                raise
            made.abort_transaction(WAIT_LIMIT_S)
            aborted += 1
        else:
            return f"{value} {aborted}"


def read(brokers, topic, count):
    consumer = Consumer(
        {"bootstrap.servers": brokers.bootstrap, "group.id": "reader", "isolation.level": "read_committed"}
    )
    try:
        consumer.assign([TopicPartition(topic, 0, 0)])
        values = []
        ends = time.monotonic() + WAIT_LIMIT_S
        while len(values) < count and time.monotonic() < ends:
            values += [m.value().decode() for m in consumer.consume(count, 0.5) if m.error() is None]
        low, high = watermarks(consumer, TopicPartition(topic, 0))
        assert low == 0
        assert high >= len(values)
        return values
    finally:
        consumer.close()


def through_the_death_of_leaders(folder):
    with Brokers(folder) as brokers:
        made = producer(brokers, "p")
        committed = [commit(made, f"first {n}") for n in range(10)]
        epoch = -1
        for round_ in range(2):
            leader = brokers.leader(after=epoch)
            epoch = brokers.epoch(leader)
            made.begin_transaction()
            for topic in ("a", "b"):
                made.produce(topic, f"open at kill {round_}")
            made.flush(WAIT_LIMIT_S)
            brokers.kill(leader)
            # The transaction survives the failover, so its producer decides how it ends.
            if round_ == 0:
                made.abort_transaction(WAIT_LIMIT_S)
            else:
                made.commit_transaction(WAIT_LIMIT_S)
                committed.append(f"open at kill {round_}")
            committed += [commit(made, f"round {round_} {n}") for n in range(10)]
            brokers.leader(after=epoch)
            brokers.launch(leader)
        for topic in ("a", "b"):
            assert read(brokers, topic, len(committed)) == committed
        metadata = AdminClient({"bootstrap.servers": brokers.bootstrap}).list_topics(timeout=WAIT_LIMIT_S)
        partition = metadata.topics["a"].partitions[0]
        assert sorted(partition.replicas) == [0, 1, 2]


@pytest.mark.soak  # By default, test_cluster_faults.py covers these faults.
def test_nothing_acknowledged_is_lost_and_nothing_aborted_seen_when_leaders_are_killed(tmp_path):
    isolated(through_the_death_of_leaders, tmp_path)


def through_a_clean_stop(folder):
    with Brokers(folder) as brokers:
        made = producer(brokers, "p")
        leader = brokers.leader()
        epoch = brokers.epoch(leader)
        made.begin_transaction()
        made.produce("a", "before")
        made.flush(WAIT_LIMIT_S)
        assert brokers.terminate(leader) == 0
        brokers.leader(after=epoch)
        made.produce("a", "after")
        made.commit_transaction(WAIT_LIMIT_S)
        assert read(brokers, "a", 2) == ["before", "after"]


def test_an_open_transaction_continues_after_its_leader_stops_cleanly(tmp_path):
    isolated(through_a_clean_stop, tmp_path)


def test_a_node_with_another_secret_cannot_join(tmp_path):
    brokers = Brokers(tmp_path)
    try:
        for node in (0, 2):
            brokers.launch(node)
        brokers.launch(1, secret="another secret than the others have")
        time.sleep(3)
        assert {brokers.epoch(node) for node in brokers.nodes} == {-1}, (
            "the first ones begin when all have met"
        )
        brokers.kill(1)
        brokers.launch(1)
        epoch = brokers.epoch(brokers.leader())
        brokers.kill(1)
        brokers.launch(1, secret="another secret than the others have")
        if max(brokers.epoch(0), brokers.epoch(2)) < epoch:
            wait_for_epoch(brokers, (0, 2), epoch)
        stands_alone = brokers.epoch(1)
        made = producer(brokers, "p")
        assert commit(made, "without it") == "without it 0"
        assert brokers.epoch(1) == stands_alone
    finally:
        for node in list(brokers.processes):
            brokers.kill(node)


def wait_for_epoch(brokers, nodes, after):
    ends = time.monotonic() + WAIT_LIMIT_S
    while max(map(brokers.epoch, nodes)) <= after:
        assert time.monotonic() < ends, brokers.logs()
        time.sleep(0.05)
    return max(map(brokers.epoch, nodes))
