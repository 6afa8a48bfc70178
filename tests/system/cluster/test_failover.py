"""SIGKILL of one node at a time under open transactions of stock clients: all commit, and no call fails."""

from __future__ import annotations

import statistics
import time
from concurrent.futures import ThreadPoolExecutor

from confluent_kafka.admin import AdminClient, NewTopic

from tests.support.campaigns import campaign_size
from tests.system.clients.adapters.adapter_confluent import Confluent
from tests.system.clients.adapters.adapter_java import Java
from tests.system.cluster.harness.brokers import Brokers
from tests.system.cluster.test_operating import status, until
from tests.system.cluster.test_rolling_restart import PARTITIONS, read
from tests.system.crash.isolated import isolated

KILLS = campaign_size("SEALOG_FAILOVER_KILLS", 3, soak=90)
PRODUCERS_PER_CLIENT = 6


def write(producer, values):
    for number, value in enumerate(values):
        producer.send("t", number % PARTITIONS, value)
    producer.flush()


def finish(producer, values):
    """Write the second half of an open transaction, if any, and commit. Returns the time of the commit."""
    write(producer, values)
    producer.commit()
    return time.monotonic()


def kill_each_node_in_turn(directory):
    """Return, for each kill, the seconds until the first and until the last of the open transactions committed."""
    # The Java driver serves one call at a time, so each client library gets one thread.
    with Brokers(directory) as brokers, ThreadPoolExecutor(1) as native, ThreadPoolExecutor(1) as java:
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
        written, delays = [], []

        def values(*label):
            written.extend(new := [f"{label}-{partition}".encode() for partition in range(PARTITIONS)])
            return new

        def is_whole():
            found = status(brokers, 0)
            return found and not any(node.away for node in found.nodes)

        for kill in range(KILLS):
            for name, producer in producers.items():
                producer.begin()
                write(producer, values(name, kill, "before"))
            node = brokers.nodes[kill % 3]
            brokers.kill(node)
            killed_at = time.monotonic()
            commits = [
                (java if name.startswith(Java.name) else native).submit(
                    finish, producer, values(name, kill, "after") if number % 2 else []
                )
                for number, (name, producer) in enumerate(producers.items())
            ]
            seconds = [commit.result() - killed_at for commit in commits]
            delays.append((min(seconds), max(seconds)))
            brokers.launch(node)
            until(is_whole, f"node {node} did not rejoin")
        for producer in producers.values():
            producer.close()
        assert sorted(read(clients[0], len(written))) == sorted(written)
        return delays


def test_open_transactions_commit_after_any_one_node_is_killed(tmp_path):
    delays = isolated(kill_each_node_in_turn, tmp_path)
    for which, seconds in zip(("first", "last"), zip(*delays, strict=True), strict=True):
        print(
            f"kill to {which} commit: median {statistics.median(seconds):.2f} s, worst {max(seconds):.2f} s"
        )
    assert len(delays) == KILLS
