"""Comparison cases for the APIs that describe and change brokers and topics."""

from typing import Any

from tests.support.raw.batches import batch
from tests.support.shared_cluster import ENTRY_NODE
from tests.system.compare.cases import case, served
from tests.system.compare.side import Side
from tests.system.compare.suites.data import NO_TOPIC, UNKNOWN_TOPIC
from tests.system.compare.suites.groups import commit

# -- ApiVersions, Metadata


@case(served("api_versions"))
def versions(side: Side, version: int) -> None:
    for name, of in (("compare", "1.0"), ("", ""), ("nonsense!", "1.0"), ("compare", "-")):
        side.call("api_versions", version, client_software_name=name, client_software_version=of)
        if version < 3:
            break


@case(served("metadata"))
def metadata(side: Side, version: int) -> None:
    topic = side.topic(partitions=2)
    none = side.name("none")

    def ask(topics: list[str] | None, **options: Any) -> None:
        wanted = topics and [{"name": name, "topic_id": NO_TOPIC} for name in topics]
        side.call(
            "metadata",
            version,
            **{"topics": wanted, "allow_auto_topic_creation": False} | options,
        )

    ask([topic])
    ask([])
    if version >= 1:
        ask(None)
    ask([topic, none])
    ask([""])
    ask(["a" * 250])
    ask(["not/a topic"])
    ask(["with space"], allow_auto_topic_creation=True)
    ask([topic, topic])
    ask([topic], include_topic_authorized_operations=True, include_cluster_authorized_operations=True)
    ask([none], allow_auto_topic_creation=True)


@case([12, 13])
def metadata_by_no_id(side: Side, version: int) -> None:
    side.call(
        "metadata", version, topics=[{"name": None, "topic_id": NO_TOPIC}], allow_auto_topic_creation=False
    )


@case([10, 11, 12, 13])
def metadata_by_topic_id(side: Side, version: int) -> None:
    topic = side.topic()
    for topic_id, name in (
        (side.topics[topic], None),
        (UNKNOWN_TOPIC, None),
        (side.topics[topic], topic),
        (UNKNOWN_TOPIC, topic),
    ):
        side.call(
            "metadata",
            version,
            topics=[{"name": name, "topic_id": topic_id}],
            allow_auto_topic_creation=False,
        )


@case(served("describe_cluster"))
def cluster(side: Side, version: int) -> None:
    side.call("describe_cluster", version, include_cluster_authorized_operations=False, endpoint_type=1)
    if version >= 1:
        for kind in (0, 2, 3):
            side.call("describe_cluster", version, endpoint_type=kind)


@case(served("describe_topic_partitions"))
def described_topics(side: Side, version: int) -> None:
    topic = side.topic("a", partitions=3)
    other = side.topic("b", partitions=2)

    def ask(names: list[str], limit: int = 2000, cursor: tuple[str, int] | None = None) -> None:
        side.call(
            "describe_topic_partitions",
            version,
            topics=[{"name": name} for name in names],
            response_partition_limit=limit,
            cursor=cursor and {"topic_name": cursor[0], "partition_index": cursor[1]},
        )

    ask([topic, other])
    ask([topic, topic])
    ask([topic, side.name("none")])
    ask([""])
    ask(["with space"])
    ask([topic, other], limit=2)
    ask([topic, other], limit=2, cursor=(topic, 2))
    ask([topic, other], cursor=(other, 1))
    ask([topic, other], cursor=(topic, 9))
    ask([topic, other], cursor=(side.name("none"), 0))
    ask([topic, other], cursor=(topic, -1))
    ask([topic, other], limit=0)
    ask([topic, other], limit=-1)


# -- topics


