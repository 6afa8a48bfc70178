"""Forwards requests to the controller, and returns its responses unchanged.

If there is no controller, the connection is closed, so that the client tries another node. Requests for a
transactional id get NOT_COORDINATOR instead, because librdkafka looks for a new coordinator only on that error, and
would otherwise reconnect forever.

An EndTxn of transactions v1 is never forwarded and always gets NOT_COORDINATOR. It does not name its transaction,
so a delayed copy could end the producer's next one.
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
    """Sends request frames to the controller."""

    def ask(self, frame: bytes, done: Callable[[bytes | None], None]) -> None:
        """Call `done` with the response frame, or with None if there is no controller or it was lost."""
        ...


def forward(relay: Relay, call: Call, request: Any) -> None:
    """Forward a request to the controller, or refuse it if there is none."""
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
