"""Adding and removing nodes that hold range replicas, with the operator's commands and under load."""

from __future__ import annotations

import threading

import pytest
from confluent_kafka import KafkaError, KafkaException, Producer
from confluent_kafka.admin import AdminClient, NewTopic

from broker.metadata.data_directory import REMOVED
from tests.system.cluster.admin.test_operating import address, command, status, until
from tests.system.cluster.harness.brokers import Brokers, is_of_a_topic
from tests.system.cluster.test_replication import PARTITIONS, WAIT_LIMIT_S, read_by_kafka_python
from tests.system.crash.clients import RDKAFKA
from tests.system.crash.isolated import isolated
from wire.apis import ApiKey
from wire.client import Connection


class Load(threading.Thread):
    """One idempotent producer that is never restarted. No delivery may fail."""

    def __init__(self, bootstrap):
        super().__init__(daemon=True)
        self.producer = Producer(
            RDKAFKA | {"bootstrap.servers": bootstrap, "enable.idempotence": True, "linger.ms": 0}
        )
        self.acked = {}
        self.errors = []
        self.stopping = False

    def run(self):
        count = 0
        while not self.stopping:
            value = str(count)
            self.producer.produce("t", value, partition=count % PARTITIONS, on_delivery=self._told)
            self.producer.poll(0.01)
            count += 1
        self.producer.flush(WAIT_LIMIT_S)

    def _told(self, error, message):
        if error is None:
            self.acked[message.value().decode()] = (message.partition(), message.offset())
        else:
            self.errors.append(error)

    def wait_for_progress(self, brokers, count=10):
        before = len(self.acked)
        until(lambda: len(self.acked) > before + count, f"the producer makes no progress\n{brokers.logs()}")

    def stop(self):
        self.stopping = True
        self.join(2 * WAIT_LIMIT_S)
        assert not self.is_alive()
        assert not self.errors, self.errors[:5]


def held(brokers, asked, node):
    """Count the topics' ranges on a node. Returns None while replicas are moving."""
    seen = status(brokers, asked)
    ranges = [one for one in seen.ranges if is_of_a_topic(one)] if seen is not None else []
    if not ranges or any(one.learners or len(one.replicas) != 3 for one in ranges):
        return None
    return sum(node in one.replicas for one in ranges)


def is_created(admin, factor=3):
    """A controller change closes the request's connection, so the caller must retry."""
    try:
        admin.create_topics([NewTopic("t", PARTITIONS, factor)])["t"].result(WAIT_LIMIT_S)
    except KafkaException as refused:
        return refused.args[0].code() == KafkaError.TOPIC_ALREADY_EXISTS
    return True


def through_changes(folder):
    with Brokers(folder) as brokers:
        admin = AdminClient({"bootstrap.servers": brokers.bootstrap})
        until(lambda: is_created(admin), f"no topic\n{brokers.logs()}")
        load = Load(brokers.bootstrap)
        load.start()
        load.wait_for_progress(brokers, 200)
        # A new node joins and receives replicas.
        node = brokers.newcomer([0])
        brokers.launch(node)
        added = command(brokers, 0, "add", str(node), "--peer", brokers.places[node], "--timeout", "60")
        assert added.exit_code == 0, f"{added.output}\n{brokers.logs()}"
        assert f"node {node} has joined" in added.output
        until(lambda: held(brokers, 0, node) == 2, f"the new node gets no replicas\n{brokers.logs()}")
        load.wait_for_progress(brokers)
        # After a kill it keeps its replicas and finds all nodes, although its --peers lists only one.
        brokers.kill(node)
        load.wait_for_progress(brokers)
        brokers.launch(node)
        until(
            lambda: (seen := status(brokers, 0)) and not any(one.away for one in seen.nodes),
            f"the node does not rejoin\n{brokers.logs()}",
        )
        # Remove that original node. Its replicas are moved away first.
        removed = command(brokers, 1, "remove", "0", "--yes", "--timeout", "120")
        assert removed.exit_code == 0, f"{removed.output}\n{brokers.logs()}"
        assert "moving replicas off node 0" in removed.output
        assert "node 0 is removed" in removed.output
        assert brokers.ended(0) == 0
        assert "was removed from its cluster" in brokers.log(0)
        assert (folder / "0" / REMOVED).exists()
        brokers.launch(0)
        assert brokers.ended(0) == 0, "a supervisor must not keep restarting it after a reboot"
        assert not list((folder / "0" / "ranges").iterdir())
        # A node learns about ranges led by other nodes with a short delay.
        until(
            lambda: [held(brokers, 1, one) for one in (1, 2, node)] == [3, 3, 3],
            f"the other nodes have not caught up\n{brokers.logs()}",
        )
        load.wait_for_progress(brokers)
        # A removed node's id cannot be reused.
        again = command(brokers, 1, "add", "0", "--peer", brokers.places[0], "--no-wait")
        assert again.exit_code != 0
        assert "its id cannot be reused" in again.output
        load.stop()
        brokers.ports.pop(0)
        assert read_by_kafka_python(brokers) == load.acked
        assert address(brokers, 1) in brokers.bootstrap


def test_replicas_move_when_a_node_is_added_and_one_is_removed_under_load(tmp_path):
    isolated(through_changes, tmp_path)


def through_reassignment_drain_and_death(folder):
    with Brokers(folder, size=4) as brokers:
        admin = AdminClient({"bootstrap.servers": brokers.bootstrap})
        until(lambda: is_created(admin), f"no topic\n{brokers.logs()}")
        load = Load(brokers.bootstrap)
        load.start()
        load.wait_for_progress(brokers, 100)

        def is_accepted(key, **fields):
            try:
                with Connection("127.0.0.1", brokers.ports[1]) as connection:
                    (result,) = connection.call(key, 0, **fields).responses
            except ConnectionError:
                return False  # The controller has changed.
            return not any(one.error_code for one in getattr(result, "partitions", [result]))

        def wait_until_empty(node):
            until(lambda: held(brokers, 1, node) == 0, f"node {node} keeps replicas\n{brokers.logs()}")
            load.wait_for_progress(brokers)

        partitions = [{"partition_index": index, "replicas": [1, 2, 3]} for index in range(PARTITIONS)]
        topics = [{"name": "t", "partitions": partitions}]
        until(lambda: is_accepted(ApiKey.ALTER_PARTITION_REASSIGNMENTS, topics=topics), "no reassignment")
        wait_until_empty(0)

        until(lambda: command(brokers, 1, "drain", "3").exit_code == 0, "no drain")
        wait_until_empty(3)

        setting = {"name": "dead.node.timeout.ms", "config_operation": 0, "value": "1000"}
        resources = [{"resource_type": 4, "resource_name": "", "configs": [setting]}]
        until(lambda: is_accepted(ApiKey.INCREMENTAL_ALTER_CONFIGS, resources=resources), "no setting")
        # A former replica can return only after all members have learned that it left.
        until(lambda: "changing" not in command(brokers, 1, "status").output, "the drain does not end")
        brokers.kill(2)
        reason = "should go (node 2 is dead), but no other node can take it"
        until(lambda: reason in command(brokers, 1, "status").output, "the status gives no reason")
        until(lambda: command(brokers, 1, "drain", "3", "--undo").exit_code == 0, "the drain is not undone")
        wait_until_empty(2)
        load.stop()
        brokers.ports.pop(2)
        assert read_by_kafka_python(brokers) == load.acked


@pytest.mark.soak  # By default, a simulated cluster covers this.
def test_replicas_are_reassigned_drained_and_replace_a_dead_node_under_load(tmp_path):
    isolated(through_reassignment_drain_and_death, tmp_path)
