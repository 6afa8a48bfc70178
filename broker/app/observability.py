"""Connects a running node to its operator: periodic health checks and the admin listener."""

from __future__ import annotations

import logging
import socket
from functools import partial

from broker.app.security import NodeSecurity
from broker.health.monitor import DiskSpace, Monitor
from broker.http.context import HttpContext, OpenTunnel
from broker.http.listener import AdminListener
from broker.net.server import Server
from storage.io.real_disk import RealDisk

log = logging.getLogger("sealog")


def _disk_space(disk: RealDisk) -> DiskSpace:
    try:
        return DiskSpace(*disk.space())
    except OSError as error:
        log.debug("cannot read the free space of the data directory: %s", error)
        return DiskSpace()


class Observability:
    """Starts on construction. Call `stopping` when shutdown begins, and `close` before the Kafka listener closes.

    Args:
        admin_socket: From `broker.http.listener.bind`; None if the admin listener is off.
        open_tunnel: Connects to another node. None on a single broker.
    """

    def __init__(
        self,
        monitor: Monitor,
        server: Server,
        disk: RealDisk,
        admin_socket: socket.socket | None,
        security: NodeSecurity,
        open_tunnel: OpenTunnel | None = None,
    ) -> None:
        self._monitor = monitor
        monitor.disk_space = partial(_disk_space, disk)
        monitor.connections = lambda: server.connection_count
        monitor.start()
        self._listener: AdminListener | None = None
        if admin_socket is not None:
            context = HttpContext(monitor, server, disk.flush_latency, security.listeners, open_tunnel)
            self._listener = AdminListener(admin_socket, context)
            log.info("console, metrics and health checks at %s", self._listener.url)

    def stopping(self) -> None:
        """Make `/health/ready` fail, so that load balancers stop sending clients."""
        self._monitor.stop()

    async def close(self) -> None:
        """Close the admin listener."""
        if self._listener is not None:
            await self._listener.close()
