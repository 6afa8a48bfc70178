"""DescribeTransactions (key 65; KIP-664)."""

from __future__ import annotations

from typing import Any

from broker.api.context import NodeContext
from broker.api.transactions.transaction_states import state_name
from broker.coordinator.shard import CoordinatorShard
from broker.net.call import Call, Steps, once_each, stepwise
from wire.errors import ErrorCode
from wire.request_types import DescribeTransactionsRequest

_NO_TIME = -1


@stepwise
def handle(node: NodeContext, call: Call, request: DescribeTransactionsRequest) -> Steps[None]:
    shards = yield from node.shards.enter_each(call, request.transactional_ids)
    call.answer(
        transaction_states=once_each(request.transactional_ids, lambda name: _state(shards[name], call, name))
    )


def _state(node: CoordinatorShard | ErrorCode, call: Call, name: str) -> Any:
    held = None if isinstance(node, ErrorCode) else node.coordinator.get(name)
    if held is None:
        code = ErrorCode.transactional_id_not_found if name else ErrorCode.invalid_request
        return {
            "error_code": node if name and isinstance(node, ErrorCode) else code,
            "transactional_id": name,
            "transaction_start_time": _NO_TIME,
            "producer_id": -1,
            "producer_epoch": -1,
        }
    partitions: dict[str, list[int]] = {}
    if held.open is not None:
        call.meter.spent_us += len(held.open.partitions)
        for topic, index in sorted(held.open.partitions):
            partitions.setdefault(topic, []).append(index)
    return {
        "error_code": ErrorCode.none,
        "transactional_id": name,
        "transaction_state": state_name(held),
        "transaction_timeout": held.timeout_ms,
        "transaction_start_time": held.open.created_ms if held.open is not None else _NO_TIME,
        "producer_id": held.producer_id,
        "producer_epoch": held.epoch,
        "topics": ({"topic": topic, "partitions": tuple(indexes)} for topic, indexes in partitions.items()),
    }
