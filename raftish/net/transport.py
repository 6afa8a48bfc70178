"""A node's network on asyncio: a TCP stream to each peer for messages, and one UDP socket for heartbeats.

Sending never waits. What a peer does not take within its queue limit is dropped, since Raft sends everything again.
Nothing is accepted from anyone who has not proved the cluster secret, nor in another node's name. A broken stream is
reopened with exponential backoff. With `PeerTls`, all streams use mutual TLS. The application can open tunnels: streams
that are authenticated in the same way and carry its own protocol.

UDP goes through asyncio-dgram, whose receive queue is unbounded; a task here empties it in every event-loop iteration.
"""

from __future__ import annotations

import asyncio
import contextlib
import socket
import ssl
import time
from collections import deque
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass
from typing import Final, NamedTuple, Protocol, cast

import asyncio_dgram

from raftish.core.messages import Message
from raftish.net.codec import DEFAULT_MAX_FRAME_BYTES, BadMessage, Frames, decode, encode_message, frame_of
from raftish.net.datagram import Beat, Gate, Sender, claimed_source
from raftish.net.handshake import (
    CHALLENGE_BYTES,
    HELLO_BYTES,
    NONCE_BYTES,
    PROOF_BYTES,
    Acceptor,
    HandshakeFailed,
    Initiator,
)
from raftish.net.pending_connections import PendingConnections, TlsServer

Address = tuple[str, int]
"""Host and port, of both TCP and UDP."""


WAITING_ITERATIONS: Final = 3
"""One input causes messages in several consecutive event-loop iterations. They wait this many, to share a system call
and a wake-up of the peer. An idle loop runs them within microseconds."""
MAX_WAITING_S: Final = 0.002
MAX_WAITING_BYTES: Final = 64 << 10
GATES_PER_PEER: Final = 3
"""Datagram keys of a peer's latest streams that stay valid. Handshakes may complete in another order than they
began."""


class PeerTls(NamedTuple):
    """Mutual TLS between nodes. Both are called for each new stream, so they can return a renewed certificate."""

    server: Callable[[], ssl.SSLContext]
    client: Callable[[], ssl.SSLContext]


class Receiver(Protocol):
    """Gets the messages that arrive. A `Host` or a `ClusterNode`."""

    def received(self, number: int, message: Message) -> None: ...

    def received_beats(self, peer: int, incarnation: int, beats: Sequence[Beat]) -> None: ...


@dataclass(frozen=True, slots=True, kw_only=True)
class TransportLimits:
    max_frame_bytes: int = DEFAULT_MAX_FRAME_BYTES
    max_queued_bytes: int = 64 << 20
    """The limit, per peer, of bytes that are written but not yet accepted by the kernel."""
    max_queued_datagrams: int = 256
    max_pending_connections: int = 128
    """The limit of incoming streams in the TLS handshake, and again of those in the handshake that follows it."""
    handshake_ms: float = 5000
    stalled_ms: int = 10_000
    """A stream is replaced when the peer has accepted no data for this long."""
    first_backoff_ms: float = 50
    max_backoff_ms: float = 2000


