"""DescribeTopicPartitions (key 75; KIP-966): topics by name, a page of partitions at a time."""

from __future__ import annotations

from typing import Any

from broker.api.data.metadata import PartitionLeaders
from broker.api.operations import TOPIC, allowed
from broker.config import topic_names
from broker.controller.controller import Controller
from broker.net.call import Call, Steps, stepwise
from broker.replicas.topics import ReplicatedTopic
from wire.errors import ErrorCode
from wire.request_types import DescribeTopicPartitionsRequest

MAX_PARTITIONS = 2_000
"""The limit per response, regardless of the request (Kafka's max.request.partition.size.limit)."""


@stepwise
def handle(node: Controller, call: Call, request: DescribeTopicPartitionsRequest) -> Steps[None]:
    cursor = request.cursor
    start = (cursor.topic_name, cursor.partition_index) if cursor is not None else ("", 0)
    named = {topic.name for topic in request.topics}
    if cursor is not None and (start[1] < 0 or (named and start[0] not in named)):
        call.answer(topics=(_refused(topic.name, ErrorCode.invalid_request) for topic in request.topics))
        return
    names = sorted(named or (topic.name for topic in node.topics))
    left = min(max(request.response_partition_limit, 1), MAX_PARTITIONS)
    found: list[Any] = []
    next_cursor, leaders = None, PartitionLeaders(node, call)
    for name in names:
        yield 2
        if name < start[0]:
            continue
        first = start[1] if name == start[0] else 0
        topic = node.topics.get(name)
        if topic is None:
            legal = topic_names.is_legal(name)
            code = ErrorCode.unknown_topic_or_partition if legal else ErrorCode.invalid_topic_exception
            found.append(_refused(name, code))
            continue
        if not left:
            next_cursor = {"topic_name": name, "partition_index": first}
            break
        partitions = topic.partitions[first : first + left]
        left -= len(partitions)
        found.append(_topic(leaders, topic, partitions))
        if first + len(partitions) < len(topic.partitions):
            next_cursor = {"topic_name": name, "partition_index": first + len(partitions)}
            break
    call.answer(topics=found, next_cursor=next_cursor)


def _topic(leaders: PartitionLeaders, topic: ReplicatedTopic, partitions: Any) -> Any:
    return {
        "error_code": ErrorCode.none,
        "name": topic.name,
        "topic_id": topic.id,
        "partitions": (
            {**leaders.describe(partition), "eligible_leader_replicas": (), "last_known_elr": ()}
            for partition in partitions
        ),
        "topic_authorized_operations": allowed(TOPIC, True),
    }


def _refused(name: str, code: ErrorCode) -> Any:
    return {
        "error_code": code,
        "name": name,
        "topic_id": None,
        "partitions": (),
        "topic_authorized_operations": allowed(TOPIC, bool(name) and code is not ErrorCode.invalid_request),
    }
