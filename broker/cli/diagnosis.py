"""Finds out why a node closed a command's connection."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import replace
from typing import Final

from wire.addresses import split_address
from wire.apis import ApiKey
from wire.client import AuthenticationError, ClientSecurity, Connection

PROBE_TIMEOUT_S: Final = 2.0

NOT_READY: Final = (
    "; the node is starting or knows no controller: a majority of the nodes must be up and connected"
)


def connection_hint(addresses: Sequence[str], security: ClientSecurity) -> str:
    """Return text to append to a connection error, or "" if there is nothing to add.

    A node closes a connection without a response both if the client lacks TLS or SASL and if the cluster has no
    controller. SaslHandshake tells these apart, because a node answers it without a controller.
    """
    for address in addresses:
        host, port = split_address(address)
        without_login = replace(security, protocol="SSL" if security.uses_tls else "PLAINTEXT")
        try:
            connection = Connection(host, port, security=without_login, timeout_s=PROBE_TIMEOUT_S)
        except (OSError, AuthenticationError):
            continue  # The original error says why.
        try:
            with connection:
                offered = connection.call(
                    ApiKey.SASL_HANDSHAKE, 1, mechanism=security.mechanism or "PLAIN"
                ).mechanisms
                if offered and not security.uses_sasl:
                    return f"; {address} requires SASL ({', '.join(offered)}): pass --command-config"
                connection.call(ApiKey.API_VERSIONS, 0)
        except OSError as error:
            if not security.uses_tls and _speaks_tls(host, port):
                return f"; {address} requires TLS: pass --command-config"
            if isinstance(error, ConnectionError):
                return NOT_READY
    return ""


def _speaks_tls(host: str, port: int) -> bool:
    try:
        Connection(host, port, security=ClientSecurity(protocol="SSL"), timeout_s=PROBE_TIMEOUT_S).close()
    except AuthenticationError:
        return True  # It has shown a certificate, though not a trusted one.
    except OSError:
        return False
    return True
