"""The part of SealogInspect that reports share groups."""

from __future__ import annotations

from broker.api.context import NodeContext
from broker.api.waits import outcome_of
from broker.coordinator.shard import CoordinatorShard
from broker.net.call import Call, Steps
from broker.queues.shard_queues import GroupQueues, Queue
from raftish.tasks import Task, gather
from wire.admin.inspection import QueuePartition, QueueStatus, Response
from wire.errors import ErrorCode, KafkaError


def describe_queues(node: NodeContext, call: Call, name: str | None) -> Steps[Response | KafkaError]:
    """Report one share group, or all that this node coordinates and that the caller may describe."""
    if name is None:
        shards = yield from node.shards.enter_all(call)
        if shards is None:
            return KafkaError(ErrorCode.coordinator_load_in_progress, "a coordinator shard is not serving")
    else:
        found = yield from node.shards.enter(call, node.shards.manager.number_of(name))
        if isinstance(found, ErrorCode):
            return KafkaError(found)
        shards = [found]
    wanted: dict[CoordinatorShard, list[str]] = {}
    for shard in shards:
        for group_id in list(shard.groups.share.groups):
            if name in (None, group_id) and call.visibility.group(group_id):
                wanted.setdefault(shard, []).append(group_id)
            yield 5
    refreshes = [
        shard.refresh_logs([queue for group_id in names for queue in shard.queues.of(group_id).values()])
        for shard, names in wanted.items()
    ]
    answered = set().union(*(yield from outcome_of(Task(gather(refreshes)))))
    statuses = []
    for shard, names in wanted.items():
        for group_id in names:
            statuses += [(yield from _status(shard, call, group_id, answered))]
    return Response(queues=tuple(statuses))


def _status(shard: CoordinatorShard, call: Call, group_id: str, answered: set[Queue]) -> Steps[QueueStatus]:
    queues, settings = shard.queues.groups.get(group_id) or GroupQueues(), shard.share_settings(group_id)
    partitions = []
    for (topic_id, _), queue in list(queues.partitions.items()):
        if (topic := shard.topic_name(topic_id)) and call.visibility.topic(topic):
            partitions.append(_partition(topic, queue, is_current=queue in answered))
        yield 30 + 2 * queue.records.run_count
    yield 30
    group, letters = shard.groups.share.groups.get(group_id), settings.dead_letter_topic
    sees_topics = len(partitions) == len(queues.partitions) and (
        not letters or call.visibility.topic(letters)
    )

    def shown(text: str) -> str:
        return text if sees_topics or not text else "(hidden)"

    return QueueStatus(
        name=group_id,
        members=len(group.members) if group else 0,
        exactly_once=settings.exactly_once,
        delivery_count_limit=settings.delivery_count_limit,
        lock_duration_ms=settings.lock_duration_ms,
        dead_letter_topic=shown(letters),
        dead_letter_error=shown(queues.dead_letter_error),
        conflicts=queues.conflicts,
        last_conflict=shown(queues.last_conflict),
        partitions=tuple(sorted(partitions, key=lambda one: (one.topic, one.partition))),
    )


def _partition(topic: str, queue: Queue, *, is_current: bool) -> QueuePartition:
    records = queue.records
    return QueuePartition(
        topic=topic,
        partition=queue.partition[1],
        start_offset=records.start_offset,
        backlog=records.backlog(queue.log) if is_current else None,
        in_flight=records.count(lambda one: (one.lock or one.transaction) and not one.is_archiving),
        archiving=records.count(lambda one: one.is_archiving),
        redeliveries=records.redeliveries,
        dead_letters=records.dead_letters,
        discarded=records.discarded,
    )
