"""The checks of the consumer group and transaction APIs that do not fit a pattern of `broker.security.screening`."""

from __future__ import annotations

from collections.abc import Generator
from dataclasses import replace
from typing import Any, Final

from broker.security.screening import (
    DENIAL_CODES,
    ITEM_COST_US,
    Check,
    Fields,
    Items,
    Screening,
    Work,
    check,
    error,
    need,
    need_on_each,
)
from broker.security.topic_checks import narrow_operations
from wire import codec
from wire.acls import Operation, ResourceType
from wire.errors import ErrorCode

TOPIC: Final = ResourceType.TOPIC
GROUP: Final = ResourceType.GROUP
CLUSTER: Final = ResourceType.CLUSTER
TRANSACTIONAL_ID: Final = ResourceType.TRANSACTIONAL_ID

_COORDINATOR_TYPES: Final = {0: GROUP, 1: TRANSACTIONAL_ID}
_NO_OFFSET: Final = {"committed_offset": -1, "committed_leader_epoch": -1, "metadata": ""}


def _describes_topic(screening: Screening, item: Any, attribute: str = "name") -> bool:
    name = screening.topic_name(item, attribute)
    return name is not None and screening.may(Operation.DESCRIBE, TOPIC, name)


@check("Describe on each group or transactional id")
def find_coordinator(screening: Screening) -> Work | None:
    resource_type = _COORDINATOR_TYPES.get(getattr(screening.request, "key_type", 0))
    if resource_type is None:
        return None  # The handler refuses it.
    nowhere = {"node_id": -1, "host": "", "port": -1}
    if screening.version < 4:
        return need(Operation.DESCRIBE, resource_type, "key", error(**nowhere)).apply(screening)
    keys = Items(
        "coordinator_keys",
        "coordinators",
        None,
        lambda key, code: {"key": key, "error_code": code, **nowhere},
    )
    return need_on_each(Operation.DESCRIBE, resource_type, keys).apply(screening)


def _no_offsets(topic: Any, code: ErrorCode) -> Fields:
    key = "name" if hasattr(topic, "name") else "topic_id"
    partitions = [
        {"partition_index": index, "error_code": code, **_NO_OFFSET} for index in topic.partition_indexes
    ]
    return {key: getattr(topic, key), "partitions": partitions}


_OFFSET_TOPICS: Final = Items("topics", "topics", "name", _no_offsets)


@check("Describe on each group and on each topic")
def offset_fetch(screening: Screening) -> Work | None:
    request = screening.request
    if screening.version >= 8:
        return _offset_fetch_of_groups(screening)
    if not screening.authorize(Operation.DESCRIBE, GROUP, request.group_id):
        refuse = _OFFSET_TOPICS.refuse_all if screening.version < 2 else error()
        return refuse(screening, ErrorCode.group_authorization_failed)
    if request.topics is None:
        screening.amend_each("topics", lambda topic: topic if _describes_topic(screening, topic) else None)
    return need_on_each(Operation.DESCRIBE, TOPIC, _OFFSET_TOPICS).apply(screening)


def _offset_fetch_of_groups(screening: Screening) -> Work | None:
    """Reading offsets changes nothing, so the handler may read them all, and the response is censored."""
    listed = {group.group_id for group in screening.request.groups if group.topics is None}

    def censor(group: Any) -> Generator[int, None, Any]:
        topics = []
        for topic in group.topics:
            yield ITEM_COST_US
            name = screening.topic_name(topic)
            if group.group_id in listed:
                if _describes_topic(screening, topic):
                    topics.append(topic)
            elif name is not None and screening.authorize(Operation.DESCRIBE, TOPIC, name):
                topics.append(topic)
            else:
                code = ErrorCode.unknown_topic_id if name is None else ErrorCode.topic_authorization_failed
                partitions = []
                for one in topic.partitions:
                    partitions.append(replace(one, error_code=code, **_NO_OFFSET))
                    yield ITEM_COST_US
                topics.append(replace(topic, partitions=tuple(partitions)))
        return replace(group, topics=tuple(topics))

    screening.amend_each("groups", censor)
    groups = Items(
        "groups", "groups", "group_id", lambda one, code: {"group_id": one.group_id, "error_code": code}
    )
    return need_on_each(Operation.DESCRIBE, GROUP, groups).apply(screening)


def offset_delete(topics: Check, field: str = "topics") -> Check:
    """As in Kafka, an error of the group replaces the results of its topics, even if all of them are refused."""

    def apply(screening: Screening) -> Work:
        yield from topics.apply(screening) or ()
        screening.response = None
        screening.amend(
            lambda response: replace(response, **{field: ()}) if response.error_code else response
        )

    return Check(topics.text, apply)


@check("")
def group_operations(screening: Screening) -> None:
    if getattr(screening.request, "include_authorized_operations", False):
        screening.amend_each(
            "groups",
            lambda group: narrow_operations(screening, group, "authorized_operations", GROUP, group.group_id),
        )


