"""What malformed and padded HTTP requests leave in the broker's log and in the audit log."""

import asyncio
import logging
import socket
from types import SimpleNamespace

import pytest

from broker.http import api, server
from tests.unit.broker.security.world import World


@pytest.fixture
def world():
    return World()


def status_of(world, request):
    """Send raw bytes to an admin listener without TLS or logins, and return the status of its response."""
    security = SimpleNamespace(
        authenticator=SimpleNamespace(access=world.node.access, scheduler=world.scheduler),
        listener=SimpleNamespace(mechanisms=(), authenticates=False),
        tls=None,
    )
    context = SimpleNamespace(security=security, server=SimpleNamespace(node=world.node), listeners=())

    async def exchange():
        listening = socket.create_server(("127.0.0.1", 0))
        stop = await server.serve(listening, context)
        try:
            reader, writer = await asyncio.open_connection(*listening.getsockname())
            writer.write(request)
            line = await asyncio.wait_for(reader.readline(), 60)
            writer.close()
            await writer.wait_closed()
            return int(line.split()[1])
        finally:
            await stop()

    return asyncio.run(exchange())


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
