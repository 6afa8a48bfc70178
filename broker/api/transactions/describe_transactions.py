"""DescribeTransactions (key 65; KIP-664)."""

from __future__ import annotations

from typing import Any

from broker.api.context import CoordinatorContext
from broker.api.transactions.transaction_states import state_name
from broker.net.call import Call, once_each
from wire.errors import ErrorCode
from wire.request_types import DescribeTransactionsRequest

_NO_TIME = -1


def handle(node: CoordinatorContext, call: Call, request: DescribeTransactionsRequest) -> None:
    call.answer(
        transaction_states=once_each(request.transactional_ids, lambda name: _state(node, call, name))
    )


def _state(node: CoordinatorContext, call: Call, name: str) -> Any:
    held = node.coordinator.get(name)
    if held is None:
        code = ErrorCode.transactional_id_not_found if name else ErrorCode.invalid_request
        return call.build(
            "TransactionState",
            error_code=code,
            transactional_id=name,
            transaction_start_time=_NO_TIME,
            producer_id=-1,
            producer_epoch=-1,
        )
    partitions: dict[str, list[int]] = {}
    if held.open is not None:
        call.meter.spent_us += len(held.open.partitions)
        for topic, index in sorted(held.open.partitions):
            partitions.setdefault(topic, []).append(index)
    return call.build(
        "TransactionState",
        error_code=ErrorCode.none,
        transactional_id=name,
        transaction_state=state_name(held),
        transaction_timeout=held.timeout_ms,
        transaction_start_time=held.open.created_ms if held.open is not None else _NO_TIME,
        producer_id=held.producer_id,
        producer_epoch=held.epoch,
        topics=(
            call.build("TopicData", topic=topic, partitions=tuple(indexes))
            for topic, indexes in partitions.items()
        ),
    )
