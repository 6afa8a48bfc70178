"""DescribeProducers (key 61; KIP-664): a partition's active producers and their open transactions."""

from __future__ import annotations

from collections.abc import Iterator
from typing import Any

from broker.api.context import NodeContext
from broker.api.data.acknowledged_writes import catch_up_on_transactions
from broker.net.call import Call, Steps, stepwise
from txn.participant.partition import Partition
from wire.errors import ErrorCode, KafkaError
from wire.request_types import DescribeProducersRequest

_NONE = -1


@stepwise
def handle(node: NodeContext, call: Call, request: DescribeProducersRequest) -> Steps[None]:
    for wanted in request.topics:
        yield from catch_up_on_transactions(node.topics.get(wanted.name), wanted.partition_indexes)
        yield 1
    seen: set[tuple[str, int]] = set()

    def one(name: str, index: int) -> Any:
        if (name, index) in seen:
            return None
        seen.add((name, index))
        try:
            partition = node.topics.partition(node.topics.get(name), index)
            if node.cluster.node_id not in node.cluster.leadership(partition).replicas:
                raise KafkaError(ErrorCode.not_leader_or_follower)
        except KafkaError as refused:
            return {"partition_index": index, "error_code": refused.code, "active_producers": ()}
        return {
            "partition_index": index,
            "error_code": ErrorCode.none,
            "active_producers": _producers(partition),
        }

    call.answer(
        topics=(
            {"name": topic.name, "partitions": (one(topic.name, index) for index in topic.partition_indexes)}
            for topic in request.topics
        )
    )


def _producers(partition: Partition) -> Iterator[Any]:
    open_offsets = {key[0]: first for key, first in partition.transactions.open_transactions()}
    return (
        {
            "producer_id": producer_id,
            "producer_epoch": state.epoch,
            "last_sequence": state.batches[-1][1],
            "last_timestamp": state.active_ms,
            # Kafka takes this from the last transaction marker, and sealog writes none.
            "coordinator_epoch": _NONE,
            "current_txn_start_offset": open_offsets.get(producer_id, _NONE),
        }
        for producer_id, state in partition.producers.states.copy().items()
    )
