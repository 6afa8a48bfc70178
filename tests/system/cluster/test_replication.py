"""Range replication on three real processes, with stock clients and SIGKILL."""

from __future__ import annotations

import time

import pytest
from confluent_kafka import Consumer, Producer
from confluent_kafka.admin import AdminClient, NewTopic
from kafka import KafkaConsumer, KafkaProducer, TopicPartition

from tests.system.cluster.harness.brokers import Brokers
from tests.system.crash.isolated import isolated

WAIT_LIMIT_S = 60.0
PARTITIONS = 6


def leaders(admin):
    topic = admin.list_topics("t", timeout=WAIT_LIMIT_S).topics["t"]
    return {number: partition.leader for number, partition in topic.partitions.items()}


def wait_for_leaders(admin, condition):
    """The node that answers may learn about a new leader later than the producer does."""
    deadline = time.monotonic() + WAIT_LIMIT_S
    while not condition(found := set(leaders(admin).values())):
        assert time.monotonic() < deadline, found
        time.sleep(0.1)


def write(producer, acked, values):
    def told(error, message):
        assert error is None, error
        acked[message.value().decode()] = (message.partition(), message.offset())

    for value in values:
        producer.produce("t", str(value), partition=value % PARTITIONS, on_delivery=told)
    assert producer.flush(WAIT_LIMIT_S) == 0


def offsets(ask, partitions):
    """Call kafka-python's `end_offsets` or `beginning_offsets`, passed as `ask`.

    Both raise KeyError for a partition that currently has no leader.
    """
    deadline = time.monotonic() + WAIT_LIMIT_S
    while True:
        try:
            return ask(partitions)
        except KeyError:
            assert time.monotonic() < deadline, "no leader"
            time.sleep(0.1)


def read_by_kafka_python(brokers):
    """Read every partition to its end and return {value: (partition, offset)}."""
    consumer = KafkaConsumer(bootstrap_servers=brokers.bootstrap, enable_auto_commit=False)
    try:
        partitions = [TopicPartition("t", number) for number in range(PARTITIONS)]
        consumer.assign(partitions)
        deadline = time.monotonic() + WAIT_LIMIT_S
        ends = offsets(consumer.end_offsets, partitions)
        consumer.seek_to_beginning(*partitions)
        found = {}
        while any(consumer.position(one) < ends[one] for one in partitions):
            assert time.monotonic() < deadline, "the ends were not reached"
            for one, records in consumer.poll(500).items():
                for record in records:
                    assert record.value.decode() not in found, "a record is duplicated"
                    found[record.value.decode()] = (one.partition, record.offset)
        return found
    finally:
        consumer.close()


def read_as_group(brokers, group, count):
    consumer = Consumer(
        {"bootstrap.servers": brokers.bootstrap, "group.id": group, "auto.offset.reset": "earliest"}
    )
    try:
        consumer.subscribe(["t"])
        values = []
        deadline = time.monotonic() + WAIT_LIMIT_S
        while len(values) < count and time.monotonic() < deadline:
            values += [m.value().decode() for m in consumer.consume(count, 0.5) if m.error() is None]
        consumer.commit(asynchronous=False)
        return values
    finally:
        consumer.close()


def through_kills(folder):
    with Brokers(folder) as brokers:
        admin = AdminClient({"bootstrap.servers": brokers.bootstrap})
        admin.create_topics([NewTopic("t", PARTITIONS, 3)])["t"].result(WAIT_LIMIT_S)
        wait_for_leaders(admin, lambda found: found == {0, 1, 2})
        producer = Producer(
            {"bootstrap.servers": brokers.bootstrap, "enable.idempotence": True, "socket.timeout.ms": 3000}
        )
        acked = {}
        write(producer, acked, range(300))
        assert sorted(read_as_group(brokers, "g", 300)) == sorted(acked)
        # Kill the controller and then another node, each during writes.
        for round_, victim in enumerate((brokers.leader(), (brokers.leader() + 1) % 3)):
            first = 300 * (round_ + 1)
            write(producer, acked, range(first, first + 100))
            brokers.kill(victim)
            write(producer, acked, range(first + 100, first + 300))
            wait_for_leaders(admin, lambda found, victim=victim: victim not in found)
            brokers.launch(victim)
            brokers.leader()
        assert len(acked) == 900
        assert read_by_kafka_python(brokers) == acked
        # The consumer group resumes from its committed offsets.
        assert sorted(read_as_group(brokers, "g", 600), key=int) == [str(n) for n in range(300, 900)]
        other = KafkaProducer(bootstrap_servers=brokers.bootstrap, acks="all")
        placed = [
            other.send("t", b"more", partition=number).get(WAIT_LIMIT_S) for number in range(PARTITIONS)
        ]
        other.close()
        assert [one.offset for one in placed] == [150] * PARTITIONS
        node = brokers.leader()
        assert brokers.terminate(node) == 0
        brokers.launch(node)
        brokers.leader()
        assert len(read_by_kafka_python_counted(brokers)) == 906


def read_by_kafka_python_counted(brokers):
    consumer = KafkaConsumer(bootstrap_servers=brokers.bootstrap, enable_auto_commit=False)
    try:
        partitions = [TopicPartition("t", number) for number in range(PARTITIONS)]
        ends = offsets(consumer.end_offsets, partitions)
        return [(one, offset) for one in partitions for offset in range(ends[one])]
    finally:
        consumer.close()


@pytest.mark.soak
def test_nothing_acknowledged_is_lost_when_nodes_are_killed(tmp_path):
    isolated(through_kills, tmp_path)
