"""When a power cut loses an open transaction, non-Python clients get an error, never success.

See also test_client_power_cut. Whether the same producer can abort and continue depends on the client.
"""

from collections.abc import Iterator
from contextlib import ExitStack

import pytest

from tests.support.raw.kafka import RawKafka
from tests.system.clients.adapters.adapter_base import Producer
from tests.system.clients.adapters.adapter_go import FranzGo, Sarama
from tests.system.clients.adapters.adapter_kafkajs import KafkaJs
from tests.system.clients.adapters.driver_process import DriverRefused
from tests.system.clients.adapters.remote import RemoteClient
from tests.system.clients.fixtures import Opened
from tests.system.crash.rounds import PoweredMachine
from tests.system.crash.test_client_power_cut import (
    TOPIC,
    committed,
    cut_power,
    first_call_after_the_cut,
    let_the_disk_know,
    machine,
)

__all__ = ("machine",)

# Sarama treats the available v1 errors as fatal, and kafkajs does so for EndTxn errors.
GO_ON = {("franz-go", "commit"), ("franz-go", "produce"), ("kafkajs", "produce")}

LOST = "|".join(
    (
        "TRANSACTION_ABORTABLE",
        "INVALID_PRODUCER_EPOCH",
        "producer id which is not currently assigned to its transactional id",
    )
)
"""Some clients report protocol errors by name, and others by message text."""


@pytest.fixture(params=[FranzGo, Sarama, KafkaJs], ids=lambda client: client.name)
def opened(machine: PoweredMachine, request: pytest.FixtureRequest) -> Iterator[Opened]:
    client: type[RemoteClient] = request.param
    with ExitStack() as stack:
        yield Opened(client(machine.broker.address), stack)


def begun(producer: Producer, value: bytes) -> None:
    producer.begin()
    producer.send(TOPIC, 0, value)


@first_call_after_the_cut(soak="produce")
def test_the_client_reports_the_power_cut_and_recovers(
    machine: PoweredMachine, opened: Opened, first_call: str
) -> None:
    with RawKafka(machine.broker.address) as raw:
        raw.create_topic(TOPIC, 1)
    producer = opened.producer(transactional_id="p")
    begun(producer, b"one")
    producer.commit()
    begun(producer, b"lost")
    producer.flush()
    let_the_disk_know()
    cut_power(machine)
    if first_call == "produce":
        producer.send(TOPIC, 0, b"more")
    with pytest.raises(DriverRefused, match=LOST):
        producer.commit()
    if (opened.client.name, first_call) in GO_ON:
        producer.abort()
    else:
        with pytest.raises(DriverRefused):
            producer.abort()
        producer = opened.producer(transactional_id="p")
    begun(producer, b"two")
    producer.commit()
    assert committed(machine.broker.address) == [b"one", b"two"]