@case(served("create_topics"))
def created_topics(side: Side, version: int) -> None:
    def create(*topics: dict[str, Any], validate_only: bool = False) -> None:
        side.call(
            "create_topics",
            version,
            topics=[
                {"num_partitions": 1, "replication_factor": len(side.replicas)} | topic for topic in topics
            ],
            timeout=15_000,
            validate_only=validate_only,
        )

    name = side.name("topic")
    create()
    create({"name": name, "num_partitions": 2})
    create({"name": name, "num_partitions": 2})
    create({"name": name}, validate_only=True)
    for number, wrong in enumerate(
        (
            {"num_partitions": 0},
            {"num_partitions": -1},
            {"num_partitions": -2},
            {"replication_factor": 0},
            {"replication_factor": -1},
            {"replication_factor": len(side.replicas) + 2},
            {"configs": [{"name": "nonsense", "value": "1"}]},
            {"configs": [{"name": "retention.ms", "value": "soon"}]},
            {"configs": [{"name": "retention.ms", "value": None}]},
            {"configs": [{"name": "retention.ms", "value": "60000"}]},
            {"configs": [{"name": "cleanup.policy", "value": "compact,delete"}]},
            {"configs": [{"name": "cleanup.policy", "value": "burn"}]},
            {"configs": [{"name": "max.message.bytes", "value": "-1"}]},
            {
                "assignments": [{"partition_index": 0, "broker_ids": [1, 1]}],
                "num_partitions": -1,
                "replication_factor": -1,
            },
            {"assignments": [{"partition_index": 0, "broker_ids": side.replicas}]},
            {
                "assignments": [{"partition_index": 0, "broker_ids": side.replicas}],
                "num_partitions": -1,
                "replication_factor": -1,
            },
            {
                "assignments": [{"partition_index": 1, "broker_ids": side.replicas}],
                "num_partitions": -1,
                "replication_factor": -1,
            },
            {
                "assignments": [{"partition_index": 0, "broker_ids": [9]}],
                "num_partitions": -1,
                "replication_factor": -1,
            },
            {
                "assignments": [{"partition_index": 0, "broker_ids": []}],
                "num_partitions": -1,
                "replication_factor": -1,
            },
        )
    ):
        create({"name": side.name(f"wrong.{number}")} | wrong)
    for name in ("", ".", "..", "a/b", "a b", "a" * 250, "é"):
        create({"name": name})
    twice = {"name": side.name("twice")}
    create(twice, twice)
    create({"name": side.name("fine")}, {"name": "a/b"})
    if version >= 4:
        create({"name": side.name("default"), "num_partitions": -1, "replication_factor": -1})


@case(served("create_topics"))
def created_topics_in_appearance(side: Side, version: int) -> None:
    for _ in range(2):
        topic = {"name": side.name("topic"), "num_partitions": 2, "replication_factor": len(side.replicas)}
        side.call("create_topics", version, topics=[topic], timeout=15_000, validate_only=True)


@case([12])
def longest_topic_name(side: Side, version: int) -> None:
    topic = side.topic("x" * (249 - len(side.name(""))))
    side.produce(topic, {0: batch([b"a"])}, version=version)


@case([12])
def min_insync_replicas_above_the_replication_factor(side: Side, version: int) -> None:
    topic = side.topic(**{"min.insync.replicas": "5"})
    side.produce(topic, {0: batch([b"a"])}, version=version)


@case([12])
def idempotent_producer_in_a_recreated_topic(side: Side, version: int) -> None:
    topic = side.topic()
    pid = side.init_producer(None).producer_id
    side.produce(topic, {0: batch([b"a"], pid=pid, epoch=0, sequence=0)}, version=version)
    side.call("delete_topics", 5, topic_names=[topic], timeout=15_000)
    side.until(lambda answer: answer.topics[0].error_code != 0, "metadata", 9, topics=[{"name": topic}])
    side.topic()
    side.produce(topic, {0: batch([b"b"], pid=pid, epoch=0, sequence=1)}, version=version)


@case(served("delete_topics"))
def deleted_topics(side: Side, version: int) -> None:
    topic, other = side.topic("a"), side.topic("b")
    unknown = side.name("unknown")
    commit(side, 8, topic, [0])

    def delete(*names: str) -> None:
        side.call(
            "delete_topics",
            version,
            topic_names=list(names),
            topics=[{"name": name, "topic_id": NO_TOPIC} for name in names],
            timeout=15_000,
        )

    delete()
    delete(unknown)
    delete("")
    delete(topic, unknown)
    delete(topic)
    delete(other, other)
    if version >= 6:
        for topic_id, name in (
            (side.topics[other], None),
            (UNKNOWN_TOPIC, None),
            (NO_TOPIC, None),
            (side.topics[other], other),
        ):
            side.call("delete_topics", version, topics=[{"name": name, "topic_id": topic_id}], timeout=15_000)


@case([12, 13])
def what_a_deleted_topic_leaves(side: Side, version: int) -> None:
    topic = side.topic()
    side.values(topic, b"a")
    commit(side, 8, topic, [0])
    side.call("delete_topics", 6, topics=[{"name": topic, "topic_id": NO_TOPIC}], timeout=15_000)
    side.until(
        lambda answer: answer.responses[0].partitions[0].error_code != 0,
        "fetch",
        version,
        max_wait=0,
        replica_id=-1,
        session_epoch=-1,
        topics=[
            {
                "topic": topic,
                "topic_id": side.topics[topic],
                "partitions": [{"partition": 0, "fetch_offset": 0, "partition_max_bytes": 1000}],
            }
        ],
    )


