"""One client connection without its socket: parses requests, runs their handlers and orders the responses.

Invariants:

- Malformed input closes only the session that sent it.
- Responses leave in request order, in one write per event-loop iteration.
- A connection with too much queued data is not read (`Transport.set_reading`).

`broker.net.server` provides the real socket, and the simulator its own.
"""

from __future__ import annotations

import logging
from collections import defaultdict, deque
from collections.abc import Callable, Hashable, Sequence
from functools import partial
from typing import Protocol, TypeVar
from uuid import UUID

from typing_extensions import Buffer

from broker.monitoring.requests import ApiStats
from broker.net import forwarded
from broker.net.call import ENTITY_BYTES, Call, History, Steps
from broker.net.gate import Gate, RequestTarget
from broker.net.pacing import Offload, Pacer, Step
from broker.net.read_ahead import ReadAhead
from broker.net.tenants import Buffers, Tenant
from broker.security.authenticator import Authenticator
from broker.security.caller import ANONYMOUS, Caller
from broker.security.login import MAX_REQUEST_BYTES, Login
from storage.io.histogram import stopwatch
from wire import codec
from wire.apis import APIS, MAX_ITEMS, ApiKey
from wire.codec.building import build_request
from wire.codec.guard import TooManyItemsError
from wire.connection import Connection, ProtocolError, Request
from wire.errors import MalformedRequest
from wire.framing import FrameError, FrameReader, anonymous_memory
from wire.records.cost import BUDGET_US

log = logging.getLogger("sealog")

NEARLY_SENT_BYTES = 1 << 20
"""Read-ahead starts when at most this much of a response is unsent."""
REQUEST_COST_US = 40
BACKLOG_REQUESTS = 5
"""Producers that wait for responses have at most this many requests in flight."""
LONG_POLLS = frozenset({ApiKey.FETCH, ApiKey.JOIN_GROUP, ApiKey.SYNC_GROUP, ApiKey.TXN_OFFSET_COMMIT})
"""Requests that may wait for other clients. Later requests on the connection do not wait for their responses."""
TENANT_FETCHES = 2
"""A tenant's Fetch waits while its connection has this many requests in progress, because one write wakes them all."""
DECODED_EXPANSION = 32
"""How many times its size a decoded request is taken to need, up to what its number of items allows."""
_PRODUCE, _FETCH, _API_VERSIONS = (
    ApiKey.PRODUCE,
    ApiKey.FETCH,
    ApiKey.API_VERSIONS,
)  # looking up an enum member is slow

T = TypeVar("T")


class Transport(Protocol):
    """The socket operations that a session needs."""

    def write(self, buffers: Sequence[Buffer]) -> None: ...

    def close(self) -> None:
        """Abort the connection. Nothing more is written or received."""
        ...

    def set_reading(self, reading: bool) -> None: ...


