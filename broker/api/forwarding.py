"""Requests that another node answers: `Relay` hands one on as it came, and its answer back.

Where no node leads the connection is closed, on which clients try another node; but what belongs to a transactional id
is answered NOT_COORDINATOR: librdkafka comes back to a coordinator that only cut it off, for ever, and asks for another
on that code alone.

So is every EndTxn of the first protocol. It does not say which transaction it ends: had it waited here, as in a pause,
it would end one that its producer has begun since.
"""

from __future__ import annotations

from collections.abc import Callable
from functools import partial
from typing import Any, Protocol

from broker.api.transactions import add_partitions_to_txn, end_txn, txn_offset_commit
from broker.net import forwarded
from broker.net.call import Call, Steps
from wire import codec
from wire.admin import private_api
from wire.apis import APIS, ApiKey
from wire.errors import ErrorCode

INLINE_REQUEST_BYTES = 8 << 10
"""A larger request can have thousands of items, so it is encoded in a worker thread."""


class Relay(Protocol):
    """Takes whole request frames to the leader."""

    def ask(self, frame: bytes, done: Callable[[bytes | None], None]) -> None:
        """`done` with the whole answering frame, or with None where there is no leader, or it went."""
        ...


def hand_on(relay: Relay, call: Call, request: Any) -> None:
    """Let the leader answer; where there is none, refuse."""
    if call.api_key == ApiKey.END_TXN and call.version < end_txn.BUMP_VERSION:
        _refuse(call, request)
        return
    client_id = forwarded.pack(call.caller, call.client_id)
    if APIS[call.api_key].is_private:
        encode = partial(private_api.encode_request, call.api_key, call.correlation_id, client_id, request)
    else:
        encode = partial(
            codec.encode_request, call.api_key, call.version, call.correlation_id, client_id, request
        )

    def answered(answer: bytes | None) -> None:
        if call.abandoned:
            return
        if answer is None:
            _refuse(call, request)
        else:
            call.answer_raw([answer])

    def forward_large() -> Steps[None]:
        relay.ask((yield from call.in_worker(encode)), answered)

    if call.size_bytes > INLINE_REQUEST_BYTES:
        call.run(forward_large())
    else:
        relay.ask(encode(), answered)


def _refuse(call: Call, request: Any) -> None:
    code = ErrorCode.not_coordinator
    match call.api_key:
        case ApiKey.ADD_PARTITIONS_TO_TXN:
            add_partitions_to_txn.refuse_all(call, request, code)
        case ApiKey.TXN_OFFSET_COMMIT:
            txn_offset_commit.refuse_all(call, request, code)
        case ApiKey.ADD_OFFSETS_TO_TXN:
            call.answer(error_code=code)
        case ApiKey.END_TXN:
            call.answer(error_code=code, producer_id=-1, producer_epoch=-1)
        case ApiKey.INIT_PRODUCER_ID if request.transactional_id is not None:
            call.answer(error_code=code, producer_id=-1, producer_epoch=-1)
        case _:
            call.disconnect("the cluster has no leader at the moment")