class Transport:
    """Connects one node to its peers.

    Args:
        random_bytes: A cryptographically secure source.
        jitter: Returns a random number between 0 and 1.
        report: Gets a line for each refused or broken stream and datagram.
        warn: Gets a line when a peer answers but its handshake fails, once for each reason until it connects.

    Attributes:
        accept_tunnel: Makes the protocol for a tunnel that a peer has opened. It returns None to refuse one.
    """

    def __init__(
        self,
        node: int,
        secret: bytes,
        receiver: Receiver,
        random_bytes: Callable[[int], bytes],
        jitter: Callable[[], float],
        *,
        limits: TransportLimits | None = None,
        tls: PeerTls | None = None,
        report: Callable[[str], None] = lambda line: None,
        warn: Callable[[str], None] = lambda line: None,
    ) -> None:
        self.node = node
        self.secret = secret
        self.receiver = receiver
        self.random_bytes = random_bytes
        self.limits = limits or TransportLimits()
        self.report = report
        self.pending_connections = PendingConnections(self.limits.max_pending_connections)
        self.accept_tunnel: Callable[[], asyncio.Protocol | None] = lambda: None
        self._warn = warn
        self._tls = tls
        self._jitter = jitter
        self._gates: dict[int, deque[Gate]] = {}
        self._peer_is_up: dict[int, asyncio.Event] = {}
        self._senders: dict[int, tuple[Sender, Address]] = {}
        """Datagrams use the key of the latest stream to the peer, and the address that its host name resolved to."""
        self._outgoing: dict[int, _Outgoing] = {}
        self._incoming: set[_Incoming] = set()
        self._datagrams: deque[tuple[bytes, Address]] = deque(maxlen=self.limits.max_queued_datagrams)
        self._datagrams_wait = asyncio.Event()
        self._tasks: list[asyncio.Task[None]] = []
        self._keepers: dict[int, tuple[Address, asyncio.Task[None]]] = {}
        """By peer: its address, and the task that keeps the stream to it open."""
        self._server: asyncio.Server | None = None
        self._tls_server: TlsServer | None = None
        self._udp: asyncio_dgram.DatagramServer | None = None

    async def start(self, listen: Address, peers: Mapping[int, Address]) -> None:
        """Listen on `listen` and connect to `peers`. Raises OSError if the address cannot be bound."""
        loop = asyncio.get_running_loop()
        if self._tls is None:
            self._server = await loop.create_server(lambda: _Incoming(self), *listen)
        else:
            (family, *_, address), *_ = await loop.getaddrinfo(*listen, type=socket.SOCK_STREAM)
            self._tls_server = TlsServer(
                socket.create_server(address, family=family),
                lambda: _Incoming(self),
                self._tls.server,
                max_handshakes=self.limits.max_pending_connections,
                handshake_s=self.limits.handshake_ms / 1000,
            )
        self._udp = await asyncio_dgram.bind(listen)
        self._tasks = [
            loop.create_task(self._receive_datagrams(self._udp)),
            loop.create_task(self._send_datagrams(self._udp)),
        ]
        self.set_peers(peers)

    def set_peers(self, peers: Mapping[int, Address]) -> None:
        """Keep outgoing streams to exactly these peers. Incoming streams are accepted from any node that
        authenticates."""
        wanted = {peer: address for peer, address in peers.items() if peer != self.node}
        for peer, (address, task) in list(self._keepers.items()):
            if wanted.get(peer) != address:
                task.cancel()
                del self._keepers[peer]
                self._senders.pop(peer, None)
                self._outgoing.pop(peer, None)
        for peer, address in wanted.items():
            if peer not in self._keepers:
                task = asyncio.get_running_loop().create_task(self._keep_connected(peer, address))
                self._keepers[peer] = (address, task)

    async def close(self) -> None:
        tasks = [*self._tasks, *(task for _, task in self._keepers.values())]
        for task in tasks:
            task.cancel()
        await asyncio.gather(*tasks, return_exceptions=True)
        if self._tls_server is not None:
            server, self._tls_server = self._tls_server, None
            await server.close()
        for stream in list(self._incoming):
            stream.abort()
        if self._udp is not None:
            self._udp.close()
        if self._server is not None:
            self._server.close()

    # The `Network` interface.

    def send(self, peer: int, messages: Sequence[tuple[int, Message]]) -> None:
        stream = self._outgoing.get(peer)
        if stream is not None:
            stream.send(messages)

    def send_beats(self, peer: int, incarnation: int, beats: Sequence[Beat]) -> None:
        if peer in self._senders:
            sender, address = self._senders[peer]
            self._datagrams.extend((datagram, address) for datagram in sender.pack(incarnation, beats))
            self._datagrams_wait.set()

    # Streams.

    def connected(self, peer: int) -> bool:
        return peer in self._outgoing

    async def open_tunnel(self, peer: int) -> tuple[asyncio.StreamReader, asyncio.StreamWriter]:
        """Open a stream to the peer's `accept_tunnel` protocol. The caller sets the timeout and closes the stream.

        Raises:
            OSError: The peer is unknown, unreachable, or not a node of this cluster.
        """
        if peer not in self._keepers:
            raise ConnectionError(f"the address of node {peer} is not known")
        try:
            reader, writer, _ = await self._connect(peer, self._keepers[peer][0], is_tunnel=True)
        except (EOFError, HandshakeFailed) as error:
            raise ConnectionError(f"handshake with node {peer}: {error}") from error
        return reader, writer

    async def _connect(
        self, peer: int, address: Address, *, is_tunnel: bool
    ) -> tuple[asyncio.StreamReader, asyncio.StreamWriter, bytes]:
        """Return an authenticated stream and its session key. Raises OSError, EOFError or `HandshakeFailed`."""
        reader, writer = await asyncio.open_connection(
            *address, ssl=self._tls.client() if self._tls else None
        )
        handshake = Initiator(
            self.secret, self.node, peer, self.random_bytes(NONCE_BYTES), is_tunnel=is_tunnel
        )
        with contextlib.ExitStack() as on_failure:
            on_failure.callback(writer.transport.abort)
            _close_when_stalled(writer.transport, self.limits.stalled_ms)
            _write(writer.transport, handshake.hello())
            _write(writer.transport, handshake.prove(await reader.readexactly(CHALLENGE_BYTES)))
            on_failure.pop_all()
        return reader, writer, handshake.session_key

    async def _use_stream(self, peer: int, address: Address) -> None:
        """Open the stream for messages to `peer`, and return when it has ended. Raises as `_connect`."""
        async with asyncio.timeout(self.limits.handshake_ms / 1000):
            reader, writer, session_key = await self._connect(peer, address, is_tunnel=False)
        if resolved := writer.get_extra_info("peername"):  # None if the stream has ended already
            self._senders[peer] = Sender(session_key, self.node, peer), resolved[:2]
        stream = self._outgoing[peer] = _Outgoing(writer.transport, self.limits.max_queued_bytes)
        try:
            await reader.read(1)  # The peer sends nothing after the handshake.
        except OSError as error:
            self.report(f"stream to node {peer}: {error}")
        finally:
            if self._outgoing.get(peer) is stream:
                del self._outgoing[peer]
            stream.write_waiting()
            writer.transport.abort()

    async def _keep_connected(self, peer: int, address: Address) -> None:
        backoff_ms = self.limits.first_backoff_ms
        is_up = self._peer_is_up.setdefault(peer, asyncio.Event())
        warned = ""
        while True:
            is_up.clear()
            try:
                await self._use_stream(peer, address)
                backoff_ms, warned = self.limits.first_backoff_ms, ""
            except (OSError, EOFError, HandshakeFailed) as error:
                self.report(f"no stream to node {peer}: {error}")
                if isinstance(error, HandshakeFailed | ssl.SSLCertVerificationError) and str(error) != warned:
                    warned = str(error)
                    self._warn(f"cannot connect to node {peer} at {address[0]}:{address[1]}: {error}")
            # A restarted peer accepts no heartbeat before it has this stream, so do not let it wait for the backoff.
            with contextlib.suppress(TimeoutError):
                async with asyncio.timeout(backoff_ms * (0.5 + self._jitter()) / 1000):
                    await is_up.wait()
            backoff_ms = min(2 * backoff_ms, self.limits.max_backoff_ms)

    def admit(self, stream: _Incoming, host: str) -> None:
        self._incoming.add(stream)
        self.pending_connections.add(stream, host, stream.abort)

    def authenticated(self, peer: int, session_key: bytes) -> None:
        """A peer has opened its stream of messages. Its datagrams are signed with this key from now on."""
        self._gates.setdefault(peer, deque(maxlen=GATES_PER_PEER)).appendleft(Gate(session_key, self.node))
        if peer in self._peer_is_up:
            self._peer_is_up[peer].set()

    def forget(self, stream: _Incoming) -> None:
        self._incoming.discard(stream)

    # Datagrams.

    async def _receive_datagrams(self, udp: asyncio_dgram.DatagramServer) -> None:
        while True:
            try:
                data, _ = await udp.recv()
                peer, incarnation, beats = self._open_datagram(data)
            except asyncio_dgram.TransportClosed:
                return
            except (OSError, BadMessage) as error:
                # An OSError here comes from an earlier send to a closed port.
                self.report(f"datagram: {error}")
                continue
            try:
                self.receiver.received_beats(peer, incarnation, beats)
            except Exception as error:  # noqa: BLE001 - ending this task would silently make the node deaf
                context = {"message": f"cannot process a heartbeat of node {peer}", "exception": error}
                asyncio.get_running_loop().call_exception_handler(context)

    def _open_datagram(self, data: bytes) -> tuple[int, int, list[Beat]]:
        source = claimed_source(data)
        refusal = None
        for gate in self._gates.get(source, ()):
            try:
                return gate.open(data)
            except BadMessage as error:
                refusal = refusal or error
        raise refusal or BadMessage(f"a datagram of node {source}, which has not opened a stream")

    async def _send_datagrams(self, udp: asyncio_dgram.DatagramServer) -> None:
        while True:
            await self._datagrams_wait.wait()
            self._datagrams_wait.clear()
            while self._datagrams:
                datagram, address = self._datagrams.popleft()
                try:
                    await udp.send(datagram, address)
                except asyncio_dgram.TransportClosed:
                    return
                except OSError as error:
                    self.report(f"datagram: {error}")


