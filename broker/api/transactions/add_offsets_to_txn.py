"""AddOffsetsToTxn (key 25)."""

from __future__ import annotations

from broker.api.transactions.txn_errors import code_for
from broker.coordinator.shard import CoordinatorShard
from broker.net.call import Call
from txn.coordinator.admission import NeedsNewEpoch
from wire.errors import ErrorCode, KafkaError
from wire.request_types import AddOffsetsToTxnRequest

LIBRDKAFKA_VERSION = 0


def handle(node: CoordinatorShard, call: Call, request: AddOffsetsToTxnRequest) -> None:
    def reply(error: KafkaError | None) -> None:
        if error is None or (call.version == LIBRDKAFKA_VERSION and _is_loss(error)):
            # After an error here, librdkafka may abort without sending EndTxn, and never bumps its epoch, so all later
            # transactions would fail too. The transaction cannot commit: TxnOffsetCommit or EndTxn reports the loss.
            call.answer(error_code=ErrorCode.none)
        else:
            call.answer(error_code=code_for(call, error.code))

    node.coordinator.admission.add(
        request.transactional_id, request.producer_id, request.producer_epoch, (), (request.group_id,), reply
    )


def _is_loss(error: KafkaError) -> bool:
    return isinstance(error, NeedsNewEpoch) or error.code is ErrorCode.transaction_abortable
