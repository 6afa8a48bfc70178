"""The checks of the topic and configuration APIs that do not fit a pattern of `broker.security.screening`."""

from __future__ import annotations

from dataclasses import replace
from typing import Any, Final

from broker.config.group_settings import DEAD_LETTER_TOPIC
from broker.config.value_types import trim
from broker.security.screening import (
    DENIAL_CODES,
    ITEM_COST_US,
    Check,
    Fields,
    Screening,
    Work,
    check,
    describe,
)
from wire.acls import CLUSTER_NAME, Operation, ResourceType
from wire.errors import ErrorCode

TOPIC: Final = ResourceType.TOPIC
CLUSTER: Final = ResourceType.CLUSTER
DENIED: Final = ErrorCode.topic_authorization_failed
NOT_REQUESTED: Final = -(1 << 31)
"""The value of an "authorized operations" field that the client did not ask for (KIP-430)."""

_CONFIG_RESOURCES: Final = {2: TOPIC, 32: ResourceType.GROUP}
"""By DescribeConfigs' resource type. Everything else belongs to the cluster."""


def narrow_operations(
    screening: Screening, item: Any, field: str, resource_type: ResourceType, name: str
) -> Any:
    """Return `item` with only the caller's permissions left in its "authorized operations" bit set, `field`.

    Handlers set the bits of all operations that exist for the resource type.
    """
    offered = getattr(item, field, NOT_REQUESTED)
    if offered == NOT_REQUESTED:
        return item
    if not screening.may(Operation.DESCRIBE, resource_type, name):
        return replace(item, **{field: 0})
    allowed = sum(
        1 << one for one in Operation if offered >> one & 1 and screening.may(one, resource_type, name)
    )
    return replace(item, **{field: allowed})


def _narrow_topics(screening: Screening) -> None:
    screening.amend_each(
        "topics",
        lambda topic: narrow_operations(
            screening, topic, "topic_authorized_operations", TOPIC, topic.name or ""
        ),
    )


@check("none; the authorized operations need Describe on the cluster")
def cluster_operations(screening: Screening) -> None:
    if getattr(screening.request, "include_cluster_authorized_operations", False):
        field = "cluster_authorized_operations"
        screening.amend(lambda response: narrow_operations(screening, response, field, CLUSTER, CLUSTER_NAME))


@check("Describe on each topic; to create one automatically, Create on it or on the cluster")
def metadata(screening: Screening) -> Work:
    request = screening.request
    # The handler lists only the topics that `Call.visibility` shows.
    if request.topics:
        yield from _metadata_of_named_topics(screening)
    if getattr(request, "include_topic_authorized_operations", False):
        _narrow_topics(screening)
    cluster_operations.apply(screening)


def _metadata_of_named_topics(screening: Screening) -> Work:
    request = screening.request
    creates = screening.auto_creates_topics and getattr(request, "allow_auto_topic_creation", True)
    kept: list[Any] = []
    refused: list[Fields] = []
    for item in request.topics:
        yield ITEM_COST_US
        topic_id = getattr(item, "topic_id", None)
        if screening.version < 12 and (topic_id is not None or item.name is None):
            # The handler refuses such a request as a whole, without looking at any topic.
            return
        # Like the handler, prefer the id. The response must not reveal the name behind it.
        name = item.name
        if topic_id is not None or name is None:
            found = screening.topics.get_by_id(topic_id)
            name = found.name if found is not None else None
        if name is None:
            refused.append({"topic_id": topic_id, "name": None, "error_code": ErrorCode.unknown_topic_id})
        elif screening.authorize(Operation.DESCRIBE, TOPIC, name) and (
            not creates or screening.topics.get(name) is not None or _may_create(screening, name)
        ):
            kept.append(item)
        else:
            refused.append({"topic_id": topic_id, "name": None if topic_id else name, "error_code": DENIED})
    if refused:
        # The handler runs even if no topic is left, because the client needs the list of brokers.
        screening.request = replace(request, topics=tuple(kept))
        if not kept:
            screening.amend(lambda response: replace(response, topics=()))
        yield from screening.report("topics", refused)


def _may_create(screening: Screening, name: str) -> bool:
    return screening.may(Operation.CREATE, CLUSTER) or screening.authorize(Operation.CREATE, TOPIC, name)


