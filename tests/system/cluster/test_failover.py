"""SIGKILL of one node at a time under open transactions of stock clients: all commit, and no call fails.

The test prints its timings and asserts none of them. For a measurement:

    SEALOG_FAILOVER_KILLS=30 ./run test -s tests/system/cluster/test_failover.py

The clients keep their defaults, so the times of librdkafka include its reconnect backoff of up to 10 seconds. See
docs/operations/cluster.md, "When a node fails".
"""

from __future__ import annotations

import statistics
import time
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass
from functools import partial

from confluent_kafka.admin import AdminClient, NewTopic

from broker.config.broker_config import BrokerConfig
from broker.metadata.cluster_view import METADATA, NO_NODE
from tests.support.campaigns import campaign_size
from tests.system.clients.adapters.adapter_confluent import Confluent
from tests.system.clients.adapters.adapter_java import Java
from tests.system.cluster.admin.test_operating import status, until
from tests.system.cluster.admin.test_rolling_restart import PARTITIONS, read
from tests.system.cluster.harness.brokers import Brokers
from tests.system.crash.isolated import isolated

KILLS = campaign_size("SEALOG_FAILOVER_KILLS", 1, soak=30)
PRODUCERS_PER_CLIENT = 6
ELECTION_TIMEOUT_S = BrokerConfig().election_timeout_ms / 1000


@dataclass(frozen=True)
class Failover:
    """One kill. Times are in election timeouts since the kill."""

    node: int
    led: list[str]
    """The Raft groups that the node led."""
    terms: int
    """The most terms that any Raft group advanced. More than one means a split vote or a later transfer."""
    elected: float
    """When a surviving node first reported a live leader for every Raft group."""
    commits: dict[str, list[float]]
    """When each transaction committed, by client library."""

    @property
    def next_commit(self):
        return min(map(min, self.commits.values()))

    def __str__(self):
        commits = ", ".join(f"{name} {min(at):.2f} to {max(at):.2f}" for name, at in self.commits.items())
        role = "controller" if METADATA in self.led else "node"
        return (
            f"{role} {self.node} led {len(self.led)} Raft groups: "
            f"leaders at {self.elected:.2f} (terms +{self.terms}), commits {commits}"
        )


def write(producer, values):
    for number, value in enumerate(values):
        producer.send("t", number % PARTITIONS, value)
    producer.flush()


def finish(producer, values):
    """Write the second half of an open transaction, if any, and commit. Returns the time of the commit."""
    write(producer, values)
    producer.commit()
    return time.monotonic()


def ranges_led_without(brokers, dead):
    """Return the Raft groups by name if a surviving node knows a live leader for each, and otherwise None."""
    found = status(brokers, (dead + 1) % 3)
    if found is None or any(one.leader in (NO_NODE, dead) for one in found.ranges):
        return None
    return {one.name: one for one in found.ranges}


def has_rejoined(brokers, node):
    """Ask the node itself, because the others report it as down only after three seconds."""
    found = status(brokers, node)
    return found is not None and not any(one.away for one in found.nodes)


def kill_each_node_in_turn(directory):
    """Start with the controller. Return a `Failover` for each kill."""
    # The Java driver serves one call at a time, so its producers share one thread.
    with (
        Brokers(directory) as brokers,
        ThreadPoolExecutor(PRODUCERS_PER_CLIENT) as native,
        ThreadPoolExecutor(1) as java,
    ):
        admin = AdminClient({"bootstrap.servers": brokers.bootstrap})
        admin.create_topics([NewTopic("t", PARTITIONS, 3)])["t"].result(60)
        # librdkafka speaks transactions v1, and the Java client v2. Both keep their default transaction timeout.
        clients = [Confluent(brokers.bootstrap), Java(brokers.bootstrap)]
        producers = {
            name: client.producer(transactional_id=name)
            for client in clients
            for name in (f"{client.name}-{number}" for number in range(PRODUCERS_PER_CLIENT))
        }
        for producer in producers.values():
            producer.init_transactions()
        written, failovers = [], []

        def values(*label):
            written.extend(new := [f"{label}-{partition}".encode() for partition in range(PARTITIONS)])
            return new

        controller = brokers.leader()
        for kill in range(KILLS):
            for name, producer in producers.items():
                producer.begin()
                write(producer, values(name, kill, "before"))
            node = brokers.nodes[(controller + kill) % 3]
            before = until(partial(status, brokers, node), f"node {node} reports no status").ranges
            brokers.kill(node)
            killed_at = time.monotonic()
            commits = {client.name: [] for client in clients}
            for number, (name, producer) in enumerate(producers.items()):
                thread, client = (java, Java) if name.startswith(Java.name) else (native, Confluent)
                rest = values(name, kill, "after") if number % 2 else []
                commits[client.name].append(thread.submit(finish, producer, rest))
            after = until(partial(ranges_led_without, brokers, node), "a Raft group elected no leader")
            elected_at = time.monotonic()
            failover = Failover(
                node,
                [one.name for one in before if one.leader == node],
                max(after[one.name].epoch - one.epoch for one in before if one.name in after),
                (elected_at - killed_at) / ELECTION_TIMEOUT_S,
                {
                    name: [(commit.result() - killed_at) / ELECTION_TIMEOUT_S for commit in futures]
                    for name, futures in commits.items()
                },
            )
            print(f"kill {kill}: {failover}", flush=True)
            failovers.append(failover)
            brokers.launch(node)
            until(partial(has_rejoined, brokers, node), f"node {node} did not rejoin")
        for producer in producers.values():
            producer.close()
        assert sorted(read(clients[0], len(written))) == sorted(written)
        return failovers


def test_open_transactions_commit_after_any_one_node_is_killed(tmp_path):
    failovers = isolated(kill_each_node_in_turn, tmp_path)
    assert len(failovers) == KILLS
    # A node that has just rejoined may lead nothing, and its death would flatter the figures.
    of_leaders = [one for one in failovers if one.led] or failovers
    print(f"Election timeouts from the kill, in the {len(of_leaders)} kills of a leader:")
    series = {
        "new leaders": [one.elected for one in of_leaders],
        "next commit": [one.next_commit for one in of_leaders],
    }
    for name in failovers[0].commits:
        series[f"last commit of {name}"] = [max(one.commits[name]) for one in of_leaders]
    for what, times in series.items():
        print(f"  {what}: p50 {statistics.median(times):.2f}, worst {max(times):.2f}")
