"""What the admin listener uses of the broker."""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Sequence
from dataclasses import dataclass

from broker.health.monitor import Monitor
from broker.net.forwarding_client import Tunnel
from broker.net.listener import ListenerSecurity
from broker.net.server import Server
from storage.io.histogram import Histogram

OpenTunnel = Callable[[int], Awaitable[Tunnel]]


@dataclass(frozen=True, slots=True)
class HttpContext:
    """The broker's parts, as the HTTP handlers need them."""

    monitor: Monitor
    server: Server
    """The source of request metrics, and where admin requests enter the broker."""
    flush_latency: Histogram
    listeners: Sequence[ListenerSecurity]
    open_tunnel: OpenTunnel | None
    """Connects to another node by its id. None on a single broker."""

    @property
    def security(self) -> ListenerSecurity:
        """The Kafka listener whose TLS and authentication apply to HTTP.

        It is the most protected one. Otherwise a plaintext listener on the loopback address, beside a secured public
        one, would leave a public admin listener open.
        """
        return max(self.listeners, key=lambda one: (one.listener.authenticates, one.tls is not None))
