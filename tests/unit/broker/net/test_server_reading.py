"""Fair reading from client sockets.

A burst from one client is read one piece per event-loop iteration, so it does not delay other clients. Connections
with large requests are read round-robin, and bytes that will be refused are discarded in the kernel.
"""

from __future__ import annotations

import socket
import struct
import time
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any

import pytest

from broker.config.broker_config import Limits
from broker.net.large_reading import REST_MS, LargeReading
from broker.net.server import (
    CAN_DISCARD,
    LARGE_REQUEST_BYTES,
    READ_AT_ONCE_BYTES,
    TIMEOUT_CHECK_MS,
    ClientProtocol,
    Server,
    discard,
)
from tests.support.sim.node import SimNode
from wire import codec
from wire.apis import ApiKey

PIECE = bytes(READ_AT_ONCE_BYTES // 2)


class Transport:
    """A minimal fake asyncio transport. It asserts that pausing and resuming alternate."""

    def __init__(self) -> None:
        self.reading = True
        self.aborted = False
        self.socket: socket.socket | None = None
        self.written = b""

    def pause_reading(self) -> None:
        assert self.reading
        self.reading = False

    def resume_reading(self) -> None:
        assert not self.reading
        self.reading = True

    def abort(self) -> None:
        self.aborted = True

    close = abort

    def set_write_buffer_limits(self, **_: Any) -> None:
        return

    def get_extra_info(self, name: str) -> Any:
        return self.socket if name == "socket" else None

    def writelines(self, buffers: list[bytes]) -> None:
        self.written += b"".join(buffers)

    def get_write_buffer_size(self) -> int:
        return 0


def joined(to: Server) -> tuple[ClientProtocol, Transport]:
    client, transport = ClientProtocol(to), Transport()
    client.connection_made(transport)  # type: ignore[arg-type]
    return client, transport


def connected() -> tuple[SimNode, ClientProtocol, Transport]:
    world = SimNode()
    return world, *joined(Server(world.node))


def test_reading_pauses_for_one_iteration_after_byte_limit() -> None:
    world, client, transport = connected()
    client.data_received(struct.pack(">i", 10 * len(PIECE)))
    for _ in range(4):
        client.data_received(PIECE)
        assert transport.reading
        client.data_received(PIECE)
        assert not transport.reading
        world.scheduler.run_ready()
        assert transport.reading


def test_reading_pauses_longer_within_a_large_request() -> None:
    world, client, transport = connected()
    begin = struct.pack(">ihh", 2 * LARGE_REQUEST_BYTES, ApiKey.PRODUCE, 9)
    client.data_received(begin + bytes(LARGE_REQUEST_BYTES - 4))
    world.scheduler.run_ready()
    assert transport.reading
    client.data_received(PIECE + PIECE)
    world.scheduler.run_ready()
    assert not transport.reading
    world.scheduler.advance(REST_MS)
    assert transport.reading


def test_reading_stays_paused_while_session_has_disabled_it() -> None:
    world, client, transport = connected()
    client.data_received(struct.pack(">i", 10 * len(PIECE)) + PIECE + PIECE)
    client.set_reading(False)
    world.scheduler.run_ready()
    assert not transport.reading
    client.set_reading(True)
    assert transport.reading


def test_session_cannot_resume_reading_before_the_pause_ends() -> None:
    world, client, transport = connected()
    client.data_received(struct.pack(">i", 10 * len(PIECE)) + PIECE + PIECE)
    client.set_reading(False)
    client.set_reading(True)
    assert not transport.reading
    world.scheduler.run_ready()
    assert transport.reading


def test_closed_connection_is_neither_resumed_nor_paused() -> None:
    world, client, transport = connected()
    client.data_received(struct.pack(">i", 10 * len(PIECE)) + PIECE + PIECE)
    client.session.close("closed by the test")
    world.scheduler.run_ready()
    assert transport.aborted
    assert not transport.reading
    _, client, transport = connected()
    client.data_received(struct.pack(">i", -1) + PIECE + PIECE)
    assert transport.aborted
    assert transport.reading


def test_large_requests_are_read_round_robin() -> None:
    """One waiter runs per pause, in FIFO order. A waiter that queues again goes to the back."""
    world = SimNode()
    reading = LargeReading(world.scheduler.call_later)
    turns: list[str] = []

    def turn(name: str) -> None:
        turns.append(name)
        if len(turns) < 7:
            reading.wait(lambda: turn(name))

    for name in "abc":
        reading.wait(lambda name=name: turn(name))  # type: ignore[misc]
    for count in range(1, 10):
        world.scheduler.advance(REST_MS)
        assert len(turns) == count
    assert "".join(turns) == "abcabcabc"
    reading.wait(lambda: turns.append("d"))
    assert turns[-1] == "c"
    world.scheduler.advance(REST_MS)
    assert turns[-1] == "d"


@contextmanager
def tcp() -> Iterator[tuple[socket.socket, socket.socket]]:
    with socket.create_server(("127.0.0.1", 0)) as listening:
        sender = socket.create_connection(listening.getsockname())
        receiver, _ = listening.accept()
        receiver.setblocking(False)
        with sender, receiver:
            yield sender, receiver


def discarded(receiver: socket.socket, size: int) -> int:
    """Wait for data, discard up to `size` bytes of it, and return the number discarded."""
    end = time.monotonic() + 20
    while time.monotonic() < end:
        if gone := discard(receiver.fileno(), size):
            return gone
        time.sleep(0.001)
    raise AssertionError("nothing came")


needs_linux = pytest.mark.skipif(not CAN_DISCARD, reason="TCP discards by MSG_TRUNC on Linux alone")


@needs_linux
def test_discard_drops_only_the_requested_bytes() -> None:
    with tcp() as (sender, receiver):
        assert discard(receiver.fileno(), 10) == 0, "nothing is there"
        sender.sendall(b"0123456789abc")
        left = 10
        while left:
            left -= discarded(receiver, left)
        receiver.settimeout(20)
        assert receiver.recv(10) == b"abc"
        sender.close()
        assert receiver.recv(10) == b""
        assert discard(receiver.fileno(), 10) == 0, "no more will come"
        assert receiver.fileno() >= 0


@needs_linux
def test_refused_records_are_discarded_without_passing_through_transport() -> None:
    """The bytes are discarded between pauses. The transport reads whatever follows them."""
    world = SimNode()
    to = Server(world.node)
    client, transport = joined(to)
    frame = codec.encode_request(
        ApiKey.PRODUCE,
        9,
        7,
        "c",
        codec.build_request(
            ApiKey.PRODUCE,
            9,
            None,
            transactional_id=None,
            acks=-1,
            timeout=1000,
            topic_data=[{"name": "t", "partition_data": [{"index": 0, "records": bytes(6 << 20)}]}],
        ),
    )
    with tcp() as (sender, receiver):
        transport.socket = receiver
        client.data_received(frame[:1000])
        unwanted = client.session.unwanted_bytes
        assert unwanted > (6 << 20) - 1000
        assert not transport.reading
        sender.sendall(frame[1000 : 1000 + 50_000])
        end = time.monotonic() + 20
        while client.session.unwanted_bytes > unwanted - 50_000 and time.monotonic() < end:
            if transport.reading:  # the socket ran empty, so the server resumed normal reading
                transport.pause_reading()
                client._rests = True
                to.large_reading.wait(client._discard)
            world.scheduler.advance(REST_MS)
        assert client.session.unwanted_bytes == unwanted - 50_000
        world.scheduler.advance(REST_MS)
        assert transport.reading
    # Deliver the remainder through the transport, followed by the start of the next request.
    client.data_received(bytes(unwanted - 50_000))
    client.data_received(frame[1000 + unwanted :] + frame[:4])
    world.scheduler.run_ready()
    (length,) = struct.unpack_from(">i", transport.written)
    assert len(transport.written) == 4 + length
    assert not transport.aborted


@pytest.mark.parametrize("size_bytes", [1_000, LARGE_REQUEST_BYTES])
def test_a_trickle_does_not_extend_the_time_that_a_request_may_arrive(size_bytes: int) -> None:
    world, client, transport = connected()
    client.data_received(struct.pack(">ihh", size_bytes, ApiKey.PRODUCE, 9))
    for _ in range(Limits().request_arrival_ms // TIMEOUT_CHECK_MS + 1):
        assert not transport.aborted
        client.data_received(b"\0")
        world.scheduler.advance(TIMEOUT_CHECK_MS)
    assert transport.aborted


def test_only_a_connection_without_requests_is_idle() -> None:
    def frame(key: int, version: int, **fields: Any) -> bytes:
        return codec.encode_request(key, version, 1, "c", codec.build_request(key, version, None, **fields))

    world = SimNode(limits=Limits(connection_idle_ms=1_000))
    world.client().ask(ApiKey.METADATA, 1, topics=[{"name": "t"}])
    server = Server(world.node)
    idle, active, waiting = (joined(server)[0] for _ in range(3))
    topics = [{"topic": "t", "partitions": [{"partition": 0}]}]
    waiting.data_received(frame(ApiKey.FETCH, 4, max_wait=60_000, min_bytes=1, topics=topics))
    for _ in range(5):
        active.data_received(frame(ApiKey.API_VERSIONS, 0))
        world.scheduler.advance(900)
    assert [one.session.closed for one in (idle, active, waiting)] == [True, False, False]


def test_a_paused_request_keeps_the_socket_reading_and_outlives_the_end_of_the_stream() -> None:
    world, client, transport = connected()
    resumes, finished = [], []

    def steps() -> Iterator[Any]:
        yield resumes.append
        finished.append(transport.aborted)

    world.node.handlers[ApiKey.API_VERSIONS] = lambda node, call, request: call.run(steps())
    client.data_received(struct.pack(">ihhih", 10, ApiKey.API_VERSIONS, 0, 1, -1))
    assert transport.reading, "pausing and resuming would cost two system calls for every Join"
    assert client.eof_received()
    world.scheduler.run_ready()
    resumes.pop()()
    world.scheduler.run_ready()
    assert finished == [False]
    assert transport.aborted