@case(served("create_partitions"))
def created_partitions(side: Side, version: int) -> None:
    topic = side.topic(partitions=2)

    def grow(*wanted: tuple[str, int, list[list[int]] | None], validate_only: bool = False) -> None:
        side.call(
            "create_partitions",
            version,
            topics=[
                {
                    "name": name,
                    "count": count,
                    "assignments": assigned and [{"broker_ids": brokers} for brokers in assigned],
                }
                for name, count, assigned in wanted
            ],
            timeout=15_000,
            validate_only=validate_only,
        )

    grow()
    grow((side.name("none"), 3, None))
    grow(("", 3, None))
    for count in (1, 2, 0, -1):
        grow((topic, count, None))
    grow((topic, 3, [side.replicas] * 2))
    grow((topic, 3, [[9]]))
    grow((topic, 3, [[]]))
    grow((topic, 3, None), validate_only=True)
    grow((topic, 3, [side.replicas]))
    grow((topic, 5, None), (topic, 6, None))
    grow((topic, 4, None), (side.name("none"), 4, None))


@case(served("describe_log_dirs"))
def log_dirs(side: Side, version: int) -> None:
    topic = side.topic(partitions=2)
    side.values(topic, b"a")
    for topics in (
        [{"topic": topic, "partitions": [0, 1]}],
        [{"topic": topic, "partitions": [7]}],
        [{"topic": topic, "partitions": []}],
        [{"topic": side.name("none"), "partitions": [0]}],
        [],
        None,
    ):
        side.call("describe_log_dirs", version, topics=topics)


# -- Reassignments, elections, the quorum, config resources


@case(served("alter_partition_reassignments"))
def placement_reassigned(side: Side, version: int) -> None:
    topic = side.topic(partitions=6, replicated=False)
    targets = ([ENTRY_NODE], None, [], [99], [ENTRY_NODE, ENTRY_NODE], [-1], [ENTRY_NODE])
    partitions = [{"partition_index": index, "replicas": replicas} for index, replicas in enumerate(targets)]
    topics = [
        {"name": topic, "partitions": partitions},
        {"name": side.name("none"), "partitions": partitions[:1]},
    ]
    side.call("alter_partition_reassignments", version, topics=topics)
    side.call(
        "alter_partition_reassignments", version, topics=topics[1:], allow_replication_factor_change=False
    )
    side.call("list_partition_reassignments", 0, topics=None)
    named = [{"name": name, "partition_indexes": [0, 9]} for name in (topic, side.name("none"))]
    side.call("list_partition_reassignments", 0, topics=named)


@case(served("elect_leaders"))
def placement_of_leaders(side: Side, version: int) -> None:
    topic = side.topic(replicated=False)
    for kind in (0, 1) if version else (0,):
        for name, index in ((topic, 0), (topic, 9), (side.name("none"), 0)):
            named = [{"topic": name, "partitions": [index]}]
            side.call("elect_leaders", version, election_type=kind, topic_partitions=named)


@case(served("describe_quorum"))
def placement_of_metadata(side: Side, version: int) -> None:
    """Only refusals: the members and offsets of a real quorum are specific to each server."""
    for name, index in (("__cluster_metadata", 1), (side.name("none"), 0)):
        side.call(
            "describe_quorum",
            version,
            topics=[{"topic_name": name, "partitions": [{"partition_index": index}]}],
        )


@case(served("list_config_resources"))
def placement_of_settings(side: Side, version: int) -> None:
    side.topic()
    name = "consumer.session.timeout.ms"
    group = {"resource_type": 32, "resource_name": side.name("group")}
    for resource, setting, value in (
        (group, "nonsense", "1"),
        (group, name, "soon"),
        (group, name, "1"),
        (group | {"resource_name": ""}, name, "50000"),
        (group, name, "50000"),
    ):
        configs = [{"name": setting, "config_operation": 0, "value": value}]
        side.call(
            "incremental_alter_configs", 1, resources=[resource | {"configs": configs}], validate_only=False
        )
    side.until(
        lambda answer: answer.results[0].configs[0].value == "50000",
        "describe_configs",
        4,
        resources=[group | {"configuration_keys": [name]}],
    )
    for types in ([2], [32], [16], [2, 99]):
        side.call("list_config_resources", version, resource_types=types)
