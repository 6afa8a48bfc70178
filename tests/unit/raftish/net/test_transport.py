"""Streams and datagrams over real sockets on this machine."""

from __future__ import annotations

import asyncio
import contextlib
import itertools
import os
import socket
from functools import partial
from unittest.mock import patch

import pytest
import uvloop

from broker.security.certificates import CertificateAuthority
from broker.security.tls import TlsContext
from raftish.core.entries import Entry, Kind
from raftish.core.messages import AppendRequest, Heartbeat, PeerPayload, TimeoutNow
from raftish.net import transport
from raftish.net.codec import encode
from raftish.net.datagram import Sender
from raftish.net.handshake import CHALLENGE_BYTES, HELLO_BYTES, Acceptor, Initiator
from raftish.net.pending_connections import PendingConnections
from raftish.net.transport import PeerTls, Transport, TransportLimits
from tests.support.broker_process import free_port
from tests.support.certificates import write_certificate

SECRET = b"a secret"
FAST = TransportLimits(first_backoff_ms=5, max_backoff_ms=20, handshake_ms=2000)


class Inbox:
    def __init__(self):
        self.messages = []
        self.beats = []

    def received(self, number, message):
        self.messages.append((number, message))

    def received_beats(self, peer, incarnation, beats):
        self.beats.append((peer, beats))


class Node:
    def __init__(self, node, *, secret=SECRET, limits=FAST, tls=None):
        self.inbox = Inbox()
        self.lines = []
        self.warnings = []
        self.transport = Transport(
            node,
            secret,
            self.inbox,
            os.urandom,
            lambda: 0.0,
            limits=limits,
            tls=tls,
            report=self.lines.append,
            warn=self.warnings.append,
        )


async def until(condition, timeout_s=20):
    async with asyncio.timeout(timeout_s):
        while not condition():
            await asyncio.sleep(0.005)


@contextlib.asynccontextmanager
async def nodes(*some):
    addresses = {node.transport.node: ("127.0.0.1", free_port()) for node in some}
    try:
        for node in some:
            await node.transport.start(addresses[node.transport.node], addresses)
        yield addresses
    finally:
        for node in some:
            await node.transport.close()


def append(source, target, size=10, index=1):
    return AppendRequest(source, target, 1, index - 1, 1, 0, (Entry(1, index, Kind.NORMAL, b"x" * size),))


@pytest.fixture(params=["asyncio", "uvloop"])
def run(request):
    """Run each test on both the standard library's event loop and the broker's."""
    factory = uvloop.new_event_loop if request.param == "uvloop" else asyncio.new_event_loop
    with asyncio.Runner(loop_factory=factory) as runner:
        yield runner.run


def test_messages_and_heartbeats_arrive(run):
    async def go():
        one, two = Node(1), Node(2)
        async with nodes(one, two):
            await until(lambda: one.transport.connected(2) and two.transport.connected(1))
            sent = [(group, append(1, 2, 100_000, group + 1)) for group in range(20)]
            one.transport.send(2, sent)
            two.transport.send(1, [(5, TimeoutNow(2, 1, 3))])
            beats = [(group, Heartbeat(1, 2, 1, 1, 0)) for group in range(100)]
            one.transport.send_beats(2, 7, beats)
            await until(lambda: len(two.inbox.messages) == 20 and one.inbox.messages)
            assert two.inbox.messages == sent
            assert one.inbox.messages == [(5, TimeoutNow(2, 1, 3))]
            await until(lambda: sum(len(b) for _, b in two.inbox.beats) == 100)
            assert [beat for _, some in two.inbox.beats for beat in some] == beats

    run(go())


def test_messages_of_consecutive_iterations_share_a_write_and_keep_their_order(run, monkeypatch):
    monkeypatch.setattr(transport, "MAX_WAITING_S", 60)

    async def go():
        one, two = Node(1), Node(2)
        async with nodes(one, two):
            await until(lambda: one.transport.connected(2))
            stream = one.transport._outgoing[2]
            typed = [(1, PeerPayload(1, 2, 0, b"%d" % number)) for number in range(6)]
            sent = [*typed[:3], (5, append(1, 2)), *typed[3:]]
            with patch.object(stream, "_transport", wraps=stream._transport) as wire:
                one.transport.send(2, sent[:4])
                await asyncio.sleep(0)
                one.transport.send(2, sent[4:])
                await until(lambda: len(two.inbox.messages) == len(sent))
            assert two.inbox.messages == sent
            assert wire.write.call_count == 1

    run(go())


