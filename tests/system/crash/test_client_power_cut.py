"""When a power cut loses an open transaction, each client gets an error, aborts, and continues with the same
producer.

If the client's request version has no abortable error, the client gets a fatal error, never success. This applies
to
EndTxn in kafka-python and aiokafka, which treat all of its errors as fatal, and to aiokafka's offset requests.
"""

from __future__ import annotations

import asyncio
import contextlib
import time
from collections.abc import Iterator
from pathlib import Path

import pytest
from aiokafka import AIOKafkaProducer
from aiokafka import TopicPartition as AioPartition
from aiokafka.errors import KafkaError
from confluent_kafka import Consumer, KafkaException, Producer, TopicPartition
from kafka import KafkaConsumer, KafkaProducer
from kafka import TopicPartition as KafkaPythonPartition
from kafka.structs import OffsetAndMetadata

from tests.system.clients.adapters.adapter_java import Java
from tests.system.clients.adapters.driver_process import DriverRefused
from tests.system.crash.rounds import PoweredMachine
from tests.system.tools.harness import ClusterWithPowerSwitch

TOPIC = "t"


@pytest.fixture
def machine(tmp_path: Path, request: pytest.FixtureRequest) -> Iterator[PoweredMachine]:
    made = PoweredMachine(tmp_path / "data", module=getattr(request, "param", "broker"))
    made.broker.start()
    try:
        yield made
    finally:
        made.end()


def cut_power(machine: PoweredMachine) -> None:
    """Discard all unflushed data and simulate a reboot."""
    machine.broker.sigkill()
    machine.power.cut(None)
    machine.power.switch_on()
    machine.broker.env |= machine.power.env
    machine.broker.start()


def let_the_disk_know() -> None:
    """Wait for the broker's delayed flush, so that the open transaction's header survives the power cut.

    An earlier cut leaves no trace of the transaction. A v1 EndTxn then looks like a retry of the last commit, so
    the error
    must be fatal.
    """
    time.sleep(1)


def first_call_after_the_cut(*, soak: str | None = None) -> pytest.MarkDecorator:
    """Run a test with each call that can get the error first. Only `--soak` runs the one named by `soak`."""
    calls = [
        pytest.param(one, marks=pytest.mark.soak if one == soak else ()) for one in ("commit", "produce")
    ]
    return pytest.mark.parametrize("first_call", calls)


def first_offset_request_after_the_cut(*, soak: str | None = None) -> pytest.MarkDecorator:
    """Run a test with each request that can get the error first. Only `--soak` runs the one named by `soak`."""
    modules = {"AddOffsetsToTxn": "broker", "TxnOffsetCommit": "tests.system.crash.offsets_added"}
    machines = [
        pytest.param(module, id=name, marks=pytest.mark.soak if name == soak else ())
        for name, module in modules.items()
    ]
    return pytest.mark.parametrize("machine", machines, indirect=True)


def committed(address: str) -> list[bytes]:
    consumer = Consumer(
        {
            "bootstrap.servers": address,
            "group.id": "reader",
            "auto.offset.reset": "earliest",
            "isolation.level": "read_committed",
            "enable.partition.eof": True,
        }
    )
    consumer.assign([TopicPartition(TOPIC, 0, 0)])
    found: list[bytes] = []
    try:
        while True:
            message = consumer.poll(30)
            assert message is not None, "the end was never reached"
            if message.error():
                return found
            value = message.value()
            assert value is not None
            found.append(value)
    finally:
        consumer.close()


@first_call_after_the_cut()
def test_librdkafka_recovers(machine: PoweredMachine, first_call: str) -> None:
    producer = Producer({"bootstrap.servers": machine.broker.address, "transactional.id": "p"})
    producer.init_transactions(30)

    def transaction(value: bytes) -> None:
        producer.begin_transaction()
        producer.produce(TOPIC, value, partition=0)

    transaction(b"one")
    producer.commit_transaction(30)
    transaction(b"lost")
    producer.flush(30)
    let_the_disk_know()
    cut_power(machine)
    if first_call == "produce":
        producer.produce(TOPIC, b"more", partition=0)
        producer.poll(0)
    with pytest.raises(KafkaException) as caught:
        producer.commit_transaction(30)
    assert caught.value.args[0].txn_requires_abort()
    producer.abort_transaction(30)
    transaction(b"two")
    producer.commit_transaction(30)
    assert committed(machine.broker.address) == [b"one", b"two"]


