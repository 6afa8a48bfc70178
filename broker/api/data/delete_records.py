"""DeleteRecords (key 21; KIP-107): raise log start offsets. The response waits until the new offsets are durable.

The records become invisible at once. Their bytes stay on disk until retention removes their segments.
"""

from __future__ import annotations

from functools import partial
from typing import Any

from broker.api.context import NodeContext
from broker.api.data.acknowledged_writes import catch_up
from broker.api.waits import Countdown
from broker.net.call import Call, Steps, stepwise
from broker.replicas.topics import ReplicatedTopic
from txn.participant.partition import Partition
from wire.errors import ErrorCode, KafkaError
from wire.request_types import DeleteRecordsPartition, DeleteRecordsRequest

_HIGH_WATERMARK = -1
_NOTHING = -1
_PARTITION_COST_US = 10
_MOVE_COST_US = 300
"""Writing one topic's new log start offsets."""


@stepwise
def handle(node: NodeContext, call: Call, request: DeleteRecordsRequest) -> Steps[None]:
    by_topic: dict[str, dict[int, Any]] = {}
    for wanted in request.topics:
        by_topic.setdefault(wanted.name, {}).update((one.partition_index, one) for one in wanted.partitions)
        yield 2
    results: list[Any] = []
    pending = Countdown(lambda: call.answer(topics=(result for result in results)))

    def report(
        name: str, topic: ReplicatedTopic | None, codes: dict[int, ErrorCode], error: KafkaError | None = None
    ) -> None:
        """`error` applies to the partitions that passed their checks."""

        def result(index: int, code: ErrorCode) -> Any:
            if code is ErrorCode.none and error is not None:
                code = error.code
            start = _NOTHING
            if topic is not None and code is ErrorCode.none:
                start = topic.partitions[index].earliest_offset
            return {"partition_index": index, "low_watermark": start, "error_code": code}

        partitions = (result(index, code) for index, code in codes.items())
        results.append({"name": name, "partitions": partitions})
        pending.arrive()

    for name, partitions in by_topic.items():
        pending.expect()
        topic = node.topics.get(name)
        offsets: dict[int, int] = {}
        codes: dict[int, ErrorCode] = {}
        for index, one in partitions.items():
            try:
                partition = node.topics.partition(topic, index)
                if needs_current_end(partition, one):
                    yield from catch_up(partition)
                offsets[index] = _offset(node, topic, one)
                codes[index] = ErrorCode.none
            except KafkaError as refused:
                codes[index] = refused.code
            yield _PARTITION_COST_US
        if topic is None or not offsets:
            report(name, topic, codes)
        elif node.topics.get(name) is not topic:  # deleted while this request was paused
            report(name, topic, codes, KafkaError(ErrorCode.unknown_topic_or_partition))
        else:
            node.log_starts.move_log_starts(topic, offsets, partial(report, name, topic, codes))
            yield _MOVE_COST_US
        yield 0
    pending.arrive()


def needs_current_end(partition: Partition, wanted: DeleteRecordsPartition) -> bool:
    """Return False for an offset that is known to be committed.

    Such a request must not wait for the followers, which may need the space that it frees.
    """
    return not 0 <= wanted.offset <= partition.high_watermark


def _offset(node: NodeContext, topic: ReplicatedTopic | None, wanted: DeleteRecordsPartition) -> int:
    partition = node.topics.partition(topic, wanted.partition_index)
    assert topic is not None
    view = node.cluster
    if not (view.leads(partition) and view.has_committed_in_term(partition)):
        raise KafkaError(ErrorCode.not_leader_or_follower)
    if topic.rules.keyed and not topic.rules.deletes:
        raise KafkaError(ErrorCode.policy_violation)
    high_watermark = partition.high_watermark
    offset = high_watermark if wanted.offset == _HIGH_WATERMARK else int(wanted.offset)
    if not 0 <= offset <= high_watermark:
        raise KafkaError(ErrorCode.offset_out_of_range)
    return offset
