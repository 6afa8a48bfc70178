"""WriteTxnMarkers (key 27): lets an administrator abort an open transaction (KIP-664, `kafka-transactions abort`).

sealog writes no markers. An abort marker makes the coordinator abort the whole transaction and fence the producer,
as a timeout would. A commit marker is refused.
"""

from __future__ import annotations

from functools import partial
from typing import NamedTuple

from broker.api.context import NodeContext
from broker.api.data.acknowledged_writes import catch_up_on_transactions
from broker.api.waits import Countdown
from broker.net.call import Call, Steps, stepwise
from txn.keys import TxnKey
from txn.participant.partition import Partition
from wire.errors import ErrorCode, KafkaError
from wire.request_types import WriteTxnMarkersRequest, WriteTxnMarkersWritableTxnMarker


class _Open(NamedTuple):
    """An open transaction in one partition."""

    partition: Partition
    key: TxnKey
    first_offset: int


@stepwise
def handle(node: NodeContext, call: Call, request: WriteTxnMarkersRequest) -> Steps[None]:
    codes: dict[tuple[int, str, int], ErrorCode] = {}
    view = node.cluster
    pending = Countdown(lambda: _answer(call, request, codes))

    def ended(partitions: list[tuple[int, str, int]], found: _Open, error: KafkaError | None) -> None:
        # The coordinator refuses a repeated request, because it has forgotten the outcome. The partition has not.
        if found.partition.transactions.is_aborted(found.key[0], found.first_offset):
            error = None
        for at in partitions:
            codes[at] = error.code if error else ErrorCode.none
        pending.arrive()

    for number, marker in enumerate(request.markers):
        open_in: list[tuple[int, str, int]] = []
        for topic in marker.topics:
            yield from catch_up_on_transactions(node.topics.get(topic.name), topic.partition_indexes)
            for index in topic.partition_indexes:
                yield 10
                at = (number, topic.name, index)
                try:
                    partition = node.topics.partition(node.topics.get(topic.name), index)
                    if not view.leads(partition):
                        raise KafkaError(ErrorCode.not_leader_or_follower)
                    if marker.transaction_result:
                        raise KafkaError(ErrorCode.invalid_request, "only the producer itself can commit")
                    codes[at] = ErrorCode.none
                    call.meter.spent_us += len(partition.producers) // 8
                    if _open_transaction(partition, marker) is not None:
                        open_in.append(at)
                except KafkaError as refused:
                    codes[at] = refused.code
            yield 2
        yield 2
        # The request may have paused since a partition was checked, and the producer may have a newer epoch by now.
        if open_in and (found := _still_open(node, open_in[0], marker)) is not None:
            pending.expect()
            node.participants.exchange.abort_by_administrator(found.key, partial(ended, open_in, found))
            yield 200
    pending.arrive()


def _still_open(
    node: NodeContext, at: tuple[int, str, int], marker: WriteTxnMarkersWritableTxnMarker
) -> _Open | None:
    try:
        return _open_transaction(node.topics.partition(node.topics.get(at[1]), at[2]), marker)
    except KafkaError:
        return None  # the topic or the marker's transaction is gone, so there is nothing to abort


def _open_transaction(partition: Partition, marker: WriteTxnMarkersWritableTxnMarker) -> _Open | None:
    """Return an open transaction of the marker's producer in the partition, if it has one.

    Raises:
        KafkaError: INVALID_PRODUCER_EPOCH if the partition has seen a newer epoch.
    """
    state = partition.producers.states.get(marker.producer_id)
    newest = state.epoch if state is not None else -1
    found = None
    for key, first_offset in partition.transactions.open_transactions():
        if key[0] == marker.producer_id:
            found = _Open(partition, key, first_offset)
            newest = max(newest, key[1])
    if marker.producer_epoch < newest:
        raise KafkaError(ErrorCode.invalid_producer_epoch)
    return found


def _answer(
    call: Call, request: WriteTxnMarkersRequest, codes: dict[tuple[int, str, int], ErrorCode]
) -> None:
    call.answer(
        markers=(
            {
                "producer_id": marker.producer_id,
                "topics": (
                    {
                        "name": topic.name,
                        "partitions": (
                            {"partition_index": index, "error_code": codes[(number, topic.name, index)]}
                            for index in topic.partition_indexes
                        ),
                    }
                    for topic in marker.topics
                ),
            }
            for number, marker in enumerate(request.markers)
        )
    )
