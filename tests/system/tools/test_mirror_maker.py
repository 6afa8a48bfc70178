"""MirrorMaker 2 from Apache Kafka to three nodes, configured as in docs/guides/migrate-from-kafka.md."""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import dataclass
from typing import Any

import pytest
from confluent_kafka import Consumer, Producer, TopicPartition

from tests.support.broker_process import free_port
from tests.support.jvm.kafka_process import KafkaProcess
from tests.system.cluster.harness.brokers import Brokers
from tests.system.tools.harness import (
    DEADLINE_S,
    REPLICATED,
    Jvm,
    create_topic,
    guide_block,
    libraries,
    read_topic,
    replica_counts,
    restart_after_kill,
    topic_settings,
)

pytestmark = pytest.mark.xdist_group("mirror-maker")  # one Kafka and one MirrorMaker for all tests

PARTITIONS = 3
FAST_START = "plugin.discovery=service_load\nsealog.plugin.discovery=service_load\n"
"""Skips two scans of the class path for plugins."""
TOPICS = {
    "orders": REPLICATED
    | {"compression.type": "lz4", "retention.ms": "86400000", "max.message.bytes": "2000000"},
    "customers": REPLICATED
    | {"cleanup.policy": "compact", "compression.type": "zstd", "min.compaction.lag.ms": "3600000"},
}


@dataclass
class Migration:
    kafka: str
    """The bootstrap address of the source cluster."""
    cluster: Brokers
    mirror_maker: Jvm

    def wait_until_copied(self, topic: str) -> None:
        """Wait until sealog has as many records as Kafka, then require that they are the same."""
        expected = records(self.kafka, topic)
        self.mirror_maker.wait_for(
            f"the copy of {topic}", lambda: len(records(self.cluster.bootstrap, topic)) >= len(expected)
        )
        assert records(self.cluster.bootstrap, topic) == expected


def records(bootstrap: str, topic: str) -> list[tuple[Any, ...]]:
    """Return everything about the committed records that a copy must preserve, in partition order."""
    messages = sorted(read_topic(bootstrap, topic), key=lambda message: message.partition())
    return [(m.partition(), m.key(), m.value(), m.headers(), m.timestamp()) for m in messages]


def write_transactions(bootstrap: str, label: str) -> None:
    """Write two committed transactions around an aborted one to both topics, with tombstones and headers."""
    producer = Producer({"bootstrap.servers": bootstrap, "transactional.id": "writer", "log_level": 0})
    producer.init_transactions(DEADLINE_S)
    for transaction, commit in enumerate((True, False, True)):
        producer.begin_transaction()
        for number in range(30):
            value, partition = f"{label}-{transaction}-{number}", number % PARTITIONS
            producer.produce("orders", value, partition=partition, headers={"origin": label})
            producer.produce("customers", value if number % 5 else None, f"key-{number}", partition=partition)
        assert producer.flush(DEADLINE_S) == 0
        (producer.commit_transaction if commit else producer.abort_transaction)(DEADLINE_S)


def group_consumer(bootstrap: str, group: str) -> Consumer:
    return Consumer(
        {
            "bootstrap.servers": bootstrap,
            "group.id": group,
            "enable.auto.commit": False,
            "auto.offset.reset": "error",
            "log_level": 0,
        }
    )


def commit_offsets(bootstrap: str, group: str, offsets: dict[int, int]) -> None:
    consumer = group_consumer(bootstrap, group)
    try:
        partitions = [TopicPartition("orders", partition, offset) for partition, offset in offsets.items()]
        consumer.commit(offsets=partitions, asynchronous=False)
    finally:
        consumer.close()


def committed_offsets(bootstrap: str, group: str) -> dict[int, int]:
    consumer = group_consumer(bootstrap, group)
    try:
        found = consumer.committed(
            [TopicPartition("orders", index) for index in range(PARTITIONS)], DEADLINE_S
        )
        return {partition.partition: partition.offset for partition in found if partition.offset >= 0}
    finally:
        consumer.close()


def end_offsets(bootstrap: str) -> dict[int, int]:
    """Return the offset after the last committed record of each partition: what a consumer commits at the end."""
    return {message.partition(): message.offset() + 1 for message in read_topic(bootstrap, "orders")}