def test_large_messages_and_those_on_a_busy_loop_do_not_wait(run, monkeypatch):
    monkeypatch.setattr(transport, "MAX_WAITING_S", 0)

    async def go():
        one, two = Node(1), Node(2)
        async with nodes(one, two):
            await until(lambda: one.transport.connected(2))
            stream = one.transport._outgoing[2]
            with patch.object(stream, "_transport", wraps=stream._transport) as wire:
                one.transport.send(2, [(5, append(1, 2, transport.MAX_WAITING_BYTES))])
                assert wire.write.call_count == 1
                one.transport.send(2, [(5, append(1, 2))])
                await asyncio.sleep(0)
                assert wire.write.call_count == 2

    run(go())


def test_restarted_peer_is_reconnected(run):
    async def go():
        one, two = Node(1), Node(2)
        async with nodes(one, two) as addresses:
            await until(lambda: one.transport.connected(2))
            await two.transport.close()
            await until(lambda: not one.transport.connected(2))
            one.transport.send(2, [(9, append(1, 2))])
            again = Node(2)
            await again.transport.start(addresses[2], addresses)
            await until(lambda: one.transport.connected(2))
            one.transport.send(2, [(1, append(1, 2))])
            await until(lambda: again.inbox.messages)
            assert again.inbox.messages == [(1, append(1, 2))]
            await again.transport.close()

    run(go())


def test_a_peer_without_a_common_version_is_refused_with_one_warning(run, monkeypatch):
    monkeypatch.setattr("raftish.net.transport.Acceptor", partial(Acceptor, versions=(200, 201)))

    async def go():
        one, two = Node(1), Node(2)
        async with nodes(one, two):
            await until(lambda: sum("peer protocol" in line for line in one.lines) >= 3)
            assert not one.transport.connected(2)
            (warning,) = one.warnings
            assert "node 2 speaks peer protocol versions 200 to 201" in warning
            assert "upgrade this node" in warning

    run(go())


def test_node_with_a_different_secret_is_rejected(run):
    async def go():
        one, stranger = Node(1), Node(2, secret=b"another")
        async with nodes(one, stranger):
            await until(lambda: any("secret" in line for line in one.lines))
            assert "secret" in one.warnings[0]
            assert not one.transport.connected(2)
            assert not stranger.transport.connected(1)
            assert one.inbox.messages == []

    run(go())


async def shake_hands(address, node, peer):
    reader, writer = await asyncio.open_connection(*address)
    initiator = Initiator(SECRET, node, peer, b"n" * 32)
    writer.write(initiator.hello())
    writer.write(initiator.prove(await reader.readexactly(CHALLENGE_BYTES)))
    return reader, writer


@pytest.mark.parametrize(
    "data",
    [
        encode([(1, TimeoutNow(3, 1, 1))]),
        encode([(1, TimeoutNow(2, 3, 1))]),
        b"\xff\xff\xff\xff",
        b"\0\0\0\5hello",
    ],
    ids=["in another's name", "for another", "too long", "garbage"],
)
async def test_peer_that_sends_invalid_data_is_disconnected(data):
    one = Node(1)
    async with nodes(one) as addresses:
        reader, writer = await shake_hands(addresses[1], 2, 1)
        writer.write(encode([(9, TimeoutNow(2, 1, 1))]) + data)
        with contextlib.suppress(ConnectionError):
            assert await reader.read() == b""
        assert one.inbox.messages == [(9, TimeoutNow(2, 1, 1))]
        assert any("node 2" in line for line in one.lines)
        writer.close()


def test_unauthenticated_connections_are_limited_and_time_out(run):
    async def go():
        one = Node(1, limits=TransportLimits(max_pending_connections=2, handshake_ms=200))
        async with nodes(one) as addresses:
            streams = [await asyncio.open_connection(*addresses[1]) for _ in range(4)]
            await until(lambda: len(one.transport.pending_connections) == 2)
            for reader, writer in streams:
                with contextlib.suppress(ConnectionError):
                    assert await reader.read() == b""
                writer.close()
            await until(lambda: len(one.transport.pending_connections) == 0)
            _, writer = await shake_hands(addresses[1], 2, 1)
            writer.write(encode([(1, TimeoutNow(2, 1, 1))]))
            await until(lambda: one.inbox.messages)
            writer.close()

    run(go())


