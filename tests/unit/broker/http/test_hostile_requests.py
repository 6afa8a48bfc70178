"""What hostile HTTP clients leave in the logs, and what they can hold of the admin listener."""

import asyncio
import logging
import socket
import ssl
from contextlib import asynccontextmanager
from types import SimpleNamespace
from unittest import mock

import pytest

from broker.config.broker_config import Limits
from broker.http import api, server
from broker.security.certificates import CertificateAuthority
from tests.support.certificates import write_certificate
from tests.unit.broker.security.world import World
from txn.ledger import Resource

LARGE_BYTES = 32 << 20
"""More than the buffers of two sockets take."""


@pytest.fixture
def world():
    return World()


@asynccontextmanager
async def admin_listener(world, certificate=None):
    """Run an admin listener without logins. Yields a function that sends raw bytes on a new connection."""
    tls = client_tls = None
    if certificate is not None:
        tls = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
        tls.load_cert_chain(certificate.cert_file, certificate.key_file)
        client_tls = ssl.create_default_context(cafile=certificate.ca_file)
    security = SimpleNamespace(
        authenticator=SimpleNamespace(access=world.node.access, scheduler=world.scheduler),
        listener=SimpleNamespace(mechanisms=(), authenticates=False),
        tls=tls and SimpleNamespace(current=lambda: tls),
    )
    context = SimpleNamespace(security=security, server=SimpleNamespace(node=world.node), listeners=())
    listening, writers = socket.create_server(("127.0.0.1", 0)), []

    async def send(request):
        """Returns the status, and the stream with the rest of the response."""
        reader, writer = await asyncio.open_connection(*listening.getsockname(), ssl=client_tls)
        writers.append(writer)
        writer.write(request)
        return int((await reader.readline()).split()[1]), reader

    stop = await server.serve(listening, context)
    try:
        async with asyncio.timeout(60):
            yield send
    finally:
        for writer in writers:
            writer.transport.abort()
        await stop()


def status_of(world, request):
    async def exchange():
        async with admin_listener(world) as send:
            return (await send(request))[0]

    return asyncio.run(exchange())


def get(path):
    return f"GET {path} HTTP/1.1\r\nHost: 127.0.0.1\r\n\r\n".encode()


def post(path, body):
    headers = f"Host: 127.0.0.1\r\nContent-Type: application/json\r\nContent-Length: {len(body)}"
    return f"POST /api/v1/{path} HTTP/1.1\r\n{headers}\r\n\r\n{body}".encode()


@pytest.mark.parametrize(
    "header",
    [
        pytest.param(b"Authorization: Bearer hunter2\x01", id="control character"),
        pytest.param(b"Authorization: Bearer hunter2" + b"x" * 9_000, id="long token"),
        pytest.param(b"Expect: hunter2\xff", id="not UTF-8"),
    ],
)
def test_a_malformed_request_is_not_quoted_in_the_log(world, header, caplog):
    caplog.set_level(logging.DEBUG)
    assert status_of(world, b"GET / HTTP/1.1\r\nHost: 127.0.0.1\r\n" + header + b"\r\n\r\n") >= 400
    assert "hunter2" not in caplog.text
    assert "Traceback" not in caplog.text


def test_a_fault_of_the_server_is_logged_with_its_traceback(world, monkeypatch, caplog):
    async def fail(*_):
        raise ZeroDivisionError

    monkeypatch.setitem(api.ROUTES, ("POST", "transactions/abort"), fail)
    assert status_of(world, post("transactions/abort", "{}")) == 500
    assert "ZeroDivisionError" in caplog.text


def test_padding_does_not_hide_a_change_from_the_audit_log(world, monkeypatch):
    async def abort(_, transactional_id, sequence):
        return transactional_id, sequence

    monkeypatch.setattr(api.transactions, "abort_transaction", abort)
    assert (
        status_of(world, post("transactions/abort", " " * 60_000 + '{"transactional_id": "victim"}')) == 200
    )
    (change,) = world.events("change")
    assert "victim" in change["request"]


def test_deeply_nested_json_is_a_bad_request(world):
    assert status_of(world, post("topics/t/split", '{"at": ' + "[" * 30_000 + "]" * 30_000 + "}")) == 400


@pytest.fixture(params=["http", "https"])
def certificate(request, tmp_path):
    if request.param == "http":
        return None
    return write_certificate(tmp_path, "node", CertificateAuthority.create(), hosts=["127.0.0.1"])


@pytest.fixture
def large_request(monkeypatch):
    monkeypatch.setitem(api.ROUTES, ("GET", "topics"), mock.AsyncMock(return_value="x" * LARGE_BYTES))
    return get("/api/v1/topics")


async def test_an_unread_response_counts_against_the_share(certificate, large_request):
    async with admin_listener(World(limits=Limits(admin_requests=4)), certificate) as send:
        status, response = await send(large_request)
        assert (status, (await send(large_request))[0]) == (200, 429)
        assert b"Content-Security-Policy" in await response.readuntil(b"\r\n\r\n")
        assert (await response.readexactly(LARGE_BYTES + 2)).endswith(b'x"')
        assert (await send(large_request))[0] == 200


async def test_an_unread_response_is_dropped_in_the_end(
    world, certificate, large_request, monkeypatch, caplog
):
    monkeypatch.setattr(server, "SEND_TIMEOUT_S", 0.05)
    async with admin_listener(world, certificate) as send:
        _, response = await send(large_request)
        while world.node.access.ledger.held(Resource.ADMIN_REQUESTS, ""):
            await send(get("/health/live"))
        assert len(await response.read()) < LARGE_BYTES
    assert "Traceback" not in caplog.text


async def test_a_flood_of_connections_spares_a_request_in_progress(world, monkeypatch):
    async def flooded_meanwhile(*_):
        return [(await send(get("/health/live")))[0] for _ in range(8)]

    monkeypatch.setattr(server, "MAX_CONNECTIONS", 4)
    monkeypatch.setitem(api.ROUTES, ("GET", "topics"), flooded_meanwhile)
    async with admin_listener(world) as send:
        assert (await send(get("/api/v1/topics")))[0] == 200