@check("Describe on each topic")
def describe_topic_partitions(screening: Screening) -> Work:
    request = screening.request
    cursor = request.cursor
    names = {topic.name for topic in request.topics}
    if cursor is not None and (cursor.partition_index < 0 or (names and cursor.topic_name not in names)):
        return  # The handler refuses such a request as a whole, without looking at any topic.
    # To list all topics, name the visible ones instead of filtering the response, whose cursor could name a hidden one.
    permits = screening.authorize if names else screening.may
    allowed = set()
    for name in names or [topic.name for topic in screening.topics]:
        if permits(Operation.DESCRIBE, TOPIC, name):
            allowed.add(name)
        yield ITEM_COST_US
    start = cursor.topic_name if cursor is not None else ""
    left = sorted(name for name in allowed if name >= start)
    if left:
        screening.request = screening.build_request(
            topics=[{"name": name} for name in left],
            response_partition_limit=request.response_partition_limit,
            cursor=cursor if left[0] == start else None,
        )
    else:
        screening.respond()
    _narrow_topics(screening)
    yield from screening.report(
        "topics", [{"name": name, "error_code": DENIED} for name in sorted(names - allowed) if name >= start]
    )


@check("Create on each topic or on the cluster; DescribeConfigs on a topic to get its settings back")
def create_topics(screening: Screening) -> Work:
    def hide_settings(result: Any) -> Any:
        if result.error_code or screening.may(Operation.DESCRIBE_CONFIGS, TOPIC, result.name):
            return result
        return replace(
            result, topic_config_error_code=DENIED, num_partitions=-1, replication_factor=-1, configs=()
        )

    if screening.version >= 5:
        screening.amend_each("topics", hide_settings)
    return screening.refuse_some(
        "topics",
        "topics",
        lambda topic: (
            None
            if _may_create(screening, topic.name)
            else {"name": topic.name, "error_code": DENIED, "error_message": "Authorization failed."}
        ),
    )


@check("Delete on each topic or on the cluster")
def delete_topics(screening: Screening) -> Work:
    def refusal(item: Any) -> Fields | None:
        given, topic_id = (item, None) if isinstance(item, str) else (item.name, item.topic_id)
        if (given is None) is (topic_id is None):
            return {"name": given, "topic_id": topic_id, "error_code": ErrorCode.invalid_request}
        name = given if given is not None else screening.topic_name(item)
        if name is None:
            return {"name": None, "topic_id": topic_id, "error_code": ErrorCode.unknown_topic_id}
        if screening.authorize(Operation.DELETE, TOPIC, name):
            return None
        if not screening.may(Operation.DESCRIBE, TOPIC, name):
            return {"name": given, "topic_id": topic_id, "error_code": DENIED}
        code = DENIED if screening.topics.get(name) is not None else ErrorCode.unknown_topic_or_partition
        return {"name": name, "topic_id": topic_id, "error_code": code}

    if not screening.may(Operation.DELETE, CLUSTER):
        yield from screening.refuse_some(
            "topics" if screening.version >= 6 else "topic_names", "responses", refusal
        )


def configs(operation: Operation, response_field: str) -> Check:
    """The check of DescribeConfigs, AlterConfigs or IncrementalAlterConfigs."""

    def apply(screening: Screening) -> Work:
        def refusal(resource: Any) -> Fields | None:
            resource_type = _CONFIG_RESOURCES.get(resource.resource_type, CLUSTER)
            name = CLUSTER_NAME if resource_type is CLUSTER else resource.resource_name
            if not screening.authorize(operation, resource_type, name):
                code = DENIAL_CODES[resource_type]
            elif resource_type is ResourceType.GROUP and not _may_write_dead_letters(screening, resource):
                code = DENIAL_CODES[TOPIC]
            else:
                return None
            return {
                "error_code": code,
                "resource_type": resource.resource_type,
                "resource_name": resource.resource_name,
            }

        return screening.refuse_some("resources", response_field, refusal)

    text = f"{describe(operation, TOPIC)[0]} on each topic or group; on the cluster for a broker"
    return Check(
        text + ("; Write on a dead-letter topic" if operation is Operation.ALTER_CONFIGS else ""), apply
    )


def _may_write_dead_letters(screening: Screening, resource: Any) -> bool:
    """Return whether the caller has Write on the dead-letter topic that it names, if it names one.

    The handler refuses a repeated setting. `DeadLetters` checks Read on each topic from which it copies records.
    """
    named = (one.value for one in getattr(resource, "configs", ()) if one.name == DEAD_LETTER_TOPIC)
    topic = trim(next(named, None) or "")
    return not topic or screening.authorize(Operation.WRITE, TOPIC, topic)
