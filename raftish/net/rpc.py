"""One-way messages and RPCs between nodes, over a network that may lose, repeat or reorder them.

Each node has one `RpcEndpoint`. It holds the dispatch table for incoming messages and retries outgoing requests. A
request may be delivered more than once, also to different nodes, so its handler must be idempotent. See
docs/internals/peer-protocol.md, "Delivery".
"""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass
from functools import partial
from itertools import count
from typing import Any, Final, TypeVar

import msgspec

from raftish.net.envelope import InvalidPeerMessage, Kind, MessageCodec, PeerMessage, Request
from raftish.tasks import Future, Scheduler, Timer

M = TypeVar("M", bound=PeerMessage)
R = TypeVar("R", bound=PeerMessage)
Q = TypeVar("Q", bound=Request[Any])

Respond = Callable[[R | None], None]
"""A request handler calls this exactly once. None means "not now": nothing is sent, and the caller retries."""

REPORT_INTERVAL_MS: Final = 10_000
"""Rejected messages are reported at most once per peer in this interval."""
IN_PROGRESS_MS: Final = 10_000
"""A handler that has not responded by then may have ended with its Raft term, so a retry runs it again."""


@dataclass(frozen=True, slots=True)
class Retry:
    """When an unanswered request is sent again. The wait doubles from `first_ms` up to `max_ms`."""

    first_ms: int
    max_ms: int
    max_attempts: int | None = None
    """None retries until the call is answered or cancelled."""


DEFAULT_RETRY: Final = Retry(first_ms=100, max_ms=800)


class RpcFailed(Exception):
    """A call ended without a response. The request may have been executed."""


class _Call(msgspec.Struct, eq=False):
    request: Request[Any]
    done: Callable[[Any], None]
    target: Callable[[], int | None]
    retry: Retry
    wait_ms: int
    attempts: int = 0
    timer: Timer | None = None


