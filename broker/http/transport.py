"""Carries the admin API's Kafka requests into this node, and through the peer port to the other nodes."""

from __future__ import annotations

import asyncio
import struct
from collections.abc import Sequence
from typing import Final

from typing_extensions import Buffer

from broker.http.context import HttpContext
from broker.net import forwarded
from broker.net.forwarding_client import ask_node
from broker.security.caller import Caller

THIS_NODE: Final = "this node"
"""The bootstrap address. The node's advertised address may not be reachable from the node itself."""
_HEADER: Final = struct.Struct(">ihhih")
"""Frame size, API key, version, correlation id, and the length of the client id that follows."""


class _Response:
    """A `broker.net.session.Transport` for a session that serves one request."""

    def __init__(self) -> None:
        self.frame: asyncio.Future[bytes] = asyncio.get_running_loop().create_future()

    def write(self, buffers: Sequence[Buffer]) -> None:
        if not self.frame.done():
            self.frame.set_result(b"".join(buffers)[4:])

    def close(self) -> None:
        if not self.frame.done():
            self.frame.set_exception(
                ConnectionError("the node cannot answer: it is starting, or it knows no controller")
            )

    def set_reading(self, reading: bool) -> None:
        """The request has arrived in full, so there is nothing to pause."""


class BrokerTransport:
    """A `wire.client.routing.Transport` whose requests are authorized as `caller`'s, on whichever node they run."""

    def __init__(self, context: HttpContext, caller: Caller) -> None:
        self._context = context
        self._caller = caller

    async def exchange(self, address: str, frame: bytes) -> bytes:
        monitor, open_tunnel = self._context.monitor, self._context.open_tunnel
        node = monitor.node_id if address == THIS_NODE else monitor.probe.node_at(address)
        if node == monitor.node_id:
            return await self._exchange_here(frame)
        if node is None or open_tunnel is None:
            raise ConnectionError("no node is known at this address")
        return (await ask_node(open_tunnel, node, self._with_caller(frame)))[4:]

    async def _exchange_here(self, frame: bytes) -> bytes:
        response = _Response()
        session = self._context.server.open_session(response, self._caller.host, caller=self._caller)
        try:
            session.received(frame)
            return await response.frame
        finally:
            session.lost()

    def _with_caller(self, frame: bytes) -> bytes:
        """Turn a request into a forwarded one, which names its caller in the client id."""
        _, key, version, correlation_id, length = _HEADER.unpack_from(frame)
        body = _HEADER.size + length
        client_id = forwarded.pack(self._caller, frame[_HEADER.size : body].decode()).encode()
        size = len(frame) - 4 - length + len(client_id)
        return _HEADER.pack(size, key, version, correlation_id, len(client_id)) + client_id + frame[body:]
