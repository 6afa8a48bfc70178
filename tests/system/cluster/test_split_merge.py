"""Repeated splits and merges on three real processes do not affect stock clients.

SEALOG_SPLIT_MERGE_ROUNDS sets the number of rounds (default 6).
"""

from __future__ import annotations

import threading
import time

import pytest
from confluent_kafka import Consumer, KafkaError, KafkaException, Producer
from confluent_kafka.admin import AdminClient, NewTopic

from bench.systems.admin_clients import LayoutClient
from tests.support.campaigns import campaign_size
from tests.system.cluster.harness.brokers import Brokers
from tests.system.cluster.test_replication import WAIT_LIMIT_S, read_by_kafka_python
from tests.system.crash.isolated import isolated

PARTITIONS = 6
ROUNDS = campaign_size("SEALOG_SPLIT_MERGE_ROUNDS", 3, soak=6)


class Load(threading.Thread):
    """A thread that writes until it is stopped, and records any failure."""

    def __init__(self, brokers):
        super().__init__(daemon=True)
        self.brokers = brokers
        self.is_over = threading.Event()
        self.acked = {}
        self.errors = []
        self.start()

    def run(self):
        try:
            self.work()
        except Exception as error:  # noqa: BLE001 - whatever it is, the test tells it
            self.errors.append(error)

    def end(self):
        self.is_over.set()
        self.join(2 * WAIT_LIMIT_S)
        assert not self.is_alive()

    def wait_for_progress(self):
        """Wait until another write is acknowledged."""
        before, deadline = len(self.acked), time.monotonic() + WAIT_LIMIT_S
        while len(self.acked) == before:
            assert not self.errors, self.errors[:3]
            assert time.monotonic() < deadline, f"nothing is acknowledged:\n{self.brokers.logs()}"
            time.sleep(0.02)

    def told(self, error, message):
        if error is not None:
            self.errors.append(error)
        else:
            self.acked[message.value().decode()] = (message.partition(), message.offset())


class Plain(Load):
    """An idempotent producer."""

    def work(self):
        producer = Producer({"bootstrap.servers": self.brokers.bootstrap, "enable.idempotence": True})
        number = 0
        while not self.is_over.is_set():
            for _ in range(20):
                producer.produce("t", f"p{number}", partition=number % PARTITIONS, on_delivery=self.told)
                number += 1
            producer.poll(0)
            self.is_over.wait(0.02)
        assert producer.flush(WAIT_LIMIT_S) == 0


class Transactional(Load):
    """Transactions over all partitions, some of which are aborted."""

    def work(self):
        producer = Producer(
            {
                "bootstrap.servers": self.brokers.bootstrap,
                "transactional.id": "x",
                "message.timeout.ms": 10_000,
            }
        )
        producer.init_transactions(WAIT_LIMIT_S)
        number = self.retries = 0
        self.aborted = set()
        while not self.is_over.is_set():
            producer.begin_transaction()
            values = [f"x{number}-{partition}" for partition in range(PARTITIONS)]
            try:
                for partition, value in enumerate(values):
                    producer.produce("t", value, partition=partition)
                    producer.poll(0)
                    time.sleep(0.01)
                if number % 5:
                    producer.commit_transaction(WAIT_LIMIT_S)
                    self.acked |= dict.fromkeys(values)
                else:
                    # librdkafka 2.16 does not retry messages once an abort has begun. After a leader change they
                    # would stay queued until they time out, so flush first.
                    producer.flush(WAIT_LIMIT_S)
                    producer.abort_transaction(WAIT_LIMIT_S)
                    self.aborted |= set(values)
            except KafkaException as error:
                # The second case occurs if the transaction has already failed when the next message is produced.
                if not (error.args[0].txn_requires_abort() or error.args[0].code() == KafkaError._STATE):
                    raise
                producer.abort_transaction(WAIT_LIMIT_S)
                self.aborted |= set(values)
                self.retries += 1
            number += 1


