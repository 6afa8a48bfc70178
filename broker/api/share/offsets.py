"""DescribeShareGroupOffsets (key 90; KIP-1226), AlterShareGroupOffsets (91) and DeleteShareGroupOffsets (92)."""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Sequence
from typing import Any
from uuid import UUID

from broker.api.context import NodeContext
from broker.api.waits import catch_up_on_topics, outcome_of
from broker.coordinator.shard import CoordinatorShard
from broker.net.call import Call, Fields, Steps, error_fields, stepwise
from broker.queues.shard_queues import Queue
from broker.queues.share_partition import SharePartition
from raftish.tasks import Task
from wire.errors import ErrorCode, KafkaError
from wire.request_types import (
    AlterShareGroupOffsetsRequest,
    DeleteShareGroupOffsetsRequest,
    DescribeShareGroupOffsetsRequest,
)

_WRITE_COST_US = 100


@stepwise
def describe(node: NodeContext, call: Call, request: DescribeShareGroupOffsetsRequest) -> Steps[None]:
    wanted = {group.group_id: group.topics for group in request.groups}
    shards = yield from node.shards.enter_each(call, wanted)
    groups: list[Fields] = []
    for group_id, shard in shards.items():
        if not group_id or isinstance(shard, ErrorCode):
            groups.append(
                {"group_id": group_id, "error_code": shard if group_id else ErrorCode.invalid_group_id}
            )
        else:
            queues = list(shard.queues.of(group_id).values())
            current = (yield from outcome_of(Task(shard.refresh_logs(queues)))) if queues else set()
            groups.append(
                {"group_id": group_id, "topics": _topics(shard, call, group_id, wanted[group_id], current)}
            )
        yield 5
    call.answer(groups=groups)


def _topics(
    shard: CoordinatorShard, call: Call, group_id: str, named: Sequence[Any] | None, current: set[Queue]
) -> Iterator[Fields]:
    queues = shard.queues.of(group_id)
    wanted: Iterable[tuple[str, Iterable[int]]]
    if named is None:
        group = shard.groups.share.groups.get(group_id)
        topic_ids = {topic_id for topic_id, _ in queues}.union(*(group.target.values() if group else ()))
        known = filter(None, map(shard.topics.get_by_id, sorted(topic_ids)))
        wanted = ((one.name, range(len(one.partitions))) for one in known if call.visibility.topic(one.name))
    else:
        wanted = ((one.topic_name, one.partitions) for one in named)
    for name, indexes in wanted:
        is_visible = call.visibility.topic(name)
        topic = shard.topics.get(name) if is_visible else None
        code = ErrorCode.none if is_visible else ErrorCode.topic_authorization_failed
        partitions = (
            _partition(index, queues.get((topic.id, index)) if topic else None, code, current)
            for index in indexes
        )
        yield {"topic_name": name, "topic_id": topic.id if topic else None, "partitions": partitions}


def _partition(index: int, queue: Queue | None, code: ErrorCode, current: set[Queue]) -> Fields:
    if queue is None:
        return {"partition_index": index, "start_offset": -1, "lag": -1, "error_code": code}
    return {
        "partition_index": index,
        "start_offset": queue.records.start_offset,
        "leader_epoch": max(queue.leader_epoch, 0),
        "lag": queue.records.backlog(queue.log) if queue in current else -1,
    }


@stepwise
def alter(node: CoordinatorShard, call: Call, request: AlterShareGroupOffsetsRequest) -> Steps[None]:
    """Set start offsets, and forget all deliveries and acknowledgements. A group that does not exist is created."""
    group_id, responses = request.group_id, []
    yield from catch_up_on_topics(
        node,
        ((topic.topic_name, one.partition_index) for topic in request.topics for one in topic.partitions),
    )
    try:
        node.groups.share.ensure(group_id, call.caller.owner)
        _check_idle(node, group_id)
    except KafkaError as refused:
        call.answer(**error_fields(refused))
        return
    for wanted in request.topics:
        partitions = []
        for one in wanted.partitions:
            error = _set_start(node, group_id, wanted.topic_name, one.partition_index, one.start_offset)
            partitions.append({"partition_index": one.partition_index, **error_fields(error)})
            yield _WRITE_COST_US
        topic = node.topics.get(wanted.topic_name)
        responses.append(
            {"topic_name": wanted.topic_name, "topic_id": topic and topic.id, "partitions": partitions}
        )
        yield 3
    _answer_when_durable(node, call, responses)


def _set_start(
    node: CoordinatorShard, group_id: str, topic: str, index: int, offset: int
) -> KafkaError | None:
    """A negative offset leaves the start to `share.auto.offset.reset`."""
    try:
        _check_idle(node, group_id)  # again, because the request may have paused
        partition = node.topics.partition(node.topics.get(topic), index).topic_id, int(index)
        if offset >= 0:
            node.queues.reset(group_id, partition, SharePartition.starting_at(int(offset)))
        elif queue := node.queues.of(group_id).get(partition):
            node.queues.delete(queue)
    except KafkaError as refused:
        return refused
    return None


@stepwise
def delete(node: CoordinatorShard, call: Call, request: DeleteShareGroupOffsetsRequest) -> Steps[None]:
    group_id, responses = request.group_id, []
    read = {topic_id for topic_id, _ in node.queues.of(group_id)}
    topic_ids: set[UUID] = set()
    for wanted in request.topics:
        topic = node.topics.get(wanted.topic_name)
        if topic is not None and topic.id in read:
            topic_ids.add(topic.id)
            responses.append({"topic_name": topic.name, "topic_id": topic.id})
        else:
            error = KafkaError(
                ErrorCode.unknown_topic_or_partition, "the group has no offsets for this topic"
            )
            responses.append({"topic_name": wanted.topic_name, **error_fields(error)})
        yield 5
    try:
        _check_idle(node, group_id)
    except KafkaError as refused:
        call.answer(**error_fields(refused))
        return
    for (topic_id, _), queue in list(node.queues.of(group_id).items()):
        if topic_id in topic_ids:
            node.queues.delete(queue)
    _answer_when_durable(node, call, responses)


def _check_idle(node: CoordinatorShard, group_id: str) -> None:
    """Raise KafkaError unless the share group exists, and has neither members nor undecided transactions."""
    group = node.groups.share.groups.get(group_id)
    if group is None:
        code = ErrorCode.group_id_not_found if group_id else ErrorCode.invalid_group_id
        raise KafkaError(code, f"there is no share group {group_id[:100]!r}")
    if group.members:
        raise KafkaError(ErrorCode.non_empty_group, f"share group {group_id!r} has members; stop them first")
    if node.queues.has_pending(group_id):
        message = f"an open transaction has acknowledged records of share group {group_id!r}; wait for it or abort it"
        raise KafkaError(ErrorCode.non_empty_group, message)


def _answer_when_durable(node: CoordinatorShard, call: Call, responses: Sequence[object]) -> None:
    def durable(error: Exception | None) -> None:
        if error or node.store.failure:
            call.answer(error_code=ErrorCode.coordinator_not_available)
        else:
            call.answer(responses=responses)

    node.store.when_durable(node.store.lsn, durable)
