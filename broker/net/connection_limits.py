"""Limits on the number of connections: in total, per owner, per address, and per address before authentication.

The owner of a secured connection is unknown until it has logged in, and may be a super user. Such a connection is
therefore not refused while another one that has not logged in can be closed instead.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterator
from typing import Generic, Protocol, TypeVar

from broker.config.broker_config import Limits
from txn.ledger import Ledger, Resource


class Limited(Protocol):
    @property
    def host(self) -> str | None:
        """The client's address. None for a tunnel from another node, which carries many clients' requests."""
        ...

    def disconnect(self, reason: str) -> None: ...


Client = TypeVar("Client", bound=Limited)


class ConnectionLimits(Generic[Client]):
    """The open connections. Tunnels count towards no limit here, because the nodes that open them bound them."""

    def __init__(self, limits: Limits, ledger: Ledger) -> None:
        self._limits = limits
        self._ledger = ledger
        self._open: dict[Client, None] = {}
        self._owners: dict[Client, str] = {}
        self._by_host: Counter[str | None] = Counter()
        """Counts the clients in `_owners`."""
        self._strangers: dict[str | None, dict[Client, None]] = {}
        """By address, oldest first: the clients that have not logged in."""
        self._stranger_count = 0

    def __iter__(self) -> Iterator[Client]:
        return iter(list(self._open))

    def __len__(self) -> int:
        return len(self._open)

    def add(self, client: Client) -> None:
        """Count a new connection, and close it or another one at a limit. Call `authenticated` next."""
        self._open[client] = None
        if client.host is None:
            return
        of_host = self._strangers.setdefault(client.host, {})
        of_host[client] = None
        self._stranger_count += 1
        limit = self._ledger.limit(Resource.CONNECTIONS)
        if len(of_host) > self._limits.unauthenticated_connections_per_address:
            self._close(next(iter(of_host)), "too many connections from this address have not authenticated")
        elif len(self._owners) + self._stranger_count > limit:
            busiest = max(self._strangers.values(), key=len)
            self._close(next(iter(busiest)), f"the limit of {limit} connections is reached")

    def authenticated(self, client: Client, owner: str) -> None:
        """Charge a connection to its owner, or close it at a limit."""
        if not self._remove_stranger(client):
            return
        is_super_user = bool(owner) and not self._ledger.is_tenant(owner)
        per_address = self._limits.connections_per_address
        if reason := self._ledger.refusal(Resource.CONNECTIONS, owner):
            self._close(client, reason)
        elif self._by_host[client.host] >= per_address and not is_super_user:
            self._close(client, f"the limit of {per_address} connections per address is reached")
        else:
            self._owners[client] = owner
            self._by_host[client.host] += 1
            self._ledger.charge(Resource.CONNECTIONS, owner, 1)

    def close_excess(self) -> None:
        """Close the newest connections of the tenants whose shares have been lowered."""
        ledger = self._ledger
        above = {
            one for one in set(self._owners.values()) if ledger.exceeds_share(Resource.CONNECTIONS, one, 0)
        }
        for client, owner in reversed(list(self._owners.items())):
            if owner in above and ledger.exceeds_share(Resource.CONNECTIONS, owner, 0):
                self._close(client, "the tenant's share of connections was lowered")

    def remove(self, client: Client) -> None:
        self._open.pop(client, None)
        self._remove_stranger(client)
        if client in self._owners:
            self._ledger.charge(Resource.CONNECTIONS, self._owners.pop(client), -1)
            self._by_host[client.host] -= 1
            if not self._by_host[client.host]:
                del self._by_host[client.host]

    def _remove_stranger(self, client: Client) -> bool:
        of_host = self._strangers.get(client.host, {})
        if client not in of_host:
            return False
        del of_host[client]
        self._stranger_count -= 1
        if not of_host:
            del self._strangers[client.host]
        return True

    def _close(self, client: Client, reason: str) -> None:
        self.remove(client)
        client.disconnect(reason)
