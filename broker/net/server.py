"""The sockets: asyncio transports around `Session`s, with TLS, timeouts and connection limits."""

from __future__ import annotations

import asyncio
import logging
import socket
import ssl
import sys
from collections import defaultdict
from collections.abc import Callable, Sequence
from functools import partial
from typing import Any, cast

from typing_extensions import Buffer

from broker.config.broker_config import Limits
from broker.monitoring.requests import ApiStats
from broker.net.connection_limits import ConnectionLimits
from broker.net.gate import RequestTarget
from broker.net.large_reading import LargeReading
from broker.net.large_requests import LargeRequests
from broker.net.listener import ListenerSecurity
from broker.net.session import Session, Transport
from broker.net.tenants import FREE_BYTES
from broker.net.tls_stream import TlsStream
from broker.net.workers import Workers
from broker.security.caller import ANONYMOUS, Caller, normalize_host
from broker.security.shares import NOT_LOGGED_IN
from storage.io.clock import Timer
from wire.framing import total_bytes
from wire.records.cost import BUDGET_US

log = logging.getLogger("sealog")

WRITE_BUFFER_BYTES = 1 << 20
READ_AT_ONCE_BYTES = 256 << 10
"""After this many bytes, reading resumes in the next event-loop iteration. The loop would otherwise drain the
socket, 8 MB or more of a large request, while other clients wait.
"""
LARGE_REQUEST_BYTES = 8 << 20
"""Once this much of a request has arrived, the rest is read with pauses (`broker.net.large_reading`)."""
DISCARD_FROM_BYTES = 64 << 10
"""A rejected batch is discarded in the kernel if at least this much of it remains. Less is read normally."""
DISCARD_AT_ONCE_BYTES = 256 << 10
CAN_DISCARD = sys.platform == "linux"
"""Only Linux supports MSG_TRUNC on TCP sockets."""
TIMEOUT_CHECK_MS = 5_000
HANDSHAKE_COST_US = 1_000
READ_BYTES_PER_US = 256
SMALL_READ_BYTES = 1 << 10
"""A tenant's larger reads are decrypted and parsed only within its budget."""


def discard(descriptor: int, size: int) -> int:
    """Drop up to `size` bytes from a TCP socket's receive queue without copying them, and return the count.

    Returns 0 if no data is queued, at the end of the stream and after an error. The event loop tells these apart.
    """
    borrowed = socket.socket(socket.AF_INET, socket.SOCK_STREAM, 0, descriptor)
    try:
        return len(borrowed.recv(size, socket.MSG_TRUNC | socket.MSG_DONTWAIT))
    except OSError:
        return 0
    finally:
        borrowed.detach()


