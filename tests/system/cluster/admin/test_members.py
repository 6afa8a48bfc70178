"""Adding and removing nodes with the operator's commands while real brokers serve clients."""

from __future__ import annotations

import threading

import pytest
from confluent_kafka import Consumer, Producer, TopicPartition

from broker.metadata.cluster_view import METADATA
from broker.metadata.data_directory import REMOVED
from tests.system.cluster.admin.test_operating import command, make_topic, status, until
from tests.system.cluster.harness.brokers import TIMEOUT_S, Brokers
from tests.system.cluster.harness.watermarks import watermarks
from tests.system.crash.clients import RDKAFKA


class Load(threading.Thread):
    """One idempotent producer that is never restarted. No delivery may fail, whatever happens to the nodes."""

    def __init__(self, bootstrap):
        super().__init__(daemon=True)
        self.producer = Producer(
            RDKAFKA | {"bootstrap.servers": bootstrap, "enable.idempotence": True, "linger.ms": 0}
        )
        self.delivered = []
        self.errors = []
        self.stopping = False

    def run(self):
        count = 0
        while not self.stopping:
            self.producer.produce("work", str(count), partition=0, on_delivery=self._told)
            self.producer.poll(0.005)
            count += 1
        self.producer.flush(TIMEOUT_S)

    def _told(self, error, message):
        if error is None:
            self.delivered.append(message.value().decode())
        else:
            self.errors.append(error)

    def wait_for_progress(self, brokers, count=10):
        before = len(self.delivered)
        until(
            lambda: len(self.delivered) > before + count, f"the producer makes no progress\n{brokers.logs()}"
        )

    def stop(self):
        self.stopping = True
        self.join(2 * TIMEOUT_S)
        assert not self.is_alive()
        assert not self.errors, self.errors[:5]


def read_all(bootstrap, topic):
    consumer = Consumer(RDKAFKA | {"bootstrap.servers": bootstrap, "group.id": "judge"})
    try:
        partition = TopicPartition(topic, 0, 0)
        _, end = watermarks(consumer, TopicPartition(topic, 0))
        consumer.assign([partition])
        values = []
        until(
            lambda: (
                values.extend(m.value().decode() for m in consumer.consume(1000, 0.5) if not m.error())
                or len(values) >= end
            ),
            "some records were not consumed",
        )
        return values
    finally:
        consumer.close()


def members(brokers, node):
    found = until(lambda: (seen := status(brokers, node)) and seen.ranges and seen, "no status")
    metadata = next(one for one in found.ranges if one.name == METADATA)
    return set(metadata.replicas), set(metadata.learners)


def come_in(brokers, told):
    """Add a node with `told` as its peers, and return its id."""
    node = brokers.newcomer(told)
    brokers.launch(node)
    added = command(brokers, told[0], "add", str(node), "--peer", brokers.places[node], "--timeout", "60")
    assert added.exit_code == 0, f"{added.output}\n{brokers.logs()}"
    assert f"node {node} has joined" in added.output
    return node


@pytest.mark.soak
def test_two_nodes_are_added_and_two_removed_under_load(tmp_path):
    with Brokers(tmp_path) as brokers:
        brokers.leader()
        make_topic(brokers, "work")
        load = Load(brokers.bootstrap)
        load.start()
        load.wait_for_progress(brokers)
        # The fourth node's --peers lists only one existing node, and the fifth's lists all.
        assert come_in(brokers, [0]) == 3
        assert come_in(brokers, [0, 1, 2, 3]) == 4
        assert members(brokers, 4) == ({0, 1, 2, 3, 4}, set())
        load.wait_for_progress(brokers)

        leader = brokers.leader()
        gone = [leader, next(node for node in (0, 1, 2) if node != leader)]
        stays = next(node for node in (0, 1, 2) if node not in gone)
        for node in gone:
            removed = command(brokers, stays, "remove", str(node), "--yes", "--timeout", "60")
            assert removed.exit_code == 0, f"{removed.output}\n{brokers.logs()}"
            assert f"node {node} is removed" in removed.output
            assert brokers.ended(node) == 0
            assert "was removed from its cluster" in brokers.log(node)
            assert (tmp_path / str(node) / REMOVED).exists()
            load.wait_for_progress(brokers)
        assert members(brokers, stays) == ({stays, 3, 4}, set())

        # The membership in the log takes precedence over the --peers option.
        for node in (stays, 3, 4):
            assert brokers.terminate(node) == 0
            load.wait_for_progress(brokers, 3)
            brokers.launch(node)
            until(
                lambda: (seen := status(brokers, stays)) and not any(one.away for one in seen.nodes),
                f"node {node} does not come back\n{brokers.logs()}",
            )
        assert members(brokers, 3) == ({stays, 3, 4}, set())
        brokers.launch(gone[0])
        assert brokers.ended(gone[0]) == 0
        brokers.kill(stays)
        load.wait_for_progress(brokers)
        load.stop()
        values = read_all(brokers.bootstrap, "work")
        assert [value for value in values if value in set(load.delivered)] == load.delivered
        assert len(values) == len(set(values))
