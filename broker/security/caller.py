"""Who sent a request."""

from __future__ import annotations

import ipaddress
from typing import Final, NamedTuple

from broker.config.listeners import DEFAULT_LISTENER

ANONYMOUS: Final = "User:ANONYMOUS"
"""The principal of a client that did not have to authenticate, as in Kafka."""
MAX_USER_NAME_CHARS: Final = 512


class Caller(NamedTuple):
    """The origin of a request. It stays with the request when that is forwarded to another node."""

    principal: str
    host: str
    """The client's IP address."""
    listener: str = DEFAULT_LISTENER

    @property
    def user(self) -> str:
        """The principal without its type: the name that quotas use."""
        return self.principal.partition(":")[2]

    @property
    def owner(self) -> str:
        """The name under which `txn.ledger` charges the caller. Empty if the client did not authenticate."""
        return "" if self.principal == ANONYMOUS else self.principal


def owner_of(principal: str) -> str:
    """Return the `Caller.owner` of a principal."""
    return Caller(principal, "").owner


def user_of(owner: str) -> str:
    """Return the `Caller.user` that belongs to a `Caller.owner`."""
    return (owner or ANONYMOUS).partition(":")[2]


def is_valid_user_name(name: str) -> bool:
    """Whether a client may authenticate under this name. `*` would read as the wildcard in ACLs."""
    return 0 < len(name) <= MAX_USER_NAME_CHARS and name.isprintable() and name not in ("*", "ANONYMOUS")


def normalize_host(host: str) -> str:
    """One spelling for each IP address, so that a DENY rule cannot miss it. Other text is returned unchanged."""
    if ":" not in host:
        return host
    try:
        address = ipaddress.IPv6Address(host.partition("%")[0])
    except ValueError:
        return host
    return str(address.ipv4_mapped or address)
