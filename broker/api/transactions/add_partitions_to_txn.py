"""AddPartitionsToTxn (key 24; batched from version 4 on, which brokers send one another)."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterator, Sequence
from functools import partial
from typing import Any

from broker.api.context import NodeContext
from broker.api.transactions.txn_errors import code_for
from broker.api.waits import Countdown, catch_up_on_topics
from broker.coordinator.shard import CoordinatorShard
from broker.net.call import Call, Steps, stepwise
from wire.errors import ErrorCode, KafkaError
from wire.request_types import (
    AddPartitionsToTxnRequest,
    AddPartitionsToTxnTopic,
    AddPartitionsToTxnTransaction,
)

BATCHED_VERSION = 4


@stepwise
def handle(node: NodeContext, call: Call, request: AddPartitionsToTxnRequest) -> Steps[None]:
    if call.version < BATCHED_VERSION:

        def reply(codes: dict[tuple[str, int], ErrorCode]) -> None:
            call.answer(results_by_topic_v3_and_below=_results(request.v3_and_below_topics, codes))

        yield from _add(
            node,
            call,
            request.v3_and_below_transactional_id,
            request.v3_and_below_producer_id,
            request.v3_and_below_producer_epoch,
            request.v3_and_below_topics,
            reply,
        )
        return
    results: list[Any] = []
    pending = Countdown(lambda: call.answer(error_code=ErrorCode.none, results_by_transaction=results))

    def report(transaction: AddPartitionsToTxnTransaction, codes: dict[tuple[str, int], ErrorCode]) -> None:
        topics = _results(transaction.topics, codes)
        results.append({"transactional_id": transaction.transactional_id, "topic_results": topics})
        pending.arrive()

    for one in request.transactions:
        pending.expect()
        yield from _add(
            node,
            call,
            one.transactional_id,
            one.producer_id,
            one.producer_epoch,
            one.topics,
            partial(report, one),
            verify_only=one.verify_only,
        )
    pending.arrive()


def _add(
    context: NodeContext,
    call: Call,
    name: str,
    producer_id: int,
    epoch: int,
    topics: Sequence[AddPartitionsToTxnTopic],
    reply: Any,
    *,
    verify_only: bool = False,
) -> Steps[None]:
    node = yield from context.shards.enter(call, context.shards.manager.number_of(name))
    if isinstance(node, ErrorCode):
        reply(defaultdict(lambda: node))
        return
    exists: dict[tuple[str, int], bool] = {}
    yield 30
    yield from catch_up_on_topics(
        node, ((topic.name, index) for topic in topics for index in topic.partitions)
    )
    for topic in topics:
        for index in topic.partitions:
            exists[topic.name, index] = _exists(node, (topic.name, index))
            yield 4
        yield 2
    wanted = list(exists)
    # A topic may have been deleted while the request was paused, so the known partitions are checked again.
    unknown = {at for at in wanted if not (exists[at] and _exists(node, at))}
    if unknown:
        # All or nothing, as in Kafka: the existing partitions get OPERATION_NOT_ATTEMPTED.
        reply(
            {
                at: ErrorCode.unknown_topic_or_partition
                if at in unknown
                else ErrorCode.operation_not_attempted
                for at in wanted
            }
        )
        return

    def done(error: KafkaError | None) -> None:
        code = code_for(call, error.code) if error else ErrorCode.none
        reply(dict.fromkeys(wanted, code))

    if verify_only:
        done(node.coordinator.admission.verify(name, producer_id, epoch, wanted))
    else:
        node.coordinator.admission.add(name, producer_id, epoch, wanted, (), done)


def _exists(node: CoordinatorShard, at: tuple[str, int]) -> bool:
    topic = node.topics.get(at[0])
    return topic is not None and 0 <= at[1] < len(topic.partitions)


def _results(
    topics: Sequence[AddPartitionsToTxnTopic], codes: dict[tuple[str, int], ErrorCode]
) -> Iterator[Any]:
    return (
        {
            "name": topic.name,
            "results_by_partition": (
                {"partition_index": index, "partition_error_code": codes[(topic.name, index)]}
                for index in topic.partitions
            ),
        }
        for topic in topics
    )