def test_messages_to_a_stalled_peer_are_dropped_without_blocking(run):
    """The peer completes the handshake and then stops reading, like a suspended process."""

    async def go():
        one = Node(1, limits=TransportLimits(max_queued_bytes=1 << 20, first_backoff_ms=5))

        async def accept(reader, writer):
            acceptor = Acceptor(SECRET, 2, b"n" * 32)
            writer.write(acceptor.challenge(await reader.readexactly(HELLO_BYTES)))
            acceptor.accept(await reader.readexactly(32))
            await asyncio.sleep(3600)

        address = ("127.0.0.1", free_port())
        server = await asyncio.start_server(accept, *address, limit=1024)
        mine = ("127.0.0.1", free_port())
        await one.transport.start(mine, {1: mine, 2: address})
        await until(lambda: one.transport.connected(2))
        for _ in range(400):
            one.transport.send(2, [(1, append(1, 2, 100_000))] * 2)
        await asyncio.sleep(0)
        assert 0 < one.transport._outgoing[2]._transport.get_write_buffer_size() <= 1 << 20
        await one.transport.close()
        server.close()

    run(go())


def send_datagrams(address, *datagrams):
    with socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as out:
        for datagram in datagrams:
            out.sendto(datagram, address)


def test_forged_and_replayed_datagrams_are_refused_even_after_the_receiver_restarts(run):
    async def go():
        one, two, restarted = Node(1), Node(2), Node(1)
        beats = [(1, Heartbeat(2, 1, 1, 1, 0))]

        def refused(node):
            return sum(line.startswith("datagram") for line in node.lines)

        async with nodes(one, two) as addresses:
            await until(lambda: two.transport.connected(1) and 2 in one.transport._gates)
            (recorded,) = two.transport._senders[1][0].pack(7, beats)
            (forged,) = Sender(b"another", 2, 1).pack(7, beats)
            send_datagrams(addresses[1], forged, b"", b"x" * 2000, recorded, recorded)
            await until(lambda: refused(one) == 4)
            assert one.inbox.beats == [(2, beats)]

            await one.transport.close()
            await asyncio.sleep(0)
            await restarted.transport.start(addresses[1], addresses)
            await until(lambda: 2 in restarted.transport._gates)
            send_datagrams(addresses[1], recorded)
            await until(lambda: refused(restarted) == 1)
            assert restarted.inbox.beats == []
            await restarted.transport.close()

    run(go())


class Echo(asyncio.Protocol):
    def connection_made(self, transport):
        self.transport = transport

    def data_received(self, data):
        self.transport.write(data)
        self.transport.close()


def peer_tls(directory, name, authority, trusted, host="127.0.0.1"):
    files = write_certificate(directory, name, authority, hosts=[host], trusted=trusted)
    clock = itertools.count(step=1000).__next__
    server = TlsContext(files, clock, client_auth="required")
    return PeerTls(server.current, TlsContext(files, clock, client_auth=None).current)


def test_messages_and_tunnels_work_over_mutual_tls(run, tmp_path):
    authority = CertificateAuthority.create()

    async def go():
        one, two = (Node(n, tls=peer_tls(tmp_path, f"node-{n}", authority, authority)) for n in (1, 2))
        two.transport.accept_tunnel = Echo
        async with nodes(one, two):
            await until(lambda: one.transport.connected(2))
            one.transport.send(2, [(1, append(1, 2, 100_000))])
            await until(lambda: two.inbox.messages)
            reader, writer = await one.transport.open_tunnel(2)
            writer.write(b"ping")
            assert await reader.readexactly(4) == b"ping"
            writer.close()

    run(go())


@pytest.mark.parametrize("flaw", ["untrusted", "wrong host", "no TLS"])
def test_a_peer_gets_past_mutual_tls_only_with_a_good_certificate(run, tmp_path, flaw):
    authority = CertificateAuthority.create()
    issuer = CertificateAuthority.create() if flaw == "untrusted" else authority
    flawed = peer_tls(
        tmp_path, "two", issuer, authority, "elsewhere" if flaw == "wrong host" else "127.0.0.1"
    )

    async def go():
        one = Node(1, tls=peer_tls(tmp_path, "one", authority, authority))
        two = Node(2, tls=None if flaw == "no TLS" else flawed)
        async with nodes(one, two):
            await until(lambda: len(one.lines) >= 3 and (flaw == "wrong host" or len(two.lines) >= 3))
            assert not one.transport.connected(2)
            # Only a server's name is checked. A client is identified by its issuer and the cluster secret.
            assert flaw == "wrong host" or 2 not in one.transport._gates
            if flaw != "no TLS":
                write_certificate(tmp_path, "two", authority, hosts=["127.0.0.1"])
                await until(lambda: one.transport.connected(2) and two.transport.connected(1))

    run(go())


