"""EndTxn (key 26): commit or abort. From version 5 on, it returns the next producer id and epoch (KIP-890)."""

from __future__ import annotations

from functools import partial

from broker.api.transactions.txn_errors import code_for
from broker.config.group_settings import DEAD_LETTER_ID_SUFFIX
from broker.coordinator.dead_letters import reserved_id
from broker.coordinator.shard import CoordinatorShard
from broker.net.call import Call
from txn.transaction import Identity
from wire.codec.end_txn_codec import encode_end_txn_success
from wire.errors import ErrorCode, KafkaError
from wire.request_types import EndTxnRequest

BUMP_VERSION = 5
LIBRDKAFKA_VERSION = 1


def handle(node: CoordinatorShard, call: Call, request: EndTxnRequest) -> None:
    if request.transactional_id.endswith(DEAD_LETTER_ID_SUFFIX):
        _answer(call, reserved_id())
        return
    node.coordinator.end(
        request.transactional_id,
        request.producer_id,
        request.producer_epoch,
        request.committed,
        partial(_answer, call),
        bump=call.version >= BUMP_VERSION,
    )


def _answer(call: Call, result: Identity | KafkaError) -> None:
    if isinstance(result, KafkaError):
        call.answer(error_code=code_for(call, result.code), producer_id=-1, producer_epoch=-1)
    elif result.needs_new_epoch and call.version == LIBRDKAFKA_VERSION:
        # On this error librdkafka completes its abort by bumping the epoch, which spares it a second abort.
        call.answer(error_code=ErrorCode.invalid_producer_id_mapping)
    else:
        call.answer_raw(
            [encode_end_txn_success(call.version, call.correlation_id, result.producer_id, result.epoch)]
        )
