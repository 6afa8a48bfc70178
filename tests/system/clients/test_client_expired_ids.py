"""When an idle transactional id expires, each client gets an error promptly, and a new producer can reuse the id.

In Redpanda issue 15766, a librdkafka producer with an expired id hangs forever. As in Apache Kafka, a client
that bumps its epoch after that error continues with a new producer id.
"""

import time
from collections.abc import Callable, Iterator
from contextlib import ExitStack, nullcontext

import pytest

from tests.support.broker_process import BrokerProcess
from tests.support.raw.kafka import RawKafka
from tests.system.clients.adapters.adapter_base import CALL_TIMEOUT_S
from tests.system.clients.adapters.client_adapters import MAIN_CLIENTS_BY_DEFAULT
from tests.system.clients.fixtures import Opened
from tests.system.clients.scenario_tools import eventually, send_all, take, transaction, values

Unique = Callable[[str], str]

CONTINUING = {"confluent-kafka"}
"""The other clients treat INVALID_PRODUCER_ID_MAPPING as fatal."""

CONFIG = """
transactional_id_expiration_ms = 3000
transaction_remove_expired_transaction_cleanup_interval_ms = 100
"""


@pytest.fixture(scope="module")
def server(tmp_path_factory: pytest.TempPathFactory) -> Iterator[BrokerProcess]:
    folder = tmp_path_factory.mktemp("expiring")
    (folder / "config.toml").write_text(CONFIG)
    with BrokerProcess(folder / "data", args=["--config", str(folder / "config.toml")]) as process:
        yield process


@pytest.fixture(params=MAIN_CLIENTS_BY_DEFAULT)
def opened(request: pytest.FixtureRequest, server: BrokerProcess) -> Iterator[Opened]:
    with ExitStack() as stack:
        yield Opened(request.param(server.address), stack)


def test_an_expired_id_fails_promptly_and_can_be_reused(
    opened: Opened, server: BrokerProcess, unique: Unique
) -> None:
    name, transactional_id = unique("topic"), unique("tx")
    partition = (name, 0)
    with RawKafka(server.address) as raw:
        raw.create_topic(name, 1)

        def known() -> set[str]:
            answer = raw.call("list_transactions", 0, state_filters=[], producer_id_filters=[])
            return {one.transactional_id for one in answer.transaction_states}

        producer = opened.producer(transactional_id=transactional_id)
        transaction(producer, {partition: [b"one"]})
        eventually(lambda: transactional_id not in known(), "its expiry")

    def make_progress(value: bytes = b"lost") -> None:
        producer.begin()
        send_all(producer, partition, [value])
        producer.flush()
        producer.commit()

    def abort_and_go_on() -> None:
        producer.abort()
        make_progress(b"again")

    with pytest.raises(Exception):  # noqa: B017 - each client has its own
        make_progress()
    began = time.monotonic()
    continues = opened.client.name in CONTINUING
    with nullcontext() if continues else pytest.raises(Exception):
        abort_and_go_on()
    assert time.monotonic() - began < CALL_TIMEOUT_S, "the client gets an error, not a timeout"
    successor = opened.producer(transactional_id=transactional_id)
    transaction(successor, {partition: [b"two"]})
    consumer = opened.consumer()
    consumer.assign([partition])
    expected = [b"one", b"again", b"two"] if continues else [b"one", b"two"]
    assert values(take(consumer, len(expected))) == expected
