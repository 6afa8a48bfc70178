"""The routing client for programs without an event loop."""

from __future__ import annotations

import time
from collections.abc import Callable, Coroutine, Sequence
from typing import Any, TypeVar, cast

from wire.client.connection import Connection
from wire.client.routing import Client

T = TypeVar("T")


class BlockingTransport:
    """A `Transport` that blocks its thread. `connect` opens a connection to HOST:PORT."""

    def __init__(self, connect: Callable[[str], Connection]) -> None:
        self._connect = connect
        self._connections: dict[str, Connection] = {}

    def connection(self, address: str) -> Connection:
        """Return the connection to a node, on which the caller may pipeline requests. Raises OSError."""
        if address not in self._connections:
            self._connections[address] = self._connect(address)
        return self._connections[address]

    async def exchange(self, address: str, frame: bytes) -> bytes:
        connection = self.connection(address)
        try:
            return connection.exchange(frame)
        except OSError:
            self._connections.pop(address).close()
            raise

    def close(self) -> None:
        """Close all connections. The next request opens a new one."""
        while self._connections:
            self._connections.popitem()[1].close()


class BlockingClient(Client):
    """An unattended `Client` whose coroutines block instead of suspending, so `run` can run them. Not thread-safe.

    The timeout of its connections applies to every request.
    """

    def __init__(
        self, transport: BlockingTransport, bootstrap: Sequence[str], *, client_id: str, retry_s: float
    ) -> None:
        super().__init__(transport, bootstrap, client_id=client_id, retry_s=retry_s, unattended=True)
        self._connections = transport

    def reset(self) -> None:
        super().reset()
        self._connections.close()  # The failure may have been on a connection that the caller used directly.

    async def _send(self, address: str, frame: bytes, timeout_s: float) -> bytes:
        return await self._connections.exchange(address, frame)

    async def _pause(self, seconds: float) -> None:
        time.sleep(seconds)


def run(operation: Coroutine[Any, Any, T]) -> T:
    """Run a coroutine that awaits only a `BlockingClient`. Unlike `asyncio.run`, this also works in a notebook."""
    try:
        operation.send(None)
    except StopIteration as finished:
        return cast(T, finished.value)
    operation.close()
    raise RuntimeError("the operation awaited something that needs an event loop")