def _close_when_stalled(transport: asyncio.BaseTransport, limit_ms: int) -> None:
    """Make the kernel give up a stream whose peer has gone without closing it.

    Otherwise TCP retransmits for a quarter of an hour, at intervals of up to two minutes. A stream would stay silent
    that long after a partition, while heartbeats arrive and prevent an election. An incoming one would never close.
    """
    connection = transport.get_extra_info("socket")
    if connection is not None and not transport.is_closing():
        connection.setsockopt(socket.SOL_SOCKET, socket.SO_KEEPALIVE, 1)
        if hasattr(socket, "TCP_USER_TIMEOUT"):
            connection.setsockopt(socket.IPPROTO_TCP, socket.TCP_USER_TIMEOUT, limit_ms)


def _write(transport: asyncio.WriteTransport, data: bytes) -> None:
    if not transport.is_closing():  # uvloop would raise
        transport.write(data)


class _Outgoing:
    """Collects this node's messages to one peer, of all Raft groups, into one frame per write."""

    def __init__(self, transport: asyncio.WriteTransport, max_queued_bytes: int) -> None:
        self._transport = transport
        self._max_queued_bytes = max_queued_bytes
        self._call_soon = asyncio.get_running_loop().call_soon
        self._waiting: list[bytes] = []
        self._waiting_bytes = 0

    def send(self, messages: Sequence[tuple[int, Message]]) -> None:
        """Write the messages after those that are waiting, within `WAITING_ITERATIONS`."""
        is_first = not self._waiting
        for encoded in map(encode_message, messages):
            self._waiting.append(encoded)
            self._waiting_bytes += len(encoded)
            if self._waiting_bytes > MAX_WAITING_BYTES:
                self.write_waiting()
        if is_first and self._waiting:
            self._call_soon(self._wait, WAITING_ITERATIONS, time.monotonic() + MAX_WAITING_S)

    def _wait(self, iterations: int, deadline_s: float) -> None:
        if iterations > 1 and time.monotonic() < deadline_s:
            self._call_soon(self._wait, iterations - 1, deadline_s)
        else:
            self.write_waiting()

    def write_waiting(self) -> None:
        """Write the waiting messages, or drop them if the peer has too much to take already."""
        if self._waiting and not self._transport.is_closing():
            queued_bytes = self._transport.get_write_buffer_size()
            if not queued_bytes or queued_bytes + self._waiting_bytes <= self._max_queued_bytes:
                self._transport.write(frame_of(self._waiting))
        self._waiting, self._waiting_bytes = [], 0


