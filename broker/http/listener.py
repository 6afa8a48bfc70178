"""Binds the admin port at start, and loads the HTTP server only when the first client connects.

Importing aiohttp and prometheus-client would delay the first Kafka request and take memory, even on a broker that is
never scraped.
"""

from __future__ import annotations

import asyncio
import errno
import importlib
import logging
import socket
from collections.abc import Awaitable, Callable

from broker.config.broker_config import DEFAULT_ADMIN_LISTEN
from broker.config.listeners import is_loopback
from broker.config.sources import ConfigError
from broker.http.context import HttpContext
from wire.addresses import join_address, split_address

log = logging.getLogger("sealog")


def bind(admin_listen: str | None) -> socket.socket | None:
    """Open the listening socket for the `admin_listen` setting. Returns None for "off".

    If the setting is not given and the default port is taken, a free port is used, so that several brokers can run on
    one machine without configuration.

    Raises:
        ConfigError: The address cannot be bound.
    """
    if admin_listen == "off":
        return None
    host, port = split_address(admin_listen or DEFAULT_ADMIN_LISTEN)
    family = socket.AF_INET6 if ":" in host else socket.AF_INET
    try:
        return socket.create_server((host, port), family=family)
    except OSError as error:
        if admin_listen is None and error.errno == errno.EADDRINUSE:
            return socket.create_server((host, 0), family=family)
        raise ConfigError(f"admin_listen: cannot listen on {host}:{port}: {error.strerror}") from error


class AdminListener:
    """Serves HTTP on a socket from `bind`, until `close`."""

    def __init__(self, listening: socket.socket, context: HttpContext) -> None:
        self._socket = listening
        self._context = context
        self._loop = asyncio.get_running_loop()
        self._starting: asyncio.Task[None] | None = None
        self._stop_server: Callable[[], Awaitable[None]] | None = None
        host, port = listening.getsockname()[:2]
        scheme = "https" if context.security.tls is not None else "http"
        self.url = f"{scheme}://{join_address(host, port)}"
        if not is_loopback(host) and not context.security.listener.authenticates:
            log.warning(
                "%s serves the console and the admin API to the network without authentication", self.url
            )
        listening.setblocking(False)
        self._loop.add_reader(listening.fileno(), self._first_connection)

    def _first_connection(self) -> None:
        self._loop.remove_reader(self._socket.fileno())
        self._starting = self._loop.create_task(self._start_server())

    async def _start_server(self) -> None:
        try:
            # In a thread, so that Kafka clients are served during the import.
            server = await asyncio.to_thread(importlib.import_module, "broker.http.server")
            self._stop_server = await server.serve(self._socket, self._context)
        except Exception:
            log.exception("the admin listener failed to start; Kafka clients are still served")
            self._socket.close()

    async def close(self) -> None:
        """Stop listening and cancel the requests in progress."""
        if self._starting is None:
            self._loop.remove_reader(self._socket.fileno())
        else:
            await self._starting
        if self._stop_server is not None:
            await self._stop_server()
        self._socket.close()
