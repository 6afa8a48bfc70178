"""The Python admin clients: their changes take effect, and their descriptions are accurate."""

from collections.abc import Callable
from functools import partial

import confluent_kafka
import confluent_kafka.admin as librdkafka
import kafka.admin
from kafka import KafkaProducer
from kafka.structs import TopicPartition

from tests.support.raw.kafka import RawKafka
from tests.system.clients.fixtures import Broker
from tests.system.clients.scenario_tools import eventually


def filled(broker: Broker, topic: str, group: str, records: int = 10) -> None:
    """Write records to partition 0 of a topic, and create a group that has consumed some of them."""
    producer = KafkaProducer(bootstrap_servers=broker.bootstrap)
    for number in range(records):
        producer.send(topic, b"%d" % number, partition=0)
    producer.flush()
    producer.close()
    consumer = confluent_kafka.Consumer({"bootstrap.servers": broker.bootstrap, "group.id": group})
    offsets = [confluent_kafka.TopicPartition(topic, 0, 4)]
    consumer.commit(offsets=offsets, asynchronous=False)
    consumer.close()


def wait_until_applied(broker: Broker, is_applied: Callable[[RawKafka], bool]) -> None:
    """Wait for every node of a cluster. As in Kafka, a node may apply a change after the controller's response."""
    for address in (broker.bootstrap, *broker.other_nodes) if broker.other_nodes else ():
        with RawKafka(address) as node:
            eventually(partial(is_applied, node), f"the change on {address}")


def has_partitions(topic: str, count: int, node: RawKafka) -> bool:
    response = node.call("metadata", 9, topics=[{"name": topic}], allow_auto_topic_creation=False)
    return len(response.topics[0].partitions) == count


def has_message_limit(topic: str, limit: str, node: RawKafka) -> bool:
    resource = {"resource_type": 2, "resource_name": topic, "configuration_keys": ["max.message.bytes"]}
    (result,) = node.call("describe_configs", 4, resources=[resource]).results
    return [one.value for one in result.configs] == [limit]


def test_librdkafka(
    broker: Broker, raw: RawKafka, topic: Callable[..., str], unique: Callable[[str], str]
) -> None:
    name, group = topic(2), unique("group")
    filled(broker, name, group)
    admin = librdkafka.AdminClient({"bootstrap.servers": broker.bootstrap})

    admin.create_partitions([librdkafka.NewPartitions(name, 4)])[name].result()
    wait_until_applied(broker, partial(has_partitions, name, 4))
    assert len(admin.list_topics(name).topics[name].partitions) == 4
    (described,) = admin.describe_topics(confluent_kafka.TopicCollection([name])).values()
    assert [one.id for one in described.result().partitions] == [0, 1, 2, 3]

    resource = librdkafka.ConfigResource(
        librdkafka.ConfigResource.Type.TOPIC,
        name,
        incremental_configs=[
            librdkafka.ConfigEntry(
                "max.message.bytes",
                "2000000",
                incremental_operation=librdkafka.AlterConfigOpType.SET,
            )
        ],
    )
    for future in admin.incremental_alter_configs([resource]).values():
        future.result()
    wait_until_applied(broker, partial(has_message_limit, name, "2000000"))
    wanted = librdkafka.ConfigResource(librdkafka.ConfigResource.Type.TOPIC, name)
    shown = admin.describe_configs([wanted])[wanted].result()
    assert shown["max.message.bytes"].value == "2000000"
    assert not shown["max.message.bytes"].is_default

    at = confluent_kafka.TopicPartition(name, 0, 3)
    assert admin.delete_records([at])[at].result().low_watermark == 3
    earliest = admin.list_offsets({confluent_kafka.TopicPartition(name, 0): librdkafka.OffsetSpec.earliest()})
    assert [future.result().offset for future in earliest.values()] == [3]

    groups = admin.list_consumer_groups().result()
    assert group in {one.group_id for one in groups.valid}
    described_group = admin.describe_consumer_groups([group])[group].result()
    assert described_group.state is confluent_kafka.ConsumerGroupState.EMPTY
    admin.delete_consumer_groups([group])[group].result()
    assert group not in {one.group_id for one in admin.list_consumer_groups().result().valid}

    cluster = admin.describe_cluster().result()
    ids = sorted(node.id for node in cluster.nodes)
    assert ids == ([0, 1, 2] if broker.other_nodes else [1])
    assert cluster.controller.id in ids


def test_kafka_python(
    broker: Broker, raw: RawKafka, topic: Callable[..., str], unique: Callable[[str], str]
) -> None:
    name, group = topic(2), unique("group")
    filled(broker, name, group)
    admin = kafka.admin.KafkaAdminClient(bootstrap_servers=broker.bootstrap)
    try:
        admin.create_partitions({name: kafka.admin.NewPartitions(total_count=3)})
        wait_until_applied(broker, partial(has_partitions, name, 3))
        (described,) = admin.describe_topics([name])
        assert len(described["partitions"]) == 3
        resource = kafka.admin.ConfigResource(
            kafka.admin.ConfigResourceType.TOPIC, name, configs={"max.message.bytes": "2000000"}
        )
        admin.alter_configs([resource])
        wait_until_applied(broker, partial(has_message_limit, name, "2000000"))
        assert "2000000" in str(
            admin.describe_configs([kafka.admin.ConfigResource(kafka.admin.ConfigResourceType.TOPIC, name)])
        )
        admin.delete_records({TopicPartition(name, 0): 3})
        assert raw.list_offset(name, 0, -2) == 3
        assert group in str(admin.list_groups())
        assert "Empty" in str(admin.describe_groups([group]))
        admin.delete_groups([group])
        assert group not in str(admin.list_groups())
    finally:
        admin.close()


def test_an_idempotent_producer_continues_in_a_recreated_topic(
    broker: Broker, raw: RawKafka, topic: Callable[..., str]
) -> None:
    name = topic()
    # Shorter than the 60 s for which a new leader waits for a producer's earlier batches.
    settings = {"enable.idempotence": True, "delivery.timeout.ms": 30_000}
    producer = confluent_kafka.Producer({"bootstrap.servers": broker.bootstrap, **settings})
    errors: list[confluent_kafka.KafkaError | None] = []

    def send() -> None:
        producer.produce(name, b"value", partition=0, on_delivery=lambda error, _: errors.append(error))
        producer.flush()

    send()
    raw.call("delete_topics", 5, topic_names=[name], timeout=15_000)
    eventually(
        lambda: (
            raw.call("metadata", 9, topics=[{"name": name}], allow_auto_topic_creation=False)
            .topics[0]
            .error_code
            != 0
        ),
        "the deletion",
    )
    raw.create_topic(name)
    send()
    assert errors == [None, None]
    assert raw.list_offset(name, 0, -1) == 1
