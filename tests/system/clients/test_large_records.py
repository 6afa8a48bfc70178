"""Records above the default size limit, and recompressed ones, with librdkafka on one node and on three."""

import random
from collections.abc import Callable
from typing import Any

from confluent_kafka import OFFSET_BEGINNING, Consumer, Producer, TopicPartition
from confluent_kafka.admin import AdminClient, NewTopic

from tests.system.clients.fixtures import Broker
from tests.system.clients.scenario_tools import eventually

LARGE_BYTES = 10_485_760


def round_trip(broker: Broker, sent: dict[str, list[bytes]], settings: dict[str, dict[str, str]]) -> None:
    """Create the topics, write the values with an idempotent producer, and read exactly those back."""
    common = {"bootstrap.servers": broker.bootstrap}
    admin = AdminClient(common)
    for created in admin.create_topics([NewTopic(name, 1, config=settings[name]) for name in sent]).values():
        created.result(60)
    producer = Producer(common | {"enable.idempotence": True, "message.max.bytes": LARGE_BYTES})
    errors: list[Any] = []
    for name, values in sent.items():
        for value in values:
            producer.produce(name, value, on_delivery=lambda error, _: errors.append(error))
    assert producer.flush(60) == 0
    assert set(errors) == {None}

    read: dict[str, list[bytes]] = {name: [] for name in sent}
    consumer = Consumer(common | {"group.id": "unused", "enable.auto.commit": False, "check.crcs": True})

    def has_read_the_last() -> bool:
        for message in consumer.consume(10, 0.1):
            assert message.error() is None
            read[message.topic()].append(message.value())
        return all(read[name][-1:] == values[-1:] for name, values in sent.items())

    try:
        consumer.assign([TopicPartition(name, 0, OFFSET_BEGINNING) for name in sent])
        eventually(has_read_the_last, "the last record of each topic")
    finally:
        consumer.close()
    assert read == sent


def test_a_record_of_5_mb_and_the_small_one_after_it_are_both_stored(
    broker: Broker, unique: Callable[[str], str]
) -> None:
    name = unique("large")
    values = [random.Random(1).randbytes(5_000_000), b"small"]
    round_trip(broker, {name: values}, {name: {"max.message.bytes": str(LARGE_BYTES)}})


def test_a_client_reads_what_the_broker_compressed(broker: Broker, unique: Callable[[str], str]) -> None:
    settings = {unique(codec): {"compression.type": codec} for codec in ("gzip", "snappy", "lz4", "zstd")}
    round_trip(broker, {name: [b"several blocks " * 20_000, b"small"] for name in settings}, settings)