@first_call_after_the_cut(soak="commit")
def test_kafka_python_recovers_after_a_send_and_reports_no_false_commit(
    machine: PoweredMachine, first_call: str
) -> None:
    producer = KafkaProducer(bootstrap_servers=machine.broker.address, transactional_id="p")
    producer.init_transactions()

    def transaction(value: bytes) -> None:
        producer.begin_transaction()
        producer.send(TOPIC, value, partition=0).get(30)

    transaction(b"one")
    producer.commit_transaction()
    transaction(b"lost")
    let_the_disk_know()
    cut_power(machine)
    if first_call == "commit":
        with pytest.raises(Exception, match="InvalidProducerIdMapping"):
            producer.commit_transaction()
        producer.close(timeout=5)
        producer = KafkaProducer(bootstrap_servers=machine.broker.address, transactional_id="p")
        producer.init_transactions()
    else:
        with pytest.raises(Exception, match="can only abort"):
            producer.send(TOPIC, b"more", partition=0).get(30)
        producer.abort_transaction()
    transaction(b"two")
    producer.commit_transaction()
    producer.close(timeout=5)
    assert committed(machine.broker.address) == [b"one", b"two"]


@first_call_after_the_cut(soak="produce")
def test_aiokafka_recovers_after_a_send_and_reports_no_false_commit(
    machine: PoweredMachine, first_call: str
) -> None:
    async def scenario() -> None:
        producer = AIOKafkaProducer(bootstrap_servers=machine.broker.address, transactional_id="p")
        await producer.start()

        async def transaction(value: bytes) -> None:
            await producer.begin_transaction()
            await producer.send_and_wait(TOPIC, value, partition=0)

        await transaction(b"one")
        await producer.commit_transaction()
        await transaction(b"lost")
        cut_power(machine)
        if first_call == "commit":
            with pytest.raises(Exception):  # noqa: B017 - a bare KafkaError that names nothing
                await producer.commit_transaction()
            with contextlib.suppress(Exception):
                await asyncio.wait_for(producer.stop(), 10)
            producer = AIOKafkaProducer(bootstrap_servers=machine.broker.address, transactional_id="p")
            await producer.start()
        else:
            with pytest.raises(Exception, match="InvalidProducerIdMapping"):
                await producer.send_and_wait(TOPIC, b"more", partition=0)
            await producer.abort_transaction()
        await transaction(b"two")
        await producer.commit_transaction()
        await producer.stop()

    asyncio.run(scenario())
    assert committed(machine.broker.address) == [b"one", b"two"]


@pytest.mark.parametrize("first_call", ["commit", "produce", "offsets"])
def test_the_java_client_recovers(machine: PoweredMachine, first_call: str) -> None:
    java = Java(machine.broker.address)
    producer, consumer = java.producer(transactional_id="p"), java.consumer(group="g")
    consumer.assign([(TOPIC, 0)])
    producer.init_transactions()

    def transaction(value: bytes) -> None:
        producer.begin()
        producer.send(TOPIC, 0, value)
        producer.flush()

    transaction(b"one")
    producer.send_offsets(consumer, {(TOPIC, 0): 1})
    producer.commit()
    transaction(b"lost")
    cut_power(machine)
    if first_call == "produce":
        producer.send(TOPIC, 0, b"more")
        with pytest.raises(DriverRefused, match="InvalidProducerEpoch"):
            producer.flush()
    elif first_call == "offsets":
        with pytest.raises(DriverRefused, match="TransactionAbortable"):
            producer.send_offsets(consumer, {(TOPIC, 0): 2})
    with pytest.raises(DriverRefused, match=r"InvalidProducerEpoch|TransactionAbortable"):
        producer.commit()
    producer.abort()
    transaction(b"two")
    producer.commit()
    assert consumer.committed((TOPIC, 0)) == 1
    producer.close()
    consumer.close()
    assert committed(machine.broker.address) == [b"one", b"two"]


@first_offset_request_after_the_cut()
def test_librdkafka_recovers_after_sending_offsets(machine: PoweredMachine) -> None:
    address = machine.broker.address
    producer = Producer({"bootstrap.servers": address, "transactional.id": "p"})
    consumer = Consumer({"bootstrap.servers": address, "group.id": "g"})
    producer.init_transactions(30)

    def transaction(value: bytes) -> None:
        producer.begin_transaction()
        producer.produce(TOPIC, value, partition=0)

    def send_offset(offset: int) -> None:
        position = TopicPartition(TOPIC, 0, offset)
        producer.send_offsets_to_transaction([position], consumer.consumer_group_metadata(), 30)

    transaction(b"one")
    producer.commit_transaction(30)
    transaction(b"lost")
    producer.flush(30)
    cut_power(machine)
    with pytest.raises(KafkaException) as caught:
        send_offset(2)
    assert caught.value.args[0].txn_requires_abort()
    producer.abort_transaction(30)
    transaction(b"two")
    send_offset(3)
    producer.commit_transaction(30)
    assert consumer.committed([TopicPartition(TOPIC, 0)], 30)[0].offset == 3
    consumer.close()
    assert committed(address) == [b"one", b"two"]


