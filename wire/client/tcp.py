"""The `Transport` of the `sealog` command: one authenticated connection per node."""

from __future__ import annotations

import asyncio
import threading
from collections import defaultdict
from concurrent.futures import Future

from wire.addresses import split_address
from wire.client.connection import Connection
from wire.client.routing import CHANGE_TIMEOUT_S
from wire.client.settings import PLAINTEXT, AuthenticationError, ClientSecurity


class TcpTransport:
    """A `Transport`. Requests to one node take turns. `exchange` may raise AuthenticationError."""

    def __init__(self, security: ClientSecurity = PLAINTEXT) -> None:
        self._security = security
        self._idle: dict[str, Connection] = {}
        self._locks: defaultdict[str, asyncio.Lock] = defaultdict(asyncio.Lock)

    async def exchange(self, address: str, frame: bytes) -> bytes:
        async with self._locks[address]:
            result: Future[tuple[Connection, bytes]] = Future()
            result.set_running_or_notify_cancel()
            # `Connection` blocks. An executor's thread would keep the command from exiting while a node is frozen.
            arguments = self._idle.pop(address, None), address, frame, result
            threading.Thread(target=self._exchange, args=arguments, daemon=True).start()
            self._idle[address], response = await asyncio.wrap_future(result)
            return response

    def _exchange(
        self,
        connection: Connection | None,
        address: str,
        frame: bytes,
        result: Future[tuple[Connection, bytes]],
    ) -> None:
        try:
            if connection is None:
                connection = Connection(
                    *split_address(address), security=self._security, timeout_s=CHANGE_TIMEOUT_S
                )
            result.set_result((connection, connection.exchange(frame)))
        except (OSError, ValueError, AuthenticationError) as error:
            if connection is not None:
                connection.close()
            result.set_exception(OSError(error) if isinstance(error, ValueError) else error)

    def close(self) -> None:
        """Close the connections."""
        while self._idle:
            self._idle.popitem()[1].close()