@check("Describe on each topic that it subscribes to")
def subscription(screening: Screening) -> Work:
    for name in screening.request.subscribed_topic_names or ():
        if not screening.authorize(Operation.DESCRIBE, TOPIC, name):
            screening.respond(error_code=ErrorCode.topic_authorization_failed)
            return
        yield ITEM_COST_US

    def hide_topics(response: Any) -> Any:
        """An assignment may be older than the removal of an ACL."""
        if response.assignment is None:
            return response
        # A topic that this node does not know yet stays, since the coordinator has filtered the assignment already.
        visible = tuple(
            topic
            for topic in response.assignment.topic_partitions
            if screening.topic_name(topic) is None or _describes_topic(screening, topic)
        )
        return replace(response, assignment=replace(response.assignment, topic_partitions=visible))

    screening.amend(hide_topics)


@check("Describe on each topic that is assigned in it")
def assigned_topics(screening: Screening) -> None:
    def censor(group: Any) -> Any:
        if all(
            screening.may(Operation.DESCRIBE, TOPIC, topic.topic_name)
            for member in group.members
            for assignment in (member.assignment, getattr(member, "target_assignment", member.assignment))
            for topic in assignment.topic_partitions
        ):
            return group
        return codec.build(
            screening.api_key,
            screening.version,
            type(group).__name__,
            group_id=group.group_id,
            error_code=ErrorCode.topic_authorization_failed,
            error_message="The group has topics that the client is not authorized to describe.",
        )

    screening.amend_each("groups", censor)


@check(
    "Write on the transactional id, and TwoPhaseCommit to use that; "
    "without an id, Write on any topic or IdempotentWrite on the cluster"
)
def init_producer_id(screening: Screening) -> None:
    name = screening.request.transactional_id
    if name is not None:
        resource_type = TRANSACTIONAL_ID
        allowed = screening.authorize(Operation.WRITE, TRANSACTIONAL_ID, name) and (
            not getattr(screening.request, "enable2_pc", False)
            or screening.authorize(Operation.TWO_PHASE_COMMIT, TRANSACTIONAL_ID, name)
        )
    else:
        resource_type = CLUSTER
        writes = screening.access.authorizer.allows_any(screening.caller, Operation.WRITE, TOPIC)
        allowed = writes or screening.authorize(Operation.IDEMPOTENT_WRITE, CLUSTER)
    if not allowed:
        screening.respond(error_code=DENIAL_CODES[resource_type], producer_id=-1, producer_epoch=-1)


@check("Write on the transactional id and on every topic; from version 4 on, ClusterAction on the cluster")
def add_partitions_to_txn(screening: Screening) -> Work:
    request = screening.request
    if screening.version >= 4:
        if not screening.authorize(Operation.CLUSTER_ACTION, CLUSTER):
            screening.respond(error_code=ErrorCode.cluster_authorization_failed)
        return
    names = [topic.name for topic in request.v3_and_below_topics]
    if screening.authorize(Operation.WRITE, TRANSACTIONAL_ID, request.v3_and_below_transactional_id):
        denied = set()
        for name in names:
            if not screening.authorize(Operation.WRITE, TOPIC, name):
                denied.add(name)
            yield ITEM_COST_US
        if not denied:
            return
        codes = dict.fromkeys(names, ErrorCode.operation_not_attempted)
        codes |= dict.fromkeys(denied, ErrorCode.topic_authorization_failed)
    else:
        codes = dict.fromkeys(names, ErrorCode.transactional_id_authorization_failed)
    screening.respond()
    yield from screening.refuse_some(
        "v3_and_below_topics",
        "results_by_topic_v3_and_below",
        lambda topic: {
            "name": topic.name,
            "results_by_partition": [
                {"partition_index": index, "partition_error_code": codes[topic.name]}
                for index in topic.partitions
            ],
        },
    )


@check("Describe on each topic to list it")
def transaction_topics(screening: Screening) -> None:
    screening.amend_each(
        "transaction_states",
        lambda state: replace(
            state, topics=tuple(one for one in state.topics if _describes_topic(screening, one, "topic"))
        ),
    )


def refuse_markers(screening: Screening, code: ErrorCode) -> Work:
    """Refuse WriteTxnMarkers, whose results are nested one level deeper than those of other APIs."""

    def build(suffix: str, **fields: Any) -> Any:
        return codec.build(screening.api_key, screening.version, f"WritableTxnMarker{suffix}", **fields)

    markers = []
    for marker in screening.request.markers:
        topics = []
        for topic in marker.topics:
            partitions = []
            for index in topic.partition_indexes:
                partitions.append(build("PartitionResult", partition_index=index, error_code=code))
                yield ITEM_COST_US
            topics.append(build("TopicResult", name=topic.name, partitions=partitions))
            yield ITEM_COST_US
        markers.append(build("Result", producer_id=marker.producer_id, topics=topics))
        yield ITEM_COST_US
    screening.respond()
    screening.amend(lambda response: replace(response, markers=tuple(markers)))
