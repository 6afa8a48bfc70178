"""Carries the admin API's Kafka requests into this node without a socket, and to the other nodes."""

from __future__ import annotations

import asyncio
from collections.abc import Sequence
from typing import Final

from typing_extensions import Buffer

from broker.admin.tcp import TcpTransport
from broker.http.context import HttpContext

THIS_NODE: Final = "this node"
"""The bootstrap address. The node's advertised address may not be reachable from the node itself."""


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
                ConnectionError("the node cannot answer, probably for lack of a controller")
            )

    def set_reading(self, reading: bool) -> None:
        """The request has arrived in full, so there is nothing to pause."""


class BrokerTransport:
    """A `broker.admin.client.Transport` for one HTTP client."""

    def __init__(self, context: HttpContext, host: str) -> None:
        self._context = context
        self._host = host

    async def exchange(self, address: str, frame: bytes) -> bytes:
        monitor = self._context.monitor
        if address == THIS_NODE or monitor.probe.node_at(address) == monitor.node_id:
            return await self._exchange_here(frame)
        return await TcpTransport().exchange(address, frame)

    async def _exchange_here(self, frame: bytes) -> bytes:
        response = _Response()
        session = self._context.server.open_session(response, self._host)
        try:
            session.received(frame)
            return await response.frame
        finally:
            session.lost()
