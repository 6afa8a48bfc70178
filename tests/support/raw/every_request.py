"""One harmless request for every version of every Kafka API that needs a permission.

The requests name resources of three kinds: `own-...` exist, `own-absent` does not, and `other-...` exist. Tests grant
permissions on the prefix `own-`. A request changes nothing that another one depends on.
"""

import dataclasses
from collections.abc import Iterator, Mapping
from typing import Any, NamedTuple
from uuid import UUID

from tests.support.secure import acl, creations
from tests.support.sim.node import batch
from wire.apis import APIS, ApiKey
from wire.errors import ErrorCode

TOPICS = ("own-topic", "other-topic", "own-victim")
"""The topics that have to exist. Only DeleteTopics names the last one."""
PUBLIC = {ApiKey.API_VERSIONS, ApiKey.SASL_HANDSHAKE, ApiKey.SASL_AUTHENTICATE, ApiKey.DESCRIBE_CLUSTER}
_NAMED = ("own-topic", "other-topic", "own-absent")
_GROUPS = ("own-group", "other-group")
_UNKNOWN_ID = UUID(int=77)


class Request(NamedTuple):
    key: ApiKey
    version: int
    fields: dict[str, Any]


def every_request(ids: Mapping[str, UUID], *, all_versions: bool = True) -> Iterator[Request]:
    """`ids` has the ids of `TOPICS`. Without `all_versions`, each API comes in its oldest and newest version."""
    for spec in APIS.values():
        if spec.is_private or spec.key in PUBLIC:
            continue
        versions = range(spec.min_served, spec.max_version + 1)
        for version in versions if all_versions else sorted({versions[0], versions[-1]}):
            yield Request(ApiKey(spec.key), version, _fields(ApiKey(spec.key), version, ids))