class ClientProtocol(asyncio.Protocol):
    """One client's socket. It is the session's transport, too.

    Args:
        security: The listener. None stands for a default listener without TLS and SASL.
        from_peer: The connection is a tunnel from another node, which the peer port has authenticated.
    """

    def __init__(
        self, server: Server, security: ListenerSecurity | None = None, *, from_peer: bool = False
    ) -> None:
        self.host: str | None = None
        self._security = security
        self._from_peer = from_peer
        self._tls: TlsStream | None = None
        self._deadline: Timer | None = None
        self._server = server
        self._transport: asyncio.Transport
        self._unsent_bytes = 0
        self._taken_bytes = 0
        """Bytes read since the last pause."""
        self._rests = False
        self._wanted = True
        """Whether the session wants more input."""
        self.session: Session
        self._progress: tuple[int, bool] | None = None
        self._stalled_ms = 0

    def check_timeouts(self, limits: Limits, elapsed_ms: int) -> None:
        """Close the connection if it is idle, or does not finish a request. Polling keeps timers off requests."""
        session = self.session
        is_arriving = session.arriving_bytes > 0
        # While it serves a request, the broker may be the one that does not read.
        is_excused = session.is_serving and (not is_arriving or session.is_busy or not self._wanted)
        progress = None if is_excused else (session.received_requests, is_arriving)
        self._stalled_ms = self._stalled_ms + elapsed_ms if progress and progress == self._progress else 0
        self._progress = progress
        if is_arriving and self._stalled_ms >= limits.request_arrival_ms:
            session.close(f"a request has been arriving for {self._stalled_ms} ms")
        elif self._stalled_ms >= limits.connection_idle_ms:
            session.close(f"idle for {self._stalled_ms} ms")

    # Called by asyncio.

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self._transport = cast(asyncio.Transport, transport)
        self._transport.set_write_buffer_limits(high=WRITE_BUFFER_BYTES, low=0)
        name = transport.get_extra_info("peername")
        host = normalize_host(name[0]) if name else "?"
        self.host = None if self._from_peer else host
        security = self._security
        caller = Caller(ANONYMOUS, host, security.listener.name) if security is not None else None
        self.session = self._server.open_session(self, host, caller=caller, from_peer=self._from_peer)
        self._server.add(self)
        if self.session.closed:
            return
        if security is not None and security.listener.protocol != "PLAINTEXT":
            self._secure(security)
        else:
            self._authenticated()

    def _secure(self, security: ListenerSecurity) -> None:
        node = self._server.node
        self.session.set_owner(NOT_LOGGED_IN)
        timeout_ms = node.config.security.authentication_timeout_ms
        self._deadline = node.scheduler.call_later(timeout_ms, self.disconnect, "not authenticated in time")
        if security.listener.mechanisms:
            self.session.require_login(
                security.authenticator, security.listener.mechanisms, self._authenticated
            )
        if security.tls is not None:
            self._tls = TlsStream(security.tls.current())

    def _authenticated(self) -> None:
        if self.session.tenant is not None:
            # The transport reports that it has drained only after it was above this mark.
            self._transport.set_write_buffer_limits(high=FREE_BYTES, low=0)
        self._server.clients.authenticated(self, self.session.caller.owner)
        if self._deadline is not None:
            self._deadline.cancel()
            self._deadline = None

    def _receive_tls(self, tls: TlsStream, data: bytes) -> None:
        assert self._security is not None
        was_established = tls.is_established
        try:
            plaintext = tls.decrypt(data)
        except ssl.SSLError as error:
            if not tls.is_established:
                reason = getattr(error, "verify_message", None) or error.reason
                self._server.node.access.audit.login_failed(self.session.caller, "TLS", str(reason))
            log.debug("closing %s: %s", self.host, error)
            # Unlike an abort, this sends the alert that tells the client why.
            self._transport.write(tls.take_output())
            self._transport.close()
            self.session.lost()
            return
        if output := tls.take_output():
            self._transport.write(output)
        if tls.is_established and not was_established and not self._security.listener.mechanisms:
            certificate = tls.client_certificate()
            caller = (
                self._security.certified(self.session.caller, certificate)
                if certificate
                else self.session.caller
            )
            if caller is None:
                self.disconnect("the client certificate maps to no principal")
                return
            self.session.caller = caller
            self.session.set_owner(caller.owner)
            self._authenticated()
        if plaintext and not self.session.closed:
            self.session.received(plaintext)
        if tls.has_ended and not self.session.closed:
            self._rests = True
            self._transport.pause_reading()
            self._end_tls(tls)

    def _end_tls(self, tls: TlsStream) -> None:
        """Answer close_notify, for which clients such as aiokafka wait, once the requests before it have run."""
        if self.session.is_busy:
            self.session.when_idle(lambda: self._end_tls(tls))
        elif not self.session.closed:
            self._transport.write(tls.shut_down())
            self._transport.close()
            self.session.lost()

    def disconnect(self, reason: str) -> None:
        self.session.close(reason)

    def data_received(self, data: bytes) -> None:
        tenant = self.session.tenant
        if tenant is not None:
            is_handshake = self._tls is not None and not self._tls.is_established
            if tenant.meter.spent_us >= BUDGET_US and (is_handshake or len(data) > SMALL_READ_BYTES):
                self._rests = True
                self._transport.pause_reading()
                tenant.call_soon(partial(self._receive_deferred, data))
                return
            tenant.meter.spent_us += len(data) // READ_BYTES_PER_US + is_handshake * HANDSHAKE_COST_US
        if self._tls is None:
            self.session.received(data)
        else:
            self._receive_tls(self._tls, data)
        self._taken_bytes += len(data)
        if self._taken_bytes >= READ_AT_ONCE_BYTES or self.session.is_backlogged:
            self._rest()

    def _rest(self) -> None:
        """Pause reading, so that other connections get their turn."""
        if not self._wanted or self._rests or self.session.closed:
            return
        self._rests = True
        self._transport.pause_reading()
        if self._may_discard:
            self._server.large_reading.wait(self._discard)
        elif self.session.arriving_bytes > LARGE_REQUEST_BYTES:
            self._server.large_reading.wait(self._rested)
        else:
            self._server.node.scheduler.call_soon(self._rested)

    def eof_received(self) -> bool:
        """Stay open until the received requests have run. A producer with acks=0 closes right after its last one."""
        if self._from_peer or not self.session.is_busy:
            return False
        self._rests = True
        self.session.when_idle(partial(self._server.node.scheduler.call_soon, self._transport.close))
        return True

    def _receive_deferred(self, data: bytes) -> None:
        if not self.session.closed:
            self._rests = False
            if self._wanted:
                self._transport.resume_reading()
            self.data_received(data)

    @property
    def _may_discard(self) -> bool:
        # Skipping bytes would break a TLS stream, and a tunnel may be one.
        is_plain = self._tls is None and not self._from_peer
        return CAN_DISCARD and is_plain and self.session.unwanted_bytes >= DISCARD_FROM_BYTES

    def _discard(self) -> None:
        """Skip the bytes of a rejected batch directly on the socket, while the transport is paused."""
        if self._wanted and not self.session.closed:
            size = min(self.session.unwanted_bytes, DISCARD_AT_ONCE_BYTES)
            gone = discard(self._transport.get_extra_info("socket").fileno(), size)
            if gone:
                self.session.passed_over(gone)
            # If fewer bytes were queued, let the event loop wait for more.
            if gone == size and self._wanted and not self.session.closed and self._may_discard:
                self._server.large_reading.wait(self._discard)
                return
        self._rested()

    def _rested(self) -> None:
        if self.session.is_busy:
            self.session.when_idle(self._rested)
            return
        self._rests = False
        self._taken_bytes = 0
        if self._wanted and not self.session.closed:
            self._transport.resume_reading()

    def resume_writing(self) -> None:
        self._report_written()

    def connection_lost(self, exc: Exception | None) -> None:
        self.session.lost()
        self._tls = None  # A group member's unanswered request can keep this object alive.
        self._server.clients.remove(self)
        if self._deadline is not None:
            self._deadline.cancel()

    # Called by the session.

    def write(self, buffers: Sequence[Buffer]) -> None:
        self._unsent_bytes += total_bytes(buffers)
        if self._tls is None:
            self._transport.writelines(buffers)  # type: ignore[arg-type]  # it takes any buffer
        else:
            self._transport.write(self._tls.encrypt(buffers))
        self._report_written()

    def close(self) -> None:
        self._transport.abort()

    def set_reading(self, reading: bool) -> None:
        self._wanted = reading
        if self._rests:
            return
        if reading:
            self._transport.resume_reading()
        else:
            self._transport.pause_reading()

    def _report_written(self) -> None:
        left = self._transport.get_write_buffer_size()
        if left < self._unsent_bytes and not self.session.closed:
            written, self._unsent_bytes = self._unsent_bytes - left, left
            self.session.written(written)