def test_heartbeats_without_a_receiver_are_harmless(run):
    async def go():
        one, two = Node(1), Node(2)
        async with nodes(one, two):
            await until(lambda: one.transport.connected(2))
            address = one.transport._senders[2][1]
            await two.transport.close()
            for _ in range(20):
                one.transport.send_beats(2, 7, [(1, Heartbeat(1, 2, 1, 1, 0))])
                await asyncio.sleep(0.002)
            assert one.transport._senders[2][1] == address
            assert not any(task.done() for task in one.transport._tasks)

    run(go())


@pytest.mark.parametrize("with_tls", [False, True])
def test_idle_handshakes_are_bounded_and_cannot_keep_a_peer_out(run, tmp_path, with_tls):
    authority = CertificateAuthority.create()
    # No deadline ends a connection during this test, so only the limit can.
    limits = TransportLimits(max_pending_connections=3, handshake_ms=600_000)

    async def go():
        one, two = (
            Node(
                n,
                limits=limits,
                tls=peer_tls(tmp_path, f"node-{n}", authority, authority) if with_tls else None,
            )
            for n in (1, 2)
        )
        async with nodes(one) as addresses, contextlib.AsyncExitStack() as stack:
            idle = [await asyncio.open_connection(*addresses[1]) for _ in range(8)]
            for _, writer in idle:
                stack.callback(writer.close)
            await until(lambda: sum(reader.at_eof() or bool(reader.exception()) for reader, _ in idle) == 5)
            stack.push_async_callback(two.transport.close)
            await two.transport.start(("127.0.0.1", free_port()), addresses)
            await until(lambda: two.transport.connected(1))
            two.transport.send(1, [(1, TimeoutNow(2, 1, 1))])
            await until(lambda: one.inbox.messages)

    run(go())


def test_a_flood_from_one_address_displaces_only_its_own_handshakes():
    pending, closed = PendingConnections(3), []
    for name in ("peer-1", "flood-1", "flood-2", "flood-3", "flood-4"):
        pending.add(name, name.partition("-")[0], lambda name=name: closed.append(name))
    assert closed == ["flood-1", "flood-2"]


def test_an_error_in_the_receiver_is_reported_and_later_heartbeats_arrive(run):
    async def go():
        one, two = Node(1), Node(2)
        errors = []
        asyncio.get_running_loop().set_exception_handler(
            lambda _, context: errors.append(context["exception"])
        )
        async with nodes(one, two):
            await until(lambda: one.transport.connected(2) and 1 in two.transport._gates)
            with patch.object(two.inbox, "received_beats", side_effect=[AssertionError(), None]) as received:
                one.transport.send_beats(2, 7, [])
                one.transport.send_beats(2, 7, [])
                await until(lambda: received.call_count == 2, timeout_s=5)
        assert [type(error) for error in errors] == [AssertionError]

    run(go())


@pytest.mark.skipif(not hasattr(socket, "TCP_USER_TIMEOUT"), reason="only Linux has this socket option")
def test_a_stream_that_makes_no_progress_is_replaced(run):
    """Stands in for a partition or a peer that lost power, neither of which closes the stream."""

    async def go():
        one = Node(1, limits=TransportLimits(stalled_ms=300, first_backoff_ms=5))
        streams = []

        async def accept(reader, writer):
            streams.append(writer)
            writer.write(Acceptor(SECRET, 2, b"n" * 32).challenge(await reader.readexactly(HELLO_BYTES)))

        address = ("127.0.0.1", free_port())
        server = await asyncio.start_server(accept, *address, limit=1024)
        async with nodes(one):
            one.transport.set_peers({2: address})
            await until(lambda: one.transport.connected(2))
            one.transport.send(2, [(1, append(1, 2, 20 << 20))])
            await until(lambda: len(streams) == 2, timeout_s=5)
        for writer in streams:
            writer.close()
        server.close()

    run(go())
