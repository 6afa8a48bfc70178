"""Retention on three real processes, including a killed node that returns after the log start has passed it."""

from __future__ import annotations

import time

from confluent_kafka import Producer
from confluent_kafka import TopicPartition as Place
from confluent_kafka.admin import AdminClient, NewTopic
from kafka import KafkaConsumer, TopicPartition

from broker.metadata.records import FIRST_GROUP
from tests.system.cluster.harness.brokers import Brokers
from tests.system.cluster.test_replication import offsets
from tests.system.crash.isolated import isolated

WAIT_LIMIT_S = 60.0
PARTITIONS = 3
PARTS = [TopicPartition("t", number) for number in range(PARTITIONS)]


class RetainingBrokers(Brokers):
    config = "retention_check_interval_ms = 300\n"


def wait_until(condition, what):
    deadline = time.monotonic() + WAIT_LIMIT_S
    while not (found := condition()):
        assert time.monotonic() < deadline, what
        time.sleep(0.1)
    return found


def write(brokers, acked, count):
    """Write 1,000-byte values, the same number to each partition."""

    def told(error, message):
        assert error is None, error
        acked[message.partition()][message.offset()] = message.value()

    producer = Producer(
        {
            "bootstrap.servers": brokers.bootstrap,
            "enable.idempotence": True,
            "socket.timeout.ms": 3000,
            "batch.size": 20_000,
        }
    )
    for number in range(count):
        for partition in range(PARTITIONS):
            value = b"%d.%d." % (partition, number)
            producer.produce("t", value.ljust(1000, b"x"), partition=partition, on_delivery=told)
        producer.poll(0)
    assert producer.flush(WAIT_LIMIT_S) == 0


def begins(brokers):
    consumer = KafkaConsumer(bootstrap_servers=brokers.bootstrap)
    try:
        return {one.partition: offset for one, offset in offsets(consumer.beginning_offsets, PARTS).items()}
    finally:
        consumer.close()


def check_all(brokers, acked):
    """Check that each partition has all acknowledged records from its log start on, and return the log starts."""
    consumer = KafkaConsumer(bootstrap_servers=brokers.bootstrap, enable_auto_commit=False)
    try:
        consumer.assign(PARTS)
        ends = offsets(consumer.end_offsets, PARTS)
        consumer.seek_to_beginning(*PARTS)
        first, last = {}, {}
        deadline = time.monotonic() + WAIT_LIMIT_S
        while any(consumer.position(one) < ends[one] for one in PARTS):
            assert time.monotonic() < deadline, "the ends were not reached"
            for one, records in consumer.poll(500).items():
                for record in records:
                    number = one.partition
                    assert record.value == acked[number][record.offset]
                    assert record.offset == last.get(number, record.offset - 1) + 1, "a gap"
                    first.setdefault(number, record.offset)
                    last[number] = record.offset
        assert {one.partition: ends[one] for one in PARTS} == {n: len(acked[n]) for n in acked}
        return first
    finally:
        consumer.close()


def segments(brokers, node):
    """Return (range, segment) for every segment of a topic on a node."""
    last_of_shards = FIRST_GROUP + len(brokers.nodes)
    return {
        (path.parent.name, path.name)
        for path in brokers.range_files(node)
        if int(path.parent.name) > last_of_shards
    }


def through_retention(folder):
    with RetainingBrokers(folder) as brokers:
        admin = AdminClient({"bootstrap.servers": brokers.bootstrap})
        settings = {"segment.bytes": "65536", "retention.bytes": "200000"}
        admin.create_topics([NewTopic("t", PARTITIONS, 3, config=settings)])["t"].result(WAIT_LIMIT_S)
        acked = {number: {} for number in range(PARTITIONS)}
        write(brokers, acked, 600)
        wait_until(lambda: min(begins(brokers).values()) > 100, "nothing is deleted")
        check_all(brokers, acked)

        away = (brokers.leader() + 1) % 3
        here = [node for node in brokers.nodes if node != away]
        had = segments(brokers, away)
        brokers.kill(away)
        write(brokers, acked, 900)
        # Either node may lead a range.
        wait_until(
            lambda: not any(had & segments(brokers, node) for node in here),
            "the node's segments have not been deleted",
        )
        brokers.launch(away)
        brokers.leader()
        # A range installs segments twice if retention passes it again, or if its leader changes.
        wait_until(
            lambda: brokers.log(away).count("installed a peer's segments") >= PARTITIONS,
            "no log was replaced",
        )
        wait_until(lambda: not had & segments(brokers, away), "the replaced segments are still there")
        # The node has caught up. With another node down, it is part of every majority.
        gone = here[0]
        brokers.kill(gone)
        write(brokers, acked, 50)
        first = check_all(brokers, acked)
        assert min(first.values()) > 600

        # DeleteRecords goes to the leaders. The node that is down applies it when it returns.
        wanted = {number: len(acked[number]) - 20 for number in range(PARTITIONS)}
        places = [Place("t", number, offset) for number, offset in wanted.items()]
        for one, future in admin.delete_records(places).items():
            assert future.result(WAIT_LIMIT_S).low_watermark == wanted[one.partition]
        brokers.launch(gone)
        brokers.leader()
        assert check_all(brokers, acked) == wanted
        for node in brokers.nodes:
            assert brokers.terminate(node) == 0
            brokers.launch(node)
            brokers.leader()
        write(brokers, acked, 5)
        assert check_all(brokers, acked) == wanted
        for node in brokers.nodes:
            for bad in ("Traceback", "CRITICAL", "takes no part"):
                assert bad not in brokers.log(node), brokers.log(node)[-3000:]


def test_a_node_behind_the_log_start_installs_a_snapshot_and_records_are_deleted(tmp_path):
    isolated(through_retention, tmp_path)
