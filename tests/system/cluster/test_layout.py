"""Viewing and changing a topic's layout on a cluster of real processes.

SEALOG_SPLIT_MERGE_ROUNDS sets the number of layout changes with kills (default 6).
"""

from __future__ import annotations

import re
import threading
import time

import pytest
from click.testing import CliRunner
from confluent_kafka import Producer
from confluent_kafka.admin import AdminClient

from broker.cli.main import main
from tests.system.cluster.admin.test_membership_changes import is_created
from tests.system.cluster.admin.test_operating import status, until
from tests.system.cluster.harness.brokers import STABLE_LEADERS, Brokers, is_of_a_topic
from tests.system.cluster.test_replication import WAIT_LIMIT_S, read_by_kafka_python, write
from tests.system.cluster.test_split_merge import ROUNDS, Plain, asked
from tests.system.crash.isolated import isolated
from wire.errors import ErrorCode, KafkaError


def nodes_of(brokers):
    """Return the nodes that hold the topic's ranges, or None while replicas are moving."""
    seen = status(brokers, 0)
    ranges = [one for one in seen.ranges if is_of_a_topic(one)] if seen is not None else []
    if any(one.learners for one in ranges):
        return None
    return [tuple(sorted(one.replicas)) for one in ranges]


def brought_together(folder):
    with Brokers(folder) as brokers:
        admin = AdminClient({"bootstrap.servers": brokers.bootstrap})
        until(lambda: is_created(admin, 2), f"no topic\n{brokers.logs()}")
        until(lambda: len(set(nodes_of(brokers) or ())) == 3, "the ranges are not on different nodes")
        load = Plain(brokers)
        until(lambda: len(load.acked) > 200 or load.errors, brokers.logs())
        wrong = run(brokers, 1, "merge", "t", "--range", "1-3")
        assert "are not whole ranges" in wrong.output
        merged = run(brokers, 2, "merge", "t", "--range", "0-5")
        assert merged.output == "now: 0-5\n", f"{merged.output}\n{brokers.logs()}"
        assert run(brokers, 0, "merge", "t", "--range", "0-5").output == "already: 0-5\n"
        until(lambda: nodes_of(brokers) and len(nodes_of(brokers)) == 1, brokers.logs())
        assert len(nodes_of(brokers)[0]) == 2
        assert "given up" not in run(brokers, 0, "layout", "t").output
        count = len(load.acked)
        until(lambda: len(load.acked) > count + 200 or load.errors, brokers.logs())
        load.end()
        assert not load.errors, load.errors[:3]
        assert load.acked.items() <= read_by_kafka_python(brokers).items()


def test_ranges_on_different_nodes_are_merged_while_they_are_used(tmp_path):
    isolated(brought_together, tmp_path)


class Watching(Brokers):
    config = STABLE_LEADERS + "layout_check_interval_ms = 300"


def run(brokers, node, *words):
    return CliRunner().invoke(main, [*words, "--bootstrap-server", f"127.0.0.1:{brokers.ports[node]}"])


def ranges_of(brokers, node):
    found = re.search(r"in (\d+) ranges?, (\d+) segments", run(brokers, node, "layout", "t").output)
    return found and (int(found[1]), int(found[2]))


def sealed_and_planned(folder):
    with Watching(folder) as brokers:
        admin = AdminClient({"bootstrap.servers": brokers.bootstrap})
        until(lambda: is_created(admin), f"no topic\n{brokers.logs()}")
        assert run(brokers, 1, "seal", "t").output == "nothing to seal: the active segments are empty\n"
        producer, acked = Producer({"bootstrap.servers": brokers.bootstrap}), {}
        for node in brokers.nodes:
            write(producer, acked, range(len(acked), len(acked) + 60))
            sealed = run(brokers, node, "seal", "t")
            assert sealed.output == "sealed\n", sealed.output
            assert ranges_of(brokers, node) == (3, 3 * (node + 2))
        empty = run(brokers, 0, "seal", "t")
        assert empty.output == "nothing to seal: the active segments are empty\n"
        wrong = run(brokers, 2, "seal", "t", "--partition", "99")
        assert wrong.exit_code != 0
        assert "UNKNOWN_TOPIC_OR_PARTITION" in wrong.output
        # Load statistics from the leaders eventually reach the node that is queried.
        deadline = time.monotonic() + WAIT_LIMIT_S
        seen = set()
        while len(seen) < 3:
            write(producer, acked, range(len(acked), len(acked) + 2000))
            plan = run(brokers, len(acked) % 3, "layout", "t", "--plan").output
            seen |= set(re.findall(r"none +(\d+-\d+) +0\.[1-9]+\d* MB/s", plan))
            assert time.monotonic() < deadline, f"{plan}\n{brokers.logs()}"
        # Sealed segments survive a kill and restart on all nodes.
        leader = brokers.leader()
        brokers.kill(leader)
        brokers.launch(leader)
        brokers.leader()
        until(lambda: run(brokers, leader, "seal", "t").output == "sealed\n", brokers.logs())
        assert read_by_kafka_python(brokers) == acked


@pytest.mark.soak
def test_any_node_can_seal_a_topic_and_report_the_policy(tmp_path):
    isolated(sealed_and_planned, tmp_path)


def over_kills(folder):
    with Brokers(folder, 5) as brokers:
        admin = AdminClient({"bootstrap.servers": brokers.bootstrap})
        until(lambda: is_created(admin), f"no topic\n{brokers.logs()}")
        load = Plain(brokers)
        for round_ in range(ROUNDS):
            if round_ % 2:
                changed(brokers, lambda client: client.split("t", (1, 2, 4)), 4)
            else:
                # Kill the controller during the replica moves, or just before or after them.
                killer = threading.Timer(0.15 * round_, lambda: again(brokers, brokers.leader()))
                killer.start()
                changed(brokers, lambda client: client.merge("t", 0, 5), 1)
                killer.join()
            time.sleep(0.3)
        load.end()
        assert not load.errors, load.errors[:3]
        assert len(load.acked) > 100
        found = read_by_kafka_python(brokers)
        assert {value: found.get(value) for value in load.acked} == load.acked


def again(brokers, node):
    brokers.kill(node)
    brokers.launch(node)


def changed(brokers, call, ranges):
    """Apply a layout change, retrying if the controller fails, a node is down, or the change takes too long."""
    deadline = time.monotonic() + 2 * WAIT_LIMIT_S
    while True:
        try:
            answer = asked(brokers, call)
        except KafkaError as error:
            passes = error.code in (ErrorCode.request_timed_out, ErrorCode.invalid_replica_assignment)
            if not passes or time.monotonic() > deadline:
                raise
            time.sleep(0.3)
            continue
        assert len(answer.ranges) >= ranges, answer
        return


@pytest.mark.soak
def test_ranges_on_different_nodes_are_merged_despite_kills(tmp_path):
    isolated(over_kills, tmp_path)
