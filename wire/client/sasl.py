"""The client side of SASL PLAIN (RFC 4616), SCRAM (RFC 5802) and OAUTHBEARER (RFC 7628)."""

from __future__ import annotations

import base64
import hmac
import secrets
from collections.abc import Callable

from wire.client.settings import AuthenticationError, ClientSecurity
from wire.scram import MAX_ITERATIONS, MIN_ITERATIONS, ScramMechanism, escape_name

Exchange = Callable[[bytes], bytes]
"""Sends one SASL message to the broker and returns the reply."""


def authenticate(security: ClientSecurity, exchange: Exchange) -> None:
    """Run the mechanism of `security`.

    Raises:
        AuthenticationError: Either side refused the other.
        OSError: The broker or the token endpoint is unreachable.
    """
    scram = ScramMechanism.named(security.mechanism)
    if scram is not None:
        _scram(scram, security.username, security.password, exchange)
    elif security.mechanism == "PLAIN":
        exchange(f"\0{security.username}\0{security.password}".encode())
    else:
        _bearer(security, exchange)


def _bearer(security: ClientSecurity, exchange: Exchange) -> None:
    from wire.client.oauth import fetch_token  # Slow to import, and few clients use OAuth.

    if exchange(f"n,,\x01auth=Bearer {fetch_token(security)}\x01\x01".encode()):
        # A reply that is not empty describes an error, and RFC 7628 requires an acknowledgement.
        exchange(b"\x01")
        raise AuthenticationError("the broker refused the token")


def _scram(mechanism: ScramMechanism, username: str, password: str, exchange: Exchange) -> None:
    client_nonce = secrets.token_urlsafe(24)
    first = f"n={escape_name(username)},r={client_nonce}".encode()
    challenge = exchange(b"n,," + first)
    try:
        attributes = dict(part.split("=", 1) for part in challenge.decode().split(","))
        nonce, salt, iterations = attributes["r"], base64.b64decode(attributes["s"]), int(attributes["i"])
    except (KeyError, ValueError) as error:
        raise AuthenticationError("the broker sent a malformed SCRAM challenge") from error
    if not nonce.startswith(client_nonce) or not MIN_ITERATIONS <= iterations <= MAX_ITERATIONS:
        raise AuthenticationError("the broker's SCRAM challenge has a wrong nonce or iteration count")
    salted = mechanism.salted_password(password, salt, iterations)
    final = f"c=biws,r={nonce}".encode()
    auth_message = b",".join((first, challenge, final))
    reply = exchange(final + b",p=" + base64.b64encode(mechanism.client_proof(salted, auth_message)))
    signature = mechanism.server_signature(mechanism.server_key(salted), auth_message)
    if not hmac.compare_digest(reply, b"v=" + base64.b64encode(signature)):
        raise AuthenticationError("the broker did not prove that it knows the user's SCRAM credential")