def unread(bootstrap: str, offsets: dict[int, int]) -> set[bytes]:
    messages = read_topic(bootstrap, "orders")
    return {message.value() for message in messages if message.offset() >= offsets[message.partition()]}


@pytest.fixture(scope="module")
def migration(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Migration]:
    directory = tmp_path_factory.mktemp("migration")
    class_path = f"{libraries('connect')}/*"
    kafka = KafkaProcess(directory / "kafka")
    kafka.start_timeout_s = DEADLINE_S
    with kafka, Brokers(directory) as cluster:
        for topic, settings in TOPICS.items():
            create_topic(kafka.address, topic, PARTITIONS, 1, settings)
        write_transactions(kafka.address, "before")
        # MirrorMaker restarts its checkpoint task when it finds a new group, so the groups exist from the start.
        for group in ("caught-up", "lagging"):
            commit_offsets(kafka.address, group, dict.fromkeys(range(PARTITIONS), 0))
        addresses = {
            "kafka-0:9092": kafka.address,
            "sealog-0:9092,sealog-1:9092,sealog-2:9092": cluster.bootstrap,
            "localhost:8083": f"127.0.0.1:{free_port()}",
        }
        properties = directory / "mm2.properties"
        properties.write_text(guide_block("migrate-from-kafka.md", properties.name, addresses) + FAST_START)
        main = "org.apache.kafka.connect.mirror.MirrorMaker"
        with Jvm(class_path, main, properties, directory=directory) as mirror_maker:
            yield Migration(kafka.address, cluster, mirror_maker)


@pytest.mark.parametrize("topic", TOPICS)
def test_records_and_settings_are_copied(migration: Migration, topic: str) -> None:
    migration.wait_until_copied(topic)
    bootstrap = migration.cluster.bootstrap
    assert replica_counts(bootstrap)[topic] == [3] * PARTITIONS
    settings = topic_settings(bootstrap, topic)
    assert {name: settings[name] for name in TOPICS[topic]} == TOPICS[topic]


def test_nothing_is_written_to_the_source_cluster(migration: Migration) -> None:
    migration.wait_until_copied("orders")
    assert {name for name in replica_counts(migration.kafka) if not name.startswith("__")} == set(TOPICS)


def test_the_copy_goes_on_when_the_controller_is_killed(migration: Migration) -> None:
    migration.wait_until_copied("orders")
    controller = migration.cluster.leader()
    write_transactions(migration.kafka, "at-the-kill")
    migration.cluster.kill(controller)
    write_transactions(migration.kafka, "after-the-kill")
    migration.cluster.leader()
    for topic in TOPICS:
        migration.wait_until_copied(topic)
    restart_after_kill(migration.cluster, [controller])


def test_a_group_that_has_read_everything_resumes_at_the_first_new_record(migration: Migration) -> None:
    migration.wait_until_copied("orders")
    bootstrap = migration.cluster.bootstrap
    commit_offsets(migration.kafka, "caught-up", end_offsets(migration.kafka))
    ends = end_offsets(bootstrap)
    assert ends != end_offsets(migration.kafka), "the offsets must need a translation"
    migration.mirror_maker.wait_for(
        "translated offsets", lambda: committed_offsets(bootstrap, "caught-up") == ends
    )


def test_a_lagging_group_skips_nothing(migration: Migration) -> None:
    migration.wait_until_copied("orders")
    # MirrorMaker translates an offset through an earlier offset sync, so the copy needs more than one round.
    write_transactions(migration.kafka, "lagging")
    migration.wait_until_copied("orders")
    bootstrap = migration.cluster.bootstrap
    on_kafka = {partition: end - 3 for partition, end in end_offsets(migration.kafka).items()}
    commit_offsets(migration.kafka, "lagging", on_kafka)

    def translated() -> dict[int, int] | None:
        offsets = committed_offsets(bootstrap, "lagging")
        return offsets if len(offsets) == PARTITIONS and all(offsets.values()) else None

    on_sealog = migration.mirror_maker.wait_for("translated offsets", translated)
    assert unread(bootstrap, on_sealog) >= unread(migration.kafka, on_kafka)