def _fields(key: ApiKey, version: int, ids: Mapping[str, UUID]) -> dict[str, Any]:
    def topics(name_field: str = "name", *, by_id: bool = False, **fields: Any) -> list[dict[str, Any]]:
        if by_id:
            return [{"topic_id": ids.get(name, _UNKNOWN_ID), **fields} for name in _NAMED]
        return [{name_field: name, **fields} for name in _NAMED]

    first = [{"partition_index": 0}]
    member = {"group_id": "own-group", "member_id": "nobody"}
    producer = {"transactional_id": "own-id", "producer_id": 12345, "producer_epoch": 0}
    resources = [
        *({"resource_type": 2, "resource_name": name} for name in _NAMED),
        *({"resource_type": 32, "resource_name": name} for name in _GROUPS),
        {"resource_type": 4, "resource_name": ""},
    ]
    selection = {
        "resource_type_filter": 2,
        "resource_name_filter": "no-such-acl",
        "pattern_type_filter": 3,
        "operation": 1,
        "permission_type": 1,
    }
    match key:
        case ApiKey.PRODUCE:
            data = topics(by_id=version >= 13, partition_data=[{"index": 9, "records": _BATCH}])
            return {"acks": 1, "timeout": 5000, "topic_data": data}
        case ApiKey.FETCH:
            wanted = [{"partition": 0, "partition_max_bytes": 1000}]
            return {"replica_id": -1, "topics": topics("topic", by_id=version >= 13, partitions=wanted)}
        case ApiKey.LIST_OFFSETS:
            return {"replica_id": -1, "topics": topics(partitions=[{"partition_index": 0, "timestamp": -1}])}
        case ApiKey.METADATA:
            return {"topics": topics(by_id=version >= 13), "include_topic_authorized_operations": True}
        case ApiKey.OFFSET_COMMIT:
            return {"group_id": "own-offsets", "topics": topics(by_id=version >= 10, partitions=first)}
        case ApiKey.OFFSET_FETCH:
            wanted = topics(by_id=version >= 10, partition_indexes=[0])
            return {
                "group_id": "own-group",
                "topics": wanted if version < 8 else None,
                "groups": [{"group_id": name, "topics": wanted} for name in _GROUPS],
            }
        case ApiKey.FIND_COORDINATOR:
            return {"key": "own-group", "key_type": version % 2, "coordinator_keys": _GROUPS}
        case ApiKey.JOIN_GROUP:
            protocols = [{"name": "range"}]
            return member | {"session_timeout": 30_000, "protocol_type": "consumer", "protocols": protocols}
        case ApiKey.HEARTBEAT | ApiKey.SYNC_GROUP:
            return member | ({"protocol_type": "consumer", "protocol_name": "range"} if key == 14 else {})
        case ApiKey.LEAVE_GROUP:
            return member | {"members": [{"member_id": "nobody"}]}
        case ApiKey.DESCRIBE_GROUPS:
            return {"groups": _GROUPS}
        case ApiKey.CONSUMER_GROUP_DESCRIBE | ApiKey.SHARE_GROUP_DESCRIBE:
            return {"group_ids": _GROUPS}
        case ApiKey.CONSUMER_GROUP_HEARTBEAT | ApiKey.SHARE_GROUP_HEARTBEAT:
            return member | {"member_epoch": 5, "subscribed_topic_names": ["own-topic"]}
        case ApiKey.SHARE_FETCH | ApiKey.SHARE_ACKNOWLEDGE:
            return member | {"share_session_epoch": 5, "topics": topics(by_id=True, partitions=first)}
        case ApiKey.DESCRIBE_SHARE_GROUP_OFFSETS:
            return {
                "groups": [
                    {"group_id": name, "topics": topics("topic_name", partitions=[0])} for name in _GROUPS
                ]
            }
        case ApiKey.ALTER_SHARE_GROUP_OFFSETS:
            return {"group_id": "own-queue", "topics": topics("topic_name", partitions=first)}
        case ApiKey.DELETE_SHARE_GROUP_OFFSETS:
            return {"group_id": "own-group", "topics": topics("topic_name")}
        case ApiKey.LIST_GROUPS | ApiKey.LIST_TRANSACTIONS | ApiKey.DESCRIBE_CLIENT_QUOTAS:
            return {}
        case ApiKey.CREATE_TOPICS:
            return {
                "topics": topics(num_partitions=1, replication_factor=1),
                "validate_only": True,
                "timeout": 5000,
            }
        case ApiKey.DELETE_TOPICS:
            names = ["own-victim", "own-absent", "other-absent"]
            return {"topic_names": names, "topics": [{"name": name} for name in names], "timeout": 5000}
        case ApiKey.DELETE_RECORDS:
            return {"topics": topics(partitions=first), "timeout": 5000}
        case ApiKey.INIT_PRODUCER_ID:
            return {"transactional_id": None if version % 2 else "own-new-id", "transaction_timeout": 60_000}
        case ApiKey.OFFSET_FOR_LEADER_EPOCH:
            return {"topics": topics("topic", partitions=[{"partition": 0}])}
        case ApiKey.ADD_PARTITIONS_TO_TXN:
            added = producer | {"topics": topics(partitions=[0])[:2]}
            return {
                "transactions": [added],
                **{f"v3_and_below_{name}": value for name, value in added.items()},
            }
        case ApiKey.ADD_OFFSETS_TO_TXN:
            return producer | {"group_id": "own-group"}
        case ApiKey.END_TXN:
            return producer
        case ApiKey.WRITE_TXN_MARKERS:
            return {
                "markers": [
                    {"producer_id": 12345, "topics": [{"name": "own-absent", "partition_indexes": [0]}]}
                ]
            }
        case ApiKey.TXN_OFFSET_COMMIT:
            return producer | {"group_id": "own-group", "topics": topics(partitions=first)}
        case ApiKey.DESCRIBE_ACLS:
            return selection
        case ApiKey.CREATE_ACLS:
            return {"creations": creations([acl("somebody", "read topic something")])}
        case ApiKey.DELETE_ACLS:
            return {"filters": [selection]}
        case ApiKey.DESCRIBE_CONFIGS:
            return {"resources": resources}
        case ApiKey.ALTER_CONFIGS | ApiKey.INCREMENTAL_ALTER_CONFIGS:
            if key is ApiKey.ALTER_CONFIGS:
                # Kafka refuses to reset the cluster's defaults with INVALID_CONFIG. Make sealog refuse it too.
                resources[-1]["configs"] = [{"name": "nonsense", "value": "1"}]
            return {"resources": resources, "validate_only": True}
        case ApiKey.DESCRIBE_LOG_DIRS:
            return {"topics": None}
        case ApiKey.CREATE_PARTITIONS:
            return {"topics": topics(count=2), "validate_only": True, "timeout": 5000}
        case ApiKey.DELETE_GROUPS:
            return {"groups_names": _GROUPS}
        case ApiKey.OFFSET_DELETE:
            return {"group_id": "own-group", "topics": topics(partitions=first)}
        case ApiKey.ALTER_CLIENT_QUOTAS:
            entry = {"entity": [{"entity_type": "user", "entity_name": "somebody"}]}
            return {
                "entries": [entry | {"ops": [{"key": "producer_byte_rate", "value": 1e6}]}],
                "validate_only": True,
            }
        case ApiKey.DESCRIBE_USER_SCRAM_CREDENTIALS:
            return {"users": [{"name": "somebody"}]}
        case ApiKey.ALTER_USER_SCRAM_CREDENTIALS:
            return {"deletions": [{"name": "somebody", "mechanism": 1}]}
        case ApiKey.DESCRIBE_PRODUCERS:
            return {"topics": topics(partition_indexes=[0])}
        case ApiKey.DESCRIBE_TRANSACTIONS:
            return {"transactional_ids": ["own-id", "other-id"]}
        case ApiKey.ELECT_LEADERS:
            return {"topic_partitions": [{"topic": "own-absent", "partitions": [0]}], "timeout": 5000}
        case ApiKey.ALTER_PARTITION_REASSIGNMENTS:
            return {
                "topics": [{"name": "own-absent", "partitions": [{"partition_index": 0, "replicas": None}]}]
            }
        case ApiKey.LIST_PARTITION_REASSIGNMENTS:
            return {"topics": None}
        case ApiKey.DESCRIBE_QUORUM:
            return {"topics": [{"topic_name": "__cluster_metadata", "partitions": first}]}
        case ApiKey.LIST_CONFIG_RESOURCES:
            return {}
        case ApiKey.DESCRIBE_TOPIC_PARTITIONS:
            return {"topics": topics()}
    raise AssertionError(f"add a request for {key.name} here, so that its permissions are tested")


_BATCH = batch(b"value")
_LABELS = (
    "name",
    "topic",
    "topic_name",
    "topic_id",
    "group_id",
    "key",
    "resource_name",
    "transactional_id",
    "user",
)


def error_codes(message: Any, ids: Mapping[str, UUID], path: str = "") -> dict[str, str]:
    """Every error code in a response, by the names of the resources that enclose it."""
    label = next(
        (getattr(message, name) for name in _LABELS if getattr(message, name, None) is not None), None
    )
    if label is not None:
        path += "/" + next((name for name, known in ids.items() if known == label), str(label))
    found = {}
    for field in dataclasses.fields(message):
        value = getattr(message, field.name)
        if isinstance(value, ErrorCode):
            found[f"{path}:{field.name}"] = value.name
        elif isinstance(value, tuple):
            for item in filter(dataclasses.is_dataclass, value):
                found |= error_codes(item, ids, f"{path}.{field.name}")
    return found
