"""InitProducerId (key 22; KIP-98, KIP-360; from version 6 on two-phase commit, KIP-939)."""

from __future__ import annotations

from functools import partial

from broker.config.group_settings import DEAD_LETTER_ID_SUFFIX
from broker.coordinator.dead_letters import reserved_id
from broker.coordinator.shard import CoordinatorShard
from broker.net.call import Call
from txn.core.identities import InitRequest, check_identity, refusals
from txn.core.node import ProducerIdSource
from txn.transaction import Identity
from wire.codec.building import to_ms
from wire.errors import ErrorCode, KafkaError
from wire.request_types import InitProducerIdRequest

PRODUCER_FENCED_VERSION = 4
"""Older clients get INVALID_PRODUCER_EPOCH instead of PRODUCER_FENCED."""


def handle(node: CoordinatorShard, call: Call, request: InitProducerIdRequest) -> None:
    """Serve a request with a transactional id."""
    assert request.transactional_id is not None
    if request.transactional_id.endswith(DEAD_LETTER_ID_SUFFIX):
        _answer(call, reserved_id())
        return
    node.coordinator.ids.init_producer(
        InitRequest(
            request.transactional_id,
            to_ms(request.transaction_timeout),
            *_identity(request),
            two_phase=getattr(request, "enable2_pc", False),
            keep_prepared=getattr(request, "keep_prepared_txn", False),
            owner=call.caller.owner,
        ),
        partial(_answer, call),
    )


def handle_idempotent(ids: ProducerIdSource, call: Call, request: InitProducerIdRequest) -> None:
    """Serve a request without a transactional id, which always gets a new producer id."""
    with refusals(partial(_answer, call)):
        check_identity(*_identity(request))
        if ids.is_available:
            _answer(call, Identity(ids.take(call.caller.owner), 0))
        else:
            ids.when_available(
                lambda error: handle_idempotent(ids, call, request) if error is None else _answer(call, error)
            )


def _identity(request: InitProducerIdRequest) -> tuple[int, int]:
    return getattr(request, "producer_id", -1), getattr(request, "producer_epoch", -1)


def _answer(call: Call, result: Identity | KafkaError) -> None:
    if isinstance(result, Identity):
        ongoing = result.ongoing or (-1, -1)
        call.answer(
            error_code=ErrorCode.none,
            producer_id=result.producer_id,
            producer_epoch=result.epoch,
            ongoing_txn_producer_id=ongoing[0],
            ongoing_txn_producer_epoch=ongoing[1],
        )
        return
    code = result.code
    if code is ErrorCode.producer_fenced and call.version < PRODUCER_FENCED_VERSION:
        code = ErrorCode.invalid_producer_epoch
    call.answer(error_code=code, producer_id=-1, producer_epoch=-1)
