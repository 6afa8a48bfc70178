"""Forwards requests to the controller, and returns its responses unchanged.

If there is no controller, the connection is closed, so that the client tries another node.
"""

from __future__ import annotations

from collections.abc import Callable
from functools import partial
from typing import Any, Protocol

from broker.api.waits import result_of
from broker.net import forwarded
from broker.net.call import Call, Steps, stepwise
from wire import codec
from wire.admin import private_api
from wire.apis import APIS

INLINE_REQUEST_BYTES = 8 << 10
"""A larger request can have thousands of items, so it is encoded in a worker thread."""


class Relay(Protocol):
    """Sends request frames to the controller."""

    def ask(self, frame: bytes, done: Callable[[bytes | None], None]) -> None:
        """Call `done` with the response frame, or with None if there is no controller or it was lost."""
        ...


@stepwise
def forward(relay: Relay, call: Call, request: Any) -> Steps[None]:
    """Forward a request to the controller, or close the connection if there is none."""
    client_id = forwarded.pack(call.caller, call.client_id)
    if APIS[call.api_key].is_private:
        encode = partial(private_api.encode_request, call.api_key, call.correlation_id, client_id, request)
    else:
        encode = partial(
            codec.encode_request, call.api_key, call.version, call.correlation_id, client_id, request
        )
    frame = (yield from call.in_worker(encode)) if call.size_bytes > INLINE_REQUEST_BYTES else encode()
    # The connection's next request waits too. It would take another tunnel, and could overtake this one.
    answer = yield from result_of(partial(call.through_tunnel, partial(relay.ask, frame)))
    if answer is None:
        call.disconnect("the cluster has no leader at the moment")
    else:
        call.answer_raw([answer])
