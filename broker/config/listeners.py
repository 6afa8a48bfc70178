"""The listeners that a configuration describes, with defaults filled in and contradictions refused."""

from __future__ import annotations

import ipaddress
import re
from collections.abc import Mapping
from dataclasses import dataclass
from typing import Final

from broker.config.security_config import (
    ClientAuth,
    ListenerConfig,
    Mechanism,
    SecurityConfig,
    SecurityProtocol,
    TlsConfig,
)
from wire.addresses import split_address

DEFAULT_LISTENER: Final = "default"
"""The name of the listener that the top-level setting `listen` describes."""

_NAME: Final = re.compile(r"[A-Za-z0-9_-]{1,64}")

Address = tuple[str, int]


@dataclass(frozen=True, slots=True)
class Listener:
    """One socket that clients connect to."""

    name: str
    address: Address
    advertised: Address | None = None
    """Where clients are sent. None: to the address that the socket is bound to."""
    protocol: SecurityProtocol = "PLAINTEXT"
    mechanisms: tuple[Mechanism, ...] = ()
    """Empty unless the protocol uses SASL."""
    client_auth: ClientAuth = "none"
    tls: TlsConfig | None = None
    """None unless the protocol uses TLS."""

    @property
    def authenticates(self) -> bool:
        """Whether every client has to prove who it is."""
        return bool(self.mechanisms) or self.client_auth == "required"


def is_wildcard(host: str) -> bool:
    """Whether the host means "every interface", which no client can connect to."""
    try:
        return ipaddress.ip_address(host).is_unspecified
    except ValueError:
        return False


def is_loopback(host: str) -> bool:
    try:
        return ipaddress.ip_address(host).is_loopback
    except ValueError:
        return host == "localhost"


def resolve_listeners(
    listen: str, advertised: str | None, security: SecurityConfig, others: Mapping[str, ListenerConfig]
) -> list[Listener]:
    """All listeners, the default one first.

    Raises:
        ValueError: A listener cannot work as configured. The message names the listener and the setting.
    """
    for name in others:
        if name == DEFAULT_LISTENER or not _NAME.fullmatch(name):
            raise ValueError(
                f"{name!r} cannot name a listener: use letters, digits, - and _, but not 'default'"
            )
    default = ListenerConfig(listen=listen, advertised=advertised, protocol=security.protocol)
    listeners = []
    for name, config in {DEFAULT_LISTENER: default, **others}.items():
        try:
            listeners.append(_resolve(name, config, security))
        except ValueError as error:
            raise ValueError(f"listener {name!r}: {error}") from None
    return listeners


def _resolve(name: str, config: ListenerConfig, security: SecurityConfig) -> Listener:
    address = _address(config.listen, name, config.protocol)
    advertised = None
    if config.advertised is not None:
        advertised = _address(config.advertised, name, config.protocol)
        if is_wildcard(advertised[0]) or not advertised[1]:
            raise ValueError(
                f"clients cannot connect to the advertised address {config.advertised!r}; "
                "advertise this machine's host name or IP address, and a port"
            )
    mechanisms = (config.mechanisms or security.mechanisms) if config.protocol.startswith("SASL") else ()
    if "OAUTHBEARER" in mechanisms and security.oauth is None:
        raise ValueError("OAUTHBEARER needs the table [security.oauth]")
    if not config.protocol.endswith("SSL"):
        if config.tls is not None or config.client_auth not in (None, "none"):
            raise ValueError(f"the protocol {config.protocol} does not use the listener's TLS settings")
        return Listener(name, address, advertised, config.protocol, mechanisms)
    tls = config.tls or security.tls
    client_auth = config.client_auth or security.client_auth
    if tls is None:
        raise ValueError(f"the protocol {config.protocol} needs the table [security.tls]")
    if client_auth != "none" and not tls.ca_file:
        raise ValueError(f"client_auth = {client_auth!r} needs ca_file in the TLS settings")
    return Listener(name, address, advertised, config.protocol, mechanisms, client_auth, tls)


def _address(text: str, name: str, protocol: SecurityProtocol) -> Address:
    """Accept Kafka's spelling NAME://HOST:PORT as well, but never let the prefix promise security that is off."""
    prefix, separator, address = text.strip().rpartition("://")
    if separator and prefix.upper() not in (protocol, name.upper()):
        raise ValueError(
            f"{text!r} does not match the listener's protocol, which is {protocol}; "
            "set the protocol, and describe further listeners in [listeners.NAME] tables"
        )
    return split_address(address)