class RpcEndpoint:
    """Sends, receives and dispatches the typed messages of one node.

    Messages to the node itself are passed as objects, without encoding.

    Args:
        transmit: Sends a payload to another node, or drops it. Must not block.
        first_call_id: Must be far from the ids of this node's earlier processes, or a late response to one of them
            could complete a new call. A random number below 2**62 will do.
        report: Gets a log line about a rejected message.

    Attributes:
        handlers: The dispatch table, by message type.
        rejected: The number of messages dropped as malformed, unknown or of the wrong type.
    """

    def __init__(
        self,
        node_id: int,
        scheduler: Scheduler,
        codec: MessageCodec,
        transmit: Callable[[int, bytes], None],
        *,
        first_call_id: int,
        report: Callable[[str], None],
    ) -> None:
        self.node_id = node_id
        self.handlers: dict[type[PeerMessage], Callable[..., object]] = {}
        self.rejected = 0
        self._scheduler = scheduler
        self._codec = codec
        self._transmit = transmit
        self._report = report
        self._call_ids = count(first_call_id)
        self._calls: dict[int, _Call] = {}
        self._in_progress: dict[tuple[int, int], int] = {}
        """By (peer, call id): until when retries are ignored, because the handler has not responded yet."""
        self._reported_ms: dict[int, int] = {}

    # Handlers.

    def on(self, message_type: type[M], handler: Callable[[int, M], object]) -> None:
        """Register `handler(peer, message)` for a one-way message. Without a handler the message is dropped."""
        self._register(message_type, Kind.ONE_WAY, handler)

    def serve(self, request_type: type[Q], handler: Callable[[int, Q, Respond[Any]], object]) -> None:
        """Register `handler(peer, request, respond)` for a request.

        Retries of a request are ignored until its handler has called `respond`, for at most `IN_PROGRESS_MS`.
        """
        self._register(request_type, Kind.REQUEST, handler)

    def _register(self, message_type: type[PeerMessage], kind: Kind, handler: Callable[..., object]) -> None:
        if self._codec.kinds.get(message_type) is not kind:
            raise TypeError(f"{message_type.__name__} is not listed in the codec as a {kind.name} message")
        if message_type in self.handlers:
            raise ValueError(f"{message_type.__name__} already has a handler")
        self.handlers[message_type] = handler

    # Sending.

    def send(self, node: int, message: PeerMessage) -> None:
        """Send a one-way message, which may be lost. A message to this node is handled before `send` returns."""
        if node == self.node_id:
            self._on_message(node, message)
        else:
            self._transmit(node, self._codec.encode(message))

    def call(
        self, target: int | Callable[[], int | None], request: Request[R], retry: Retry = DEFAULT_RETRY
    ) -> Future[R]:
        """Send `request` until it is answered, for use in a coroutine. Cancelling the future ends the call.

        Args:
            target: A node id, or a function as in `start_call`.

        Returns:
            A future of the response. It fails with `RpcFailed` after `retry.max_attempts` attempts.
        """
        future: Future[R] = Future()

        def done(response: R | None) -> None:
            if response is not None:
                future.set_result(response)
            else:
                node = f"node {target}" if isinstance(target, int) else "the target node"
                name = type(request).__name__
                future.set_exception(
                    RpcFailed(f"{node} did not answer {name} in {retry.max_attempts} attempts")
                )

        find = (lambda: target) if isinstance(target, int) else target
        future.on_cancel = self.start_call(find, request, done, retry)
        return future

    def start_call(
        self,
        target: Callable[[], int | None],
        request: Request[R],
        done: Callable[[R | None], None],
        retry: Retry = DEFAULT_RETRY,
    ) -> Callable[[], None]:
        """Send a request until it is answered, with a callback.

        Args:
            target: Names the node for each attempt, so a call follows a leader change. None skips the attempt.
            done: Called once, in a later event-loop iteration, with the response, or None if the attempts ran out.

        Returns:
            A function that ends the call. `done` is then called only if the response had already arrived.
        """
        call_id = next(self._call_ids)
        self._calls[call_id] = _Call(request, done, target, retry, retry.first_ms)
        self._attempt(call_id)
        return partial(self._cancel, call_id)

    def _cancel(self, call_id: int) -> None:
        call = self._calls.pop(call_id, None)
        if call is not None and call.timer is not None:
            call.timer.cancel()

    def _attempt(self, call_id: int) -> None:
        call = self._calls.get(call_id)
        if call is None:
            return
        if call.attempts == call.retry.max_attempts:
            self._cancel(call_id)
            self._scheduler.call_soon(call.done, None)
            return
        call.attempts += 1
        call.timer = self._scheduler.call_later(call.wait_ms, self._attempt, call_id)
        call.wait_ms = min(2 * call.wait_ms, call.retry.max_ms)
        node = call.target()
        if node == self.node_id:
            self._scheduler.call_soon(self._on_request, node, call_id, call.request)
        elif node is not None:
            self._transmit(node, self._codec.encode(call.request, call_id))

    # Receiving.

    def receive(self, peer: int, payload: bytes, accept: Callable[[PeerMessage], bool] | None = None) -> None:
        """Decode a payload from `peer` and dispatch it. An invalid payload is counted, reported and dropped.

        Args:
            accept: If given, the message is dispatched only when this returns True.
        """
        try:
            envelope = self._codec.decode(payload)
        except InvalidPeerMessage as error:
            self._reject(peer, str(error))
            return
        kind, call_id, message = envelope.kind, envelope.call_id, envelope.message
        if accept is not None and not accept(message):
            return
        if kind is Kind.REQUEST:
            self._on_request(peer, call_id, message)
        elif kind is Kind.RESPONSE:
            self._on_response(peer, call_id, message)
        else:
            self._on_message(peer, message)

    def _on_message(self, peer: int, message: PeerMessage) -> None:
        handler = self.handlers.get(type(message))
        if handler is not None:
            handler(peer, message)

    def _on_request(self, peer: int, call_id: int, request: PeerMessage) -> None:
        handler = self.handlers.get(type(request))
        now_ms = self._scheduler.monotonic_ms()
        if handler is not None and now_ms >= self._in_progress.get((peer, call_id), now_ms):
            self._in_progress[peer, call_id] = now_ms + IN_PROGRESS_MS
            handler(peer, request, partial(self._respond, peer, call_id))

    def _respond(self, peer: int, call_id: int, response: PeerMessage | None) -> None:
        self._in_progress.pop((peer, call_id), None)
        if response is None:
            return
        if peer == self.node_id:
            self._on_response(peer, call_id, response)
        else:
            self._transmit(peer, self._codec.encode(response, call_id))

    def _on_response(self, peer: int, call_id: int, response: PeerMessage) -> None:
        call = self._calls.get(call_id)
        if call is None:
            return  # a duplicate, or the call has ended
        if type(response) not in self._codec.responses[type(call.request)]:
            self._reject(peer, f"{type(response).__name__} is not a valid response to call {call_id}")
            return
        self._cancel(call_id)
        self._scheduler.call_soon(call.done, response)

    def _reject(self, peer: int, reason: str) -> None:
        self.rejected += 1
        now_ms = self._scheduler.monotonic_ms()
        if peer not in self._reported_ms or now_ms - self._reported_ms[peer] >= REPORT_INTERVAL_MS:
            self._reported_ms[peer] = now_ms
            self._report(f"dropped a message from node {peer}: {reason}")