class Server:
    """Listens, and keeps the set of open connections within its limit."""

    def __init__(self, node: RequestTarget, workers: Workers | None = None) -> None:
        self.node = node
        self.faults = 0
        self.request_stats: defaultdict[int, ApiStats] = defaultdict(ApiStats)
        ledger = node.access.ledger
        self._timeouts: Timer | None = None
        self._loop: asyncio.AbstractEventLoop | None = None
        self.large_requests = LargeRequests(self._soon, node.scheduler.call_later, ledger)
        self.large_reading = LargeReading(node.scheduler.call_later)
        self.workers = workers or Workers()
        self.clients: ConnectionLimits[ClientProtocol] = ConnectionLimits(node.config.limits, ledger)
        self._servers: list[asyncio.Server] = []
        self._is_open = False

    async def listen(self, host: str, port: int, security: ListenerSecurity | None = None) -> tuple[str, int]:
        """Open a listener, and return its bound address. Port 0 picks a free one."""
        loop = self._loop = asyncio.get_running_loop()
        server = await loop.create_server(lambda: ClientProtocol(self, security), host, port, backlog=1024)
        self._servers.append(server)
        self._is_open = True
        name = server.sockets[0].getsockname()
        return name[0], name[1]

    def open_session(
        self, transport: Transport, host: str, *, caller: Caller | None = None, from_peer: bool = False
    ) -> Session:
        """Create the session of a client at `host`, whether it has a socket or is in this process."""
        return Session(
            self.node,
            transport,
            host,
            on_fault=self.count_fault,
            allocate=self.large_requests.allocate,
            offload=self.workers.offload,
            request_stats=self.request_stats,
            caller=caller,
            from_peer=from_peer,
        )

    @property
    def connection_count(self) -> int:
        """Open client connections."""
        return len(self.clients)

    def accept_tunnel(self) -> ClientProtocol | None:
        """The protocol for a tunnel from another node; None unless this node serves clients."""
        return ClientProtocol(self, from_peer=True) if self._is_open else None

    def _soon(self, callback: Callable[..., None], *args: Any) -> None:
        """Schedule a callback from any thread."""
        if self._loop is not None:
            self._loop.call_soon_threadsafe(callback, *args)

    def add(self, client: ClientProtocol) -> None:
        """Apply the limits and the timeouts to a new connection."""
        self.clients.add(client)
        if self._timeouts is None:
            self._check_timeouts(0)

    def _check_timeouts(self, elapsed_ms: int) -> None:
        limits = self.node.config.limits
        for client in self.clients:
            if client.host is not None:
                client.check_timeouts(limits, elapsed_ms)
        self.clients.close_excess()
        delay_ms = min(TIMEOUT_CHECK_MS, limits.connection_idle_ms, limits.request_arrival_ms)
        call_later = self.node.scheduler.call_later
        self._timeouts = call_later(delay_ms, self._check_timeouts, delay_ms) if len(self.clients) else None

    def count_fault(self) -> None:
        self.faults += 1

    async def close(self) -> None:
        self._is_open = False
        for server in self._servers:
            server.close()
        for client in self.clients:
            client.session.close("the broker is stopping")
        self.workers.close()
        await asyncio.sleep(0)