class Session:
    """The requests in progress on one connection. The socket calls `received`, `written` and `lost`.

    Args:
        peer: The remote address.
        allocate: Takes the size and the owner of a large request, and returns its memory.
        caller: The sender of the requests. Default: an anonymous client at `peer` on the default listener.
        from_peer: The other side is an authenticated node, and each request names its caller
            (`broker.net.forwarded`).
    """

    def __init__(
        self,
        node: RequestTarget,
        transport: Transport,
        peer: str,
        *,
        on_fault: Callable[[], None] = lambda: None,
        allocate: Callable[[int, str], memoryview] = lambda size_bytes, _: anonymous_memory(size_bytes),
        offload: Offload | None = None,
        request_stats: defaultdict[int, ApiStats] | None = None,
        caller: Caller | None = None,
        from_peer: bool = False,
    ) -> None:
        self._request_stats = defaultdict(ApiStats) if request_stats is None else request_stats
        limits = node.config.limits
        self._node = node
        self._handlers = node.handlers
        self._transport = transport
        self._peer = peer
        self.caller = caller or Caller(ANONYMOUS, peer)
        self._from_peer = from_peer
        self._access = node.access
        self._gate = Gate(node, from_peer=from_peer)
        self._login: Login | None = None
        self._on_fault = on_fault
        self._connection = Connection(
            max_frame_bytes=limits.request_bytes,
            max_pending_requests=limits.connection_pending_requests,
            pause_bytes=limits.connection_queued_bytes,
            allocate=lambda size_bytes: allocate(size_bytes, self.caller.owner),
            most_bytes=self._most_bytes,
        )
        self._out: list[Buffer] = []
        self._queued: deque[Request] = deque()
        """Requests that have been received but not started."""
        self._pacer = Pacer(node.scheduler, offload, self._run_step, self._work)
        self._unfinished = 0
        """How many started requests, long polls aside, have no response yet. All are of `_unfinished_api`."""
        self._unfinished_api = -1
        self._on_idle: Step | None = None
        self._first_sequences: dict[Hashable, int] = {}
        self._history = History()
        self._reading = True
        self._calls: dict[Call, Request] = {}
        self.closed = False
        self._read_ahead = ReadAhead(node.scheduler)
        self._pacer.retain = self._retain
        self._buffers: Buffers | None = None
        self.tenant: Tenant | None = None
        self.set_owner(self.caller.owner)

    def set_owner(self, owner: str) -> None:
        """Charge the connection's work and memory to `owner` from now on."""
        self._release_buffers()
        self.tenant = self._node.tenants.get(owner) if self._access.ledger.is_tenant(owner) else None
        self._pacer.set_tenant(self.tenant)
        # The node that forwards a request has charged for its memory.
        if self.tenant is not None and not self._from_peer and not self.closed:
            self._buffers = Buffers(self.tenant, self._connection, self.close, self._maybe_resume)

    def _release_buffers(self) -> None:
        if self._buffers is not None:
            self._buffers.release()
            self._buffers = None

    def _retain(self, call: Call, size_bytes: int) -> None:
        if self._buffers is not None and call in self._calls:
            self._connection.retain(self._calls[call], size_bytes)

    @property
    def arriving_bytes(self) -> int:
        """The bytes received so far of an incomplete request."""
        return self._connection.buffered_bytes

    @property
    def received_requests(self) -> int:
        return self._connection.received_requests

    @property
    def is_serving(self) -> bool:
        """Whether a request has been started and has no response yet."""
        return bool(self._calls)

    @property
    def is_busy(self) -> bool:
        """Whether requests have arrived that are paused or not yet started."""
        return bool(self._queued or self._pacer.held)

    @property
    def is_backlogged(self) -> bool:
        """Whether reading should pause: many requests wait for their turn, or the next bytes are unwanted."""
        return len(self._queued) >= BACKLOG_REQUESTS or self._connection.unwanted_bytes > 0

    def when_idle(self, callback: Step) -> None:
        """Call back once when `is_busy` has become false. Replaces an earlier callback."""
        self._on_idle = callback

    def require_login(
        self, authenticator: Authenticator, mechanisms: Sequence[str], on_success: Callable[[], None]
    ) -> None:
        """Serve nothing but SASL and ApiVersions, in small requests, until the client has authenticated."""

        def succeeded(caller: Caller) -> None:
            self.caller = caller
            self.set_owner(caller.owner)
            self._connection.limit_frames(self._node.config.limits.request_bytes)
            self._maybe_resume()
            on_success()

        self._login = Login(authenticator, mechanisms, self.caller, succeeded, self.close)
        self._connection.limit_frames(MAX_REQUEST_BYTES)

    def received(self, data: bytes) -> None:
        """Process bytes from the socket. The buffer must not be modified afterwards."""
        if self._login is not None and self._login.bare_messages is not None:
            self._take(partial(self._receive_sasl, self._login.bare_messages), data)
        else:
            self._take(self._connection.receive, data)

    def _receive_sasl(self, reader: FrameReader, data: bytes) -> list[Request]:
        """Turn the bare messages that follow SaslHandshake v0 into requests, so that the same limits apply to them."""
        key = ApiKey.SASL_AUTHENTICATE
        messages = reader.feed(data)
        if len(messages) > 1:
            raise ProtocolError("a SASL message before the response to the previous one")
        if not messages:
            return []
        request = build_request(key, 0, None, auth_bytes=bytes(messages[0]))
        return self._connection.receive(codec.encode_request(key, 0, 0, "", request))

    @property
    def unwanted_bytes(self) -> int:
        """How many of the next bytes belong to a batch that will be rejected, and may be skipped (`passed_over`)."""
        return self._connection.unwanted_bytes

    def passed_over(self, size: int) -> None:
        """Report that `size` unwanted bytes were discarded without being read."""
        self._take(self._connection.pass_over, size)

    def _most_bytes(self, topic: str | UUID) -> int:
        """Return the size above which a batch for this topic is always rejected."""
        topics = self._node.topics
        found = topics.get_by_id(topic) if isinstance(topic, UUID) else topics.get(topic)
        # An unknown topic gets the default limit, because it may be auto-created before the request is complete.
        return found.rules.max_message_bytes if found is not None else self._node.config.message_max_bytes

    def _take(self, receive: Callable[[T], list[Request]], argument: T) -> None:
        try:
            requests = receive(argument)
        except (FrameError, ProtocolError) as error:
            self.close(str(error))
            return
        if self.closed:
            return
        self._pacer.meter.spent_us += len(requests)
        self._queued.extend(requests)
        self._work()
        if self.closed:
            return
        if self._reading and self._connection.should_pause:
            self._reading = False
            self._transport.set_reading(False)

    def _work(self) -> None:
        """Start the requests that have arrived, in order, as far as the connection's limits allow.

        Requests of the same API overlap, so that pipelined writes share a flush. A request of another API waits for
        their responses and therefore sees their effects, as in Kafka, which handles one request at a time.
        """
        queued, pacer = self._queued, self._pacer
        while queued and not self.closed and not pacer.held and not self._connection.holds_enough:
            if self._unfinished and queued[0].api_key != self._unfinished_api:
                return
            if self.tenant is not None and queued[0].api_key == _FETCH and len(self._calls) >= TENANT_FETCHES:
                return
            if pacer.meter.spent_us >= BUDGET_US:
                pacer.continue_soon()
                return
            self._dispatch(queued.popleft())
        if self._on_idle is not None and not self.is_busy:
            callback, self._on_idle = self._on_idle, None
            callback()

    def written(self, size_bytes: int) -> None:
        """Report that the socket has sent `size_bytes` of the written data."""
        self._connection.note_written(size_bytes)
        if self._read_ahead.planned:
            self._read_on()
        if self._queued and not self._connection.holds_enough:
            self._node.scheduler.call_soon(self._work)
        if not self._reading:
            self._maybe_resume()

    def lost(self) -> None:
        """Report that the connection is gone, and abandon its calls."""
        self.closed = True
        for call in self._calls:
            call.abandoned = True
            if call.on_abandoned is not None:
                call.on_abandoned()
        for close_share_session in list(self._history.on_disconnect.values()):
            close_share_session()
        self._calls.clear()
        self._out.clear()
        self._queued.clear()
        self._pacer.close()
        self._release_buffers()
        if self._login is not None:
            self._login.end()
        self._login = None
        self._on_idle = None
        self._connection.drop()
        self._read_ahead.drop()

    def close(self, reason: str) -> None:
        """Close the connection. `reason` is logged at debug level."""
        if not self.closed:
            log.debug("closing %s: %s", self._peer, reason)
            self._transport.close()
            self.lost()

    def _dispatch(self, request: Request) -> None:
        key, version, pacer = request.api_key, request.api_version, self._pacer
        pacer.meter.spent_us += REQUEST_COST_US
        caller, client_id = self.caller, request.client_id
        if self._login is not None or self._access.authorizer.enabled:
            refusal = self._refusal(key)
            if refusal is not None:
                self.close(refusal)
                return
        if self._from_peer:
            try:
                caller, client_id = forwarded.unpack(client_id)
            except ProtocolError as error:
                self.close(str(error))
                return
            self.set_owner(caller.owner)
        call = Call(
            key,
            version,
            request.correlation_id,
            client_id or "",
            caller,
            self._answered,
            self.close,
            pacer,
            pacer.meter,
            request.size_bytes,
            self._read_ahead,
            self._first_sequences,
            self._request_stats[key],
            self._login,
            self.tenant,
            self._history,
        )
        self._calls[call] = request
        if key not in LONG_POLLS:
            self._unfinished += 1
            self._unfinished_api = key
        self._run_step(call, partial(self._decode, call, request))

    def _refusal(self, api_key: int) -> str | None:
        """Why a secured connection is closed instead of having this request decoded."""
        if not self._access.is_current:
            return "this node has not caught up with the cluster's users and ACLs"
        return self._login.refusal(api_key) if self._login is not None else None

    def _decode(self, call: Call, request: Request) -> None:
        if call.api_key == _API_VERSIONS and call.version > APIS[call.api_key].max_version:
            call.answer_raw([codec.unsupported_api_versions(call.correlation_id)])
            return
        try:
            message = codec.decode_request(call.api_key, call.version, request.body, codec.INLINE_ITEMS)
        except TooManyItemsError:
            call.run(self._decode_in_worker(call, request))
            return
        if call.api_key != _PRODUCE:  # mostly records, which the handler accounts for
            call.meter.spent_us += request.size_bytes // 2
            # A JoinGroup can wait for long, but its handler keeps only what the group is charged for.
            if (
                self.tenant is not None
                and request.size_bytes > ENTITY_BYTES
                and call.api_key != ApiKey.JOIN_GROUP
            ):
                self._retain(
                    call, min(DECODED_EXPANSION * request.size_bytes, codec.INLINE_ITEMS * ENTITY_BYTES)
                )
                if self.closed:
                    return
        request.release_body()
        self._gate.handle(self._handlers[call.api_key], call, message)

    def _decode_in_worker(self, call: Call, request: Request) -> Steps[None]:
        self._retain(call, min(DECODED_EXPANSION * request.size_bytes, MAX_ITEMS * ENTITY_BYTES))
        message = yield from call.in_worker(
            partial(codec.decode_request, call.api_key, call.version, request.body)
        )
        request.release_body()
        self._gate.handle(self._handlers[call.api_key], call, message)

    def _run_step(self, call: Call, step: Step) -> None:
        if self._access.quotas.enabled:
            step = partial(self._gate.timed, call, step)
        try:
            step()
        except MalformedRequest as error:
            self.close(f"{APIS[call.api_key].name} v{call.version}: {error}")
        except Exception:
            log.exception("a %s v%d request failed", APIS[call.api_key].name, call.version)
            # Only this connection is closed. The client may retry, and others are not affected.
            self._on_fault()
            self.close("internal error")

    def _answered(self, call: Call, buffers: Sequence[Buffer] | None) -> None:
        if call.rewrites and buffers is not None and not self.closed:
            self._run_step(call, partial(call.run, self._rewrite(call, buffers)))
            return
        call.stats.observe(stopwatch() - call.started_s)
        if self.closed:
            return
        ready = self._connection.complete(self._calls.pop(call), buffers)
        if ready and not self.closed:
            if not self._out:
                self._node.scheduler.call_soon(self._write_out)
            self._out += ready
        else:
            self._maybe_resume()
        if call.api_key not in LONG_POLLS:
            self._unfinished -= 1
            if self._queued and not self._unfinished:
                self._pacer.continue_soon()
        elif self._queued:
            self._pacer.continue_soon()

    def _rewrite(self, call: Call, buffers: Sequence[Buffer]) -> Steps[None]:
        rewrites, call.rewrites = call.rewrites, ()
        for rewrite in rewrites:
            buffers = yield from rewrite(call, buffers)
        self._answered(call, buffers)

    def _write_out(self) -> None:
        """Write all responses of this event-loop iteration at once."""
        if not self.closed and self._out:
            if self.tenant is None and not (self._queued or self._pacer.held):
                self._pacer.meter.spent_us = 0
            out, self._out = self._out, []
            self._transport.write(out)
            if self._read_ahead.planned:
                self._read_on()

    def _read_on(self) -> None:
        """Read ahead for the next fetch, once the last response is nearly sent."""
        if self._connection.unsent_bytes <= NEARLY_SENT_BYTES:
            self._read_ahead.run_next()

    def _maybe_resume(self) -> None:
        if not self._reading and self._connection.may_resume and not self.closed:
            self._reading = True
            self._transport.set_reading(True)
