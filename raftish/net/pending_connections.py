"""Bounds the connections that have not authenticated yet, in a way that idle ones cannot block new ones."""

from __future__ import annotations

import asyncio
import contextlib
import logging
import socket
import ssl
from collections import Counter
from collections.abc import Callable
from functools import partial
from typing import Final

log = logging.getLogger("sealog")

ACCEPT_RETRY_S: Final = 0.1


class PendingConnections:
    """The connections that are still in a handshake.

    At the limit, the oldest connection of the address that has the most is closed. Refusing the newest instead would
    let any client block the port by holding idle connections.
    """

    def __init__(self, limit: int) -> None:
        self._limit = limit
        self._pending: dict[object, tuple[str, Callable[[], None]]] = {}

    def __len__(self) -> int:
        return len(self._pending)

    def add(self, connection: object, host: str, close: Callable[[], None]) -> None:
        """Count a connection from `host`. `close` is called if it has to make room for another."""
        self._pending[connection] = host, close
        if len(self._pending) > self._limit:
            ((busiest, _),) = Counter(host for host, _ in self._pending.values()).most_common(1)
            oldest = next(one for one, (host, _) in self._pending.items() if host == busiest)
            self._pending.pop(oldest)[1]()

    def discard(self, connection: object) -> None:
        """Stop counting a connection that has authenticated or closed."""
        self._pending.pop(connection, None)

    def close(self) -> None:
        """Close all of the connections."""
        while self._pending:
            self._pending.popitem()[1][1]()


class TlsServer:
    """Accepts TLS connections on a listening socket, which it then owns.

    `loop.create_server` reports a TLS connection only after its handshake, so idle sockets could use up the process's
    file descriptors without meeting any limit.

    Args:
        new_protocol: Called for each accepted socket. The protocol is connected once the handshake has succeeded.
        context: Called for each connection, so that it can return a renewed certificate.
    """

    def __init__(
        self,
        listening: socket.socket,
        new_protocol: Callable[[], asyncio.Protocol],
        context: Callable[[], ssl.SSLContext],
        *,
        max_handshakes: int,
        handshake_s: float,
    ) -> None:
        self._loop = asyncio.get_running_loop()
        self._listening = listening
        self._new_protocol = new_protocol
        self._context = context
        self._handshake_s = handshake_s
        self._handshakes = PendingConnections(max_handshakes)
        self._tasks: set[asyncio.Task[None]] = set()
        listening.setblocking(False)
        self._watch()

    async def close(self) -> None:
        """Stop listening and end the handshakes in progress. Established connections stay open."""
        self._loop.remove_reader(self._listening.fileno())
        self._listening.close()
        self._handshakes.close()
        await asyncio.gather(*self._tasks)

    def _watch(self) -> None:
        if self._listening.fileno() >= 0:
            self._loop.add_reader(self._listening.fileno(), self._accept)

    def _accept(self) -> None:
        try:
            connection, address = self._listening.accept()
        except (BlockingIOError, ConnectionAbortedError):
            return  # The client has given up already.
        except OSError as error:
            # Out of descriptors or memory. The socket stays readable, so trying again at once would spin.
            log.debug("cannot accept a connection: %s", error)
            self._loop.remove_reader(self._listening.fileno())
            self._loop.call_later(ACCEPT_RETRY_S, self._watch)
            return
        self._handshakes.add(connection, address[0], partial(_interrupt, connection))
        task = self._loop.create_task(self._shake_hands(connection, address[0]))
        self._tasks.add(task)
        task.add_done_callback(self._tasks.discard)

    async def _shake_hands(self, connection: socket.socket, host: str) -> None:
        try:
            connection.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
            await self._loop.connect_accepted_socket(
                self._new_protocol, connection, ssl=self._context(), ssl_handshake_timeout=self._handshake_s
            )
        except OSError as error:
            log.debug("TLS handshake with %s: %s", host, error)
        finally:
            self._handshakes.discard(connection)


def _interrupt(connection: socket.socket) -> None:
    """Make the handshake fail. The event loop owns the descriptor, and may have closed it already."""
    with contextlib.suppress(OSError):
        connection.shutdown(socket.SHUT_RDWR)
