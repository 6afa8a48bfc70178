"""A transactional listener of Spring for Apache Kafka loses nothing when its idle transactional id expires.

Spring takes PRODUCER_FENCED for a rebalance and drops the records of that poll (spring-kafka issue 660), so an expired
id must not be reported as fenced.
"""

import subprocess
from collections.abc import Iterator
from contextlib import ExitStack
from pathlib import Path

import pytest

from tests.support.broker_process import CHECKOUT, BrokerProcess
from tests.support.jvm.java import QUICK_START, class_path, jars
from tests.support.jvm.kafka_process import CACHE
from tests.support.raw.kafka import RawKafka
from tests.support.shared_cluster import REPLICAS, SharedCluster
from tests.support.toolchains import require_program
from tests.system.clients.adapters.adapter_confluent import Confluent
from tests.system.clients.fixtures import Opened
from tests.system.clients.scenario_tools import eventually, send_all, take, values
from tests.system.clients.test_client_expired_ids import CONFIG

POM = CHECKOUT / "tests/support/kafka/spring/pom.xml"
SOURCES = CHECKOUT / "tests/system/clients/drivers/spring"


@pytest.fixture(params=["one-node", "three-nodes"])
def bootstrap(request: pytest.FixtureRequest, tmp_path: Path) -> Iterator[str]:
    config = tmp_path / "config.toml"
    config.write_text(CONFIG)
    with (
        BrokerProcess(tmp_path / "data", args=["--config", str(config)])
        if request.param == "one-node"
        else SharedCluster(tmp_path / "cluster", CONFIG)
    ) as server:
        yield server.address


def has_no_transactional_id(address: str) -> bool:
    with RawKafka(address) as raw:
        answer = raw.call("list_transactions", 0, state_filters=[], producer_id_filters=[])
    return not answer.error_code and not answer.transaction_states


@pytest.mark.soak
def test_a_listener_copies_every_record_although_its_id_expires(bootstrap: str) -> None:
    require_program("mvn", "Spring's jars cannot be fetched")
    java = ["java", *QUICK_START, "-cp", class_path(SOURCES, jars(POM, CACHE / "spring-libs"))]
    nodes = bootstrap.split(",")
    with RawKafka(nodes[0]) as raw:
        for topic in ("source", "target"):
            raw.create_topic(topic, replicas=REPLICAS[: len(nodes)])
    with (
        subprocess.Popen([*java, "CopyListener", bootstrap, "source", "target"]) as listener,
        ExitStack() as stack,
    ):
        stack.callback(listener.kill)
        clients = Opened(Confluent(bootstrap), stack)
        producer, consumer = clients.producer(), clients.consumer()
        consumer.assign([("target", 0)])

        def copy(*records: bytes) -> None:
            send_all(producer, ("source", 0), records)
            producer.flush()
            assert tuple(values(take(consumer, len(records)))) == records

        copy(b"0", b"1", b"2")
        eventually(lambda: all(map(has_no_transactional_id, nodes)), "the id's expiry")
        copy(b"3", b"4", b"5")
        copy(b"6", b"7", b"8")
