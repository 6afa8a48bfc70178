"""EndTxn (key 26): commit or abort. From version 5 on, it returns the next producer id and epoch (KIP-890)."""

from __future__ import annotations

from broker.api.transactions.txn_errors import code_for
from broker.coordinator.shard import CoordinatorShard
from broker.net.call import Call
from txn.core.identities import Identity
from wire.codec.end_txn_codec import encode_end_txn_success
from wire.errors import KafkaError
from wire.request_types import EndTxnRequest

BUMP_VERSION = 5


def handle(node: CoordinatorShard, call: Call, request: EndTxnRequest) -> None:
    def reply(result: Identity | KafkaError) -> None:
        if isinstance(result, Identity):
            call.answer_raw(
                [encode_end_txn_success(call.version, call.correlation_id, result.producer_id, result.epoch)]
            )
        else:
            call.answer(error_code=code_for(call, result.code), producer_id=-1, producer_epoch=-1)

    node.coordinator.ends.end(
        request.transactional_id,
        request.producer_id,
        request.producer_epoch,
        request.committed,
        reply,
        bump=call.version >= BUMP_VERSION,
    )
