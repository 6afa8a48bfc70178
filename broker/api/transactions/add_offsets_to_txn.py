"""AddOffsetsToTxn (key 25)."""

from __future__ import annotations

from broker.api.transactions.txn_errors import code_for
from broker.coordinator.shard import CoordinatorShard
from broker.net.call import Call
from wire.errors import ErrorCode, KafkaError
from wire.request_types import AddOffsetsToTxnRequest


def handle(node: CoordinatorShard, call: Call, request: AddOffsetsToTxnRequest) -> None:
    def reply(error: KafkaError | None) -> None:
        call.answer(error_code=code_for(call, error.code) if error else ErrorCode.none)

    node.coordinator.admission.add_offsets(
        request.transactional_id, request.producer_id, request.producer_epoch, request.group_id, reply
    )
