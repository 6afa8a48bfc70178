"""The workers of `./run demo --queue`, which are killed and paused beyond their locks while nodes are killed."""

import subprocess
import sys
from collections import Counter
from pathlib import Path

import pytest

from examples.demo.queue_run import DELIVERY_LIMIT, Outcome, run
from examples.demo.queue_worker import Queue
from tests.support.broker_process import CHECKOUT
from tests.support.campaigns import sized
from tests.support.jvm.kafka_process import KafkaProcess
from tests.support.raw.kafka import RawKafka
from tests.system.cluster.harness.brokers import STABLE_LEADERS, Brokers

JOBS = sized(20_000, soak=100_000)


def test_the_outcome_counts_lost_and_repeated_jobs() -> None:
    assert str(Outcome(3, Counter([0, 2, 2, 2]))) == "3 jobs, 4 results: 1 lost, 2 duplicates"


def test_the_demo() -> None:
    command = [sys.executable, "-m", "examples.demo", "--queue", "--flights", str(JOBS)]
    output = subprocess.check_output(command, cwd=CHECKOUT, text=True, timeout=280)
    assert output.count("killed the broker") == 2
    assert f"{JOBS:,} results: 0 lost, 0 duplicates" in output


@pytest.mark.parametrize("mode", ["explicit", pytest.param("implicit", marks=pytest.mark.soak)])
def test_each_job_has_one_result_on_three_nodes(tmp_path: Path, mode: str) -> None:
    victims = [
        lambda raw: raw.call("metadata", 1, topics=[{"name": "jobs"}]).topics[0].partitions[0].leader_id,
        lambda raw: raw.call("find_coordinator", 0, key="jobs").node_id,
    ]

    def kill_node() -> None:
        """Kill the group's coordinator, and the next time the partition's leader."""
        controller = cluster.leader()
        with RawKafka(f"127.0.0.1:{cluster.ports[controller]}") as raw:
            node = victims.pop()(raw)
        node = node if node >= 0 else controller
        cluster.kill(node)
        cluster.launch(node)

    cluster = Brokers(tmp_path)
    cluster.config = STABLE_LEADERS
    with cluster:
        outcome = run(Queue(cluster.bootstrap, "jobs", mode), JOBS, kill_node, print)
    print(outcome)
    assert (outcome.lost, outcome.duplicates, victims) == (0, 0, [])


@pytest.mark.soak
@pytest.mark.parametrize("mode", ["explicit", "implicit"])
def test_the_same_workers_on_kafka_lose_nothing(tmp_path: Path, mode: str) -> None:
    """They can acknowledge only after their commits. Run with `-s` to see their duplicates."""
    settings = {
        "group.share.min.record.lock.duration.ms": "1000",
        "group.share.max.delivery.count.limit": str(DELIVERY_LIMIT),
    }

    def kill_broker() -> None:
        kafka.sigkill()
        kafka.start()

    with KafkaProcess(tmp_path / "kafka", settings=settings) as kafka:
        outcome = run(Queue(kafka.address, "jobs", mode, exactly_once=False), JOBS, kill_broker, print)
    print(f"Apache Kafka, {mode}: {outcome}")
    assert outcome.lost == 0
