"""Limits on the number of connections: in total, per address, and per address before authentication."""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterator
from typing import Generic, Protocol, TypeVar

from broker.config.broker_config import Limits


class Limited(Protocol):
    @property
    def host(self) -> str | None:
        """The client's address. None for a tunnel from another node, which carries many clients' requests."""
        ...

    def disconnect(self, reason: str) -> None: ...


Client = TypeVar("Client", bound=Limited)


class ConnectionLimits(Generic[Client]):
    """The open connections. `max_total` is what the process's file descriptors allow."""

    def __init__(self, limits: Limits, max_total: int) -> None:
        self._limits = limits
        self._max_total = min(limits.connections, max_total)
        self._open: set[Client] = set()
        self._unauthenticated: dict[Client, None] = {}
        """Oldest first."""
        self._by_host: Counter[str | None] = Counter()
        self._unauthenticated_by_host: Counter[str | None] = Counter()

    def __iter__(self) -> Iterator[Client]:
        return iter(list(self._open))

    def __len__(self) -> int:
        return len(self._open)

    def add(self, client: Client, *, is_authenticated: bool) -> None:
        """Count a new connection, or disconnect it at a limit."""
        refusal = self._refusal(client.host, is_authenticated)
        if refusal is not None:
            client.disconnect(refusal)
            return
        self._open.add(client)
        self._by_host[client.host] += 1
        if not is_authenticated:
            self._unauthenticated[client] = None
            self._unauthenticated_by_host[client.host] += 1

    def authenticated(self, client: Client) -> None:
        if client in self._unauthenticated:
            del self._unauthenticated[client]
            _decrement(self._unauthenticated_by_host, client.host)

    def remove(self, client: Client) -> None:
        if client in self._open:
            self.authenticated(client)
            self._open.remove(client)
            _decrement(self._by_host, client.host)

    def _refusal(self, host: str | None, is_authenticated: bool) -> str | None:
        limits = self._limits
        if host is not None and self._by_host[host] >= limits.connections_per_address:
            return f"the limit of {limits.connections_per_address} connections per address is reached"
        waiting = self._unauthenticated_by_host[host]
        if not is_authenticated and waiting >= limits.unauthenticated_connections_per_address:
            return f"{waiting} connections from this address have not authenticated yet"
        if len(self._open) >= self._max_total:
            if not self._unauthenticated:
                return f"the limit of {self._max_total} connections is reached"
            # Otherwise strangers could keep every client out by holding connections open.
            oldest = next(iter(self._unauthenticated))
            self.remove(oldest)
            oldest.disconnect("not authenticated, and the limit of connections is reached")
        return None


def _decrement(counts: Counter[str | None], host: str | None) -> None:
    counts[host] -= 1
    if not counts[host]:
        del counts[host]
