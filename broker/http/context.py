"""What the admin listener uses of the broker."""

from __future__ import annotations

import ssl
from dataclasses import dataclass

from broker.monitoring.monitor import Monitor
from broker.net.server import Server
from storage.io.histogram import Histogram


@dataclass(frozen=True, slots=True)
class HttpContext:
    """`server` is the Kafka listener: the source of request metrics, and where admin requests enter the broker."""

    monitor: Monitor
    server: Server
    flush_latency: Histogram
    tls: ssl.SSLContext | None = None
