"""librdkafka (transactions v1) with a long timeout commits after a failure. test_flink.py covers transactions v2."""

from __future__ import annotations

import time
from collections.abc import Callable
from pathlib import Path

import pytest
from confluent_kafka import Producer

from tests.system.tools.harness import (
    DEADLINE_S,
    REPLICATED,
    ClusterWithPowerSwitch,
    broker_with_power_switch,
    create_topic,
    read_values,
)

PARTITIONS = 6
VALUES = [f"{number:02}" for number in range(60)]


def commit_after(failure: Callable[[], None], bootstrap: str) -> None:
    producer = Producer(
        {
            "bootstrap.servers": bootstrap,
            "transactional.id": "long",
            "transaction.timeout.ms": 900_000,
            "log_level": 0,
        }
    )
    producer.init_transactions(DEADLINE_S)
    producer.begin_transaction()
    for number, value in enumerate(VALUES):
        producer.produce("orders", value, partition=number % PARTITIONS)
    assert producer.flush(DEADLINE_S) == 0
    failure()
    producer.commit_transaction(DEADLINE_S)


def test_a_single_broker_loses_power(tmp_path: Path) -> None:
    with broker_with_power_switch(tmp_path) as (broker, cut_power):
        create_topic(broker.address, "orders", PARTITIONS, 1, {})
        commit_after(cut_power, broker.address)
        assert sorted(read_values(broker.address, "orders")) == VALUES


@pytest.mark.parametrize("failure", [pytest.param("controller killed", marks=pytest.mark.soak), "power cut"])
def test_a_cluster_fails(tmp_path: Path, failure: str) -> None:
    with ClusterWithPowerSwitch(tmp_path) as cluster:
        create_topic(cluster.bootstrap, "orders", PARTITIONS, 3, REPLICATED)
        failures = {
            "controller killed": lambda: cluster.kill(cluster.leader()),
            "power cut": cluster.cut_power,
        }
        commit_after(failures[failure], cluster.bootstrap)
        # On a cluster, the leaders of the partitions learn the outcome shortly after the producer.
        deadline = time.monotonic() + DEADLINE_S
        while (values := sorted(read_values(cluster.bootstrap, "orders"))) != VALUES:
            assert time.monotonic() < deadline, values