class Reader(Load):
    """A read_committed consumer that runs until it has received all expected records."""

    def work(self):
        consumer = Consumer(
            {
                "bootstrap.servers": self.brokers.bootstrap,
                "group.id": "readers",
                "auto.offset.reset": "earliest",
                "isolation.level": "read_committed",
            }
        )
        self.values, self.wanted = [], set()
        positions = dict.fromkeys(range(PARTITIONS), -1)
        try:
            consumer.subscribe(["t"])
            deadline = None
            while deadline is None or (not self.wanted <= set(self.values) and time.monotonic() < deadline):
                if self.is_over.is_set() and deadline is None:
                    deadline = time.monotonic() + WAIT_LIMIT_S
                for message in consumer.consume(1000, 0.2):
                    if message.error() is not None:
                        self.errors.append(message.error())
                        continue
                    assert message.offset() > positions[message.partition()], "it goes back"
                    positions[message.partition()] = message.offset()
                    self.values.append(message.value().decode())
        finally:
            consumer.close()


def asked(brokers, call):
    """Return the response of any node, retrying when a controller change closes the connection."""
    deadline = time.monotonic() + WAIT_LIMIT_S
    while True:
        for address in brokers.bootstrap.split(","):
            try:
                with LayoutClient(address) as client:
                    return call(client)
            except OSError:
                assert time.monotonic() < deadline, "no controller"
        time.sleep(0.1)


def change_again_and_again(brokers, loads, between=lambda round_: None):
    for load in loads:
        load.wait_for_progress()
    for round_ in range(ROUNDS):
        if round_ % 2:
            answer = asked(brokers, lambda client: client.split("t", (1, 2, 4)))
            assert answer.ranges[:2] == ((0, 0), (1, 1)), answer
        else:
            answer = asked(brokers, lambda client: client.merge("t", 0, PARTITIONS - 1))
            assert answer.ranges == ((0, PARTITIONS - 1),), answer
        between(round_)
        time.sleep(0.3)
        for load in loads:
            load.wait_for_progress()


def judged(brokers, plain, transactional, reader):
    for load in (plain, transactional):
        load.end()
        assert not load.errors, load.errors[:3]
    reader.wanted = plain.acked.keys() | transactional.acked.keys()
    reader.end()
    assert len(plain.acked) > 100
    assert len(transactional.acked) > PARTITIONS
    values = reader.values
    assert len(values) == len(set(values)), "a record is duplicated"
    assert not transactional.aborted & set(values)
    assert reader.wanted <= set(values)
    found = read_by_kafka_python(brokers)
    assert {value: found[value] for value in plain.acked} == plain.acked


def while_it_is_used(folder):
    with Brokers(folder) as brokers:
        admin = AdminClient({"bootstrap.servers": brokers.bootstrap})
        admin.create_topics([NewTopic("t", PARTITIONS, 3)])["t"].result(WAIT_LIMIT_S)
        plain, transactional, reader = Plain(brokers), Transactional(brokers), Reader(brokers)
        change_again_and_again(brokers, (plain, transactional))
        judged(brokers, plain, transactional, reader)
        assert not reader.errors, reader.errors[:3]
        # Allow one retry, in case a stalled machine caused a controller election.
        assert transactional.retries <= 1


@pytest.mark.soak
def test_splits_and_merges_do_not_affect_clients(tmp_path):
    isolated(while_it_is_used, tmp_path)


def while_nodes_are_killed(folder):
    with Brokers(folder) as brokers:
        admin = AdminClient({"bootstrap.servers": brokers.bootstrap})
        admin.create_topics([NewTopic("t", PARTITIONS, 3)])["t"].result(WAIT_LIMIT_S)
        plain, transactional, reader = Plain(brokers), Transactional(brokers), Reader(brokers)

        def kill(round_):
            victim = (brokers.leader() + round_) % 3
            brokers.kill(victim)
            brokers.launch(victim)
            brokers.leader()

        change_again_and_again(brokers, (plain, transactional), kill)
        judged(brokers, plain, transactional, reader)


def test_nothing_is_lost_when_nodes_are_killed_during_splits_and_merges(tmp_path):
    isolated(while_nodes_are_killed, tmp_path)