class _Incoming(asyncio.Protocol):
    """Receives a peer's messages once the peer has authenticated."""

    _transport: asyncio.Transport

    def __init__(self, owner: Transport) -> None:
        self.owner = owner
        self._head = bytearray()
        self._handshake: Acceptor | None = Acceptor(owner.secret, owner.node, owner.random_bytes(NONCE_BYTES))
        self._challenged = False
        self._peer = -1
        self._frames = Frames(owner.limits.max_frame_bytes)
        self._deadline: asyncio.TimerHandle | None = None

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        # uvloop's transports are not subclasses of asyncio's.
        self._transport = cast(asyncio.Transport, transport)
        _close_when_stalled(transport, self.owner.limits.stalled_ms)
        name = transport.get_extra_info("peername")
        self.owner.admit(self, name[0] if name else "")
        loop = asyncio.get_running_loop()
        self._deadline = loop.call_later(self.owner.limits.handshake_ms / 1000, self.abort)

    def abort(self) -> None:
        self._transport.abort()

    def data_received(self, data: bytes) -> None:
        try:
            if self._handshake is None:
                self._receive(data)
            else:
                self._greet(data)
        except (HandshakeFailed, BadMessage) as error:
            self.owner.report(f"stream of node {self._peer}: {error}")
            self.abort()

    def _greet(self, data: bytes) -> None:
        self._head += data
        assert self._handshake is not None
        if not self._challenged and len(self._head) >= HELLO_BYTES:
            _write(self._transport, self._handshake.challenge(bytes(self._head[:HELLO_BYTES])))
            self._challenged = True
        end = HELLO_BYTES + PROOF_BYTES
        if len(self._head) < end:
            return
        self._peer = self._handshake.accept(bytes(self._head[HELLO_BYTES:end]))
        handshake, self._handshake = self._handshake, None
        self._end_handshake()
        rest = bytes(self._head[end:])
        self._head.clear()
        if handshake.is_tunnel:
            self._become_tunnel(rest)
        else:
            self.owner.authenticated(self._peer, handshake.session_key)
            self._receive(rest)

    def _become_tunnel(self, received: bytes) -> None:
        """Pass the connection on to the application's protocol."""
        protocol = self.owner.accept_tunnel()
        if protocol is None:
            raise HandshakeFailed("this node accepts no tunnels")
        self.owner.forget(self)
        self._transport.set_protocol(protocol)
        protocol.connection_made(self._transport)
        if received:
            protocol.data_received(received)

    def _receive(self, data: bytes) -> None:
        node, received = self.owner.node, self.owner.receiver.received
        for frame in self._frames.feed(data):
            for group, message in decode(frame):
                if message.source != self._peer or message.target != node:
                    raise BadMessage(f"a message from {message.source} to {message.target}")
                received(group, message)

    def _end_handshake(self) -> None:
        if self._deadline is not None:
            self._deadline.cancel()
            self._deadline = None
            self.owner.pending_connections.discard(self)

    def connection_lost(self, exc: Exception | None) -> None:
        self._end_handshake()
        self.owner.forget(self)
