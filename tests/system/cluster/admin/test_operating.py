"""Operating a cluster of real brokers under client load: status, drain and rolling restart."""

from __future__ import annotations

import itertools
import re
import threading
import time

import pytest
from click.testing import CliRunner
from confluent_kafka import Producer
from confluent_kafka.admin import AdminClient, NewTopic

from bench.systems.admin_clients import ClusterClient
from broker.cli.main import main
from tests.support.raw.kafka import RawKafka
from tests.support.shared_cluster import SharedCluster
from tests.system.cluster.harness import evidence
from tests.system.cluster.harness.brokers import TIMEOUT_S
from tests.system.crash.clients import RDKAFKA
from wire.errors import ErrorCode, KafkaError


@pytest.fixture
def brokers(tmp_path):
    with SharedCluster(tmp_path) as made:
        yield made


def address(brokers, node):
    return f"127.0.0.1:{brokers.ports[node]}"


def command(brokers, node, *words):
    return CliRunner().invoke(main, ["cluster", *words, "--bootstrap-server", address(brokers, node)])


def until(condition, what):
    deadline = time.monotonic() + TIMEOUT_S
    while not (found := condition()):
        assert time.monotonic() < deadline, what
        time.sleep(0.05)
    return found


def status(brokers, node):
    """Return the cluster status from a node, or None if it is unavailable."""
    try:
        with ClusterClient(address(brokers, node), timeout_s=10) as client:
            return client.status()
    except (OSError, KafkaError):
        return None


def is_fully_replicated(brokers, asked, nodes):
    """Return whether `nodes` are the in-sync voters of every Raft group, and no change is unfinished."""
    seen = status(brokers, asked)
    return (
        seen is not None
        and all(
            set(one.replicas) == nodes and not one.learners and not one.out_of_sync for one in seen.ranges
        )
        and "changing" not in command(brokers, asked, "status").output
    )


def make_topic(brokers, name):
    admin = AdminClient({"bootstrap.servers": brokers.bootstrap})
    admin.create_topics([NewTopic(name, 1, 3)])[name].result(TIMEOUT_S)


def led(brokers, node, name):
    """Return the leader of a single-range topic, according to `node`."""
    seen = status(brokers, node)
    return next((one.leader for one in seen.ranges if one.name.startswith(f"{name} ")), -1) if seen else -1


class Work(threading.Thread):
    """One idempotent producer that is never restarted. `errors` collects its delivery errors."""

    def __init__(self, bootstrap):
        super().__init__(daemon=True)
        self.producer = Producer(
            RDKAFKA | {"bootstrap.servers": bootstrap, "enable.idempotence": True, "linger.ms": 0}
        )
        self.delivered = 0
        self.errors = []
        self.stopping = False

    def run(self):
        for number in itertools.count():
            if self.stopping:
                break
            self.producer.produce("work", str(number), partition=0, on_delivery=self._told)
            self.producer.poll(0.01)
        self.producer.flush(TIMEOUT_S)

    def _told(self, error, message):
        if error is None:
            self.delivered += 1
        else:
            self.errors.append(error)

    def stop(self):
        self.stopping = True
        self.join(2 * TIMEOUT_S)
        assert not self.is_alive()


@pytest.fixture
def work(brokers):
    make_topic(brokers, "work")
    made = Work(brokers.bootstrap)
    made.start()
    until(lambda: made.delivered, "nothing is delivered")
    yield made
    made.stop()
    assert not made.errors, made.errors[:5]


def test_any_node_reports_status_and_a_node_is_drained_under_load(brokers, work):
    leader = (
        until(lambda: (found := led(brokers, 0, "work")) >= 0 and found + 1, "the range has no leader") - 1
    )
    other = next(node for node in brokers.nodes if node not in (leader, brokers.leader()))
    picture = command(brokers, other, "status").output
    assert re.search(
        r"^cluster \w+ is \w+: 3 nodes, 5 ranges, the controller is node \d$", picture, re.MULTILINE
    )
    # Under load a follower may lag by an entry, which is drawn with a different symbol.
    assert picture.count("○") + picture.count("◐") == 12, "two nodes follow in each, and the legend"
    for words, said in (
        (("add", "7", "--peer", "nowhere"), "invalid peer address"),
        (("add", str(other), "--peer", "127.0.0.1:1"), "the node is up: add is not possible"),
        (("remove", "9", "--yes"), "the node is not known"),
    ):
        refused = command(brokers, other, *words)
        assert refused.exit_code == 1
        assert said in refused.output
    assert "use an odd number of nodes" in command(brokers, other, "remove", str(other), "--dry-run").output
    # A new leader learns the nodes' state with a short delay.
    dry = until(
        lambda: (
            "not known" not in (found := command(brokers, other, "drain", str(leader), "--dry-run").output)
            and found
        ),
        "the node is not noted",
    )
    assert f"work 0: move the leader from node {leader} to node" in dry
    assert "is being drained" in command(brokers, other, "drain", str(leader)).output
    moved = until(
        lambda: (
            (found := status(brokers, other))
            and all(one.leader not in (-1, leader) for one in found.ranges)
            and found
        ),
        f"it leads still\n{brokers.logs()}",
    )
    assert {one.id: one.state for one in moved.nodes}[leader] == "DRAINING"
    before = work.delivered
    until(lambda: work.delivered > before + 20, "no progress under the new leader")
    assert "is no longer drained" in command(brokers, leader, "drain", str(leader), "--undo").output


def test_a_follower_names_the_leader(brokers):
    make_topic(brokers, "t")
    leader = until(lambda: (found := led(brokers, 0, "t")) >= 0 and found + 1, "the range has no leader") - 1
    other = next(node for node in brokers.nodes if node != leader)

    def hinted():
        with RawKafka(address(brokers, other)) as raw:
            topic = {"name": "t", "partition_data": ({"index": 0, "records": b""},)}
            return raw.call("produce", 12, acks=-1, timeout=1_000, topic_data=(topic,))

    answer = until(lambda: (found := hinted()) and found.node_endpoints and found, "no hint")
    result = answer.responses[0].partition_responses[0]
    assert result.error_code is ErrorCode.not_leader_or_follower
    assert int(result.current_leader.leader_id) == leader
    (endpoint,) = answer.node_endpoints
    assert (endpoint.host, int(endpoint.port)) == ("127.0.0.1", brokers.ports[leader])


@pytest.mark.soak
def test_a_rolling_restart_fails_no_record_and_resets_no_producer(brokers, work):
    for node in brokers.nodes:
        before = work.delivered
        assert brokers.terminate(node) == 0
        until(lambda before=before: work.delivered > before + 5, f"no progress without node {node}")
        brokers.launch(node)
        until(
            lambda: (
                (found := status(brokers, 0)) and not found.plan[1:] and not any(n.away for n in found.nodes)
            ),
            f"node {node} does not come back\n{brokers.logs()}",
        )
    addresses = [("127.0.0.1", port) for port in brokers.ports.values()]
    lines = list(evidence.read_batches(addresses, "work", 0, 0, work.delivered - 1))
    told = [re.findall(r"-?\d+", line.split(" leader epoch ")[0]) for line in lines]
    # The producer still has its first epoch and its sequences equal the offsets, so there are no duplicates.
    assert {(producer, epoch) for _, _, producer, epoch, _, _ in told} == {(told[0][2], "0")}
    assert all((first, last) == (low, high) for first, last, _, _, low, high in told)
    assert len({line.split(" leader epoch ")[1].split(":")[0] for line in lines}) > 1