@first_offset_request_after_the_cut(soak="TxnOffsetCommit")
def test_kafka_python_recovers_after_sending_offsets(machine: PoweredMachine) -> None:
    address = machine.broker.address
    producer = KafkaProducer(bootstrap_servers=address, transactional_id="p")
    consumer = KafkaConsumer(bootstrap_servers=address, group_id="g", enable_auto_commit=False)
    at = KafkaPythonPartition(TOPIC, 0)
    producer.init_transactions()

    def transaction(value: bytes) -> None:
        producer.begin_transaction()
        producer.send(TOPIC, value, partition=0).get(30)

    def send_offset(offset: int) -> None:
        position = {at: OffsetAndMetadata(offset, "", -1)}
        producer.send_offsets_to_transaction(position, consumer.group_metadata())

    transaction(b"one")
    producer.commit_transaction()
    transaction(b"lost")
    cut_power(machine)
    with pytest.raises(Exception, match=r"metadata mismatch|InvalidProducerIdMapping"):
        send_offset(2)
    producer.abort_transaction()
    transaction(b"two")
    send_offset(3)
    producer.commit_transaction()
    assert consumer.committed(at) == 3
    consumer.close()
    producer.close(timeout=5)
    assert committed(address) == [b"one", b"two"]


@first_offset_request_after_the_cut(soak="TxnOffsetCommit")
def test_aiokafka_reports_no_false_commit_after_sending_offsets(machine: PoweredMachine) -> None:
    """No error code makes aiokafka send an abort here, so a new producer takes over."""
    address = machine.broker.address

    async def started() -> AIOKafkaProducer:
        producer = AIOKafkaProducer(bootstrap_servers=address, transactional_id="p")
        await producer.start()
        return producer

    async def scenario() -> None:
        producer = await started()

        async def transaction(value: bytes) -> None:
            await producer.begin_transaction()
            await producer.send_and_wait(TOPIC, value, partition=0)

        async def send_offset(offset: int) -> None:
            await producer.send_offsets_to_transaction({AioPartition(TOPIC, 0): offset}, "g")

        await transaction(b"one")
        await producer.commit_transaction()
        await transaction(b"lost")
        cut_power(machine)
        with pytest.raises(KafkaError):
            await send_offset(2)
        with pytest.raises(Exception):  # noqa: B017 - an assertion of its own
            await producer.commit_transaction()
        with contextlib.suppress(Exception):
            await asyncio.wait_for(producer.stop(), 10)
        producer = await started()
        await transaction(b"two")
        await send_offset(3)
        await producer.commit_transaction()
        await producer.stop()

    asyncio.run(scenario())
    consumer = Consumer({"bootstrap.servers": address, "group.id": "g"})
    assert consumer.committed([TopicPartition(TOPIC, 0)], 30)[0].offset == 3
    consumer.close()
    assert committed(address) == [b"one", b"two"]


def test_idle_librdkafka_producers_abort_once_after_a_cluster_has_lost_power(tmp_path: Path) -> None:
    """librdkafka does not bump its epoch after an error of AddOffsetsToTxn, which often is its first request."""
    with ClusterWithPowerSwitch(tmp_path) as cluster:
        consumer = Consumer({"bootstrap.servers": cluster.bootstrap, "group.id": "g"})
        orders = "records offsets", "offsets records", "offsets"
        settings = {"bootstrap.servers": cluster.bootstrap, "reconnect.backoff.max.ms": 200}
        producers = {order: Producer(settings | {"transactional.id": order}) for order in orders}

        def transact(order: str, value: bytes) -> None:
            producer = producers[order]
            producer.begin_transaction()
            for step in order.split():
                if step == "records":
                    producer.produce(TOPIC, value, partition=0)
                else:
                    offsets = [TopicPartition(TOPIC, 0, 1)]
                    producer.send_offsets_to_transaction(offsets, consumer.consumer_group_metadata(), 60)
            producer.commit_transaction(60)

        for order, producer in producers.items():
            producer.init_transactions(60)
            transact(order, b"before")
        consumer.close()
        cluster.cut_power()
        # Another group, because librdkafka would wait for ever on its cached coordinator (librdkafka#5511).
        consumer = Consumer({"bootstrap.servers": cluster.bootstrap, "group.id": "h"})
        for order, producer in producers.items():
            with pytest.raises(KafkaException) as caught:
                transact(order, b"aborted")
            assert caught.value.args[0].txn_requires_abort()
            producer.abort_transaction(60)
            transact(order, b"after")
        consumer.close()
        assert committed(cluster.bootstrap) == [b"before"] * 2 + [b"after"] * 2
