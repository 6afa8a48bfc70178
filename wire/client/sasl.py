"""The client side of SASL PLAIN (RFC 4616), SCRAM (RFC 5802) and OAUTHBEARER (RFC 7628)."""

from __future__ import annotations

import base64
import hmac
import json
import secrets
from collections.abc import Callable
from typing import Final

from wire.client.settings import AuthenticationError, ClientSecurity
from wire.scram import MAX_ITERATIONS, MIN_ITERATIONS, ScramMechanism, escape_name

TOKEN_TIMEOUT_S: Final = 30
MAX_TOKEN_BYTES: Final = 1 << 20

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
    elif exchange(f"n,,\x01auth=Bearer {_token(security)}\x01\x01".encode()):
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


def _token(security: ClientSecurity) -> str:
    """Read the token from its file, or get one by the OAuth client credentials grant (KIP-768)."""
    # Imported here because they slow down the start of every client, and few use OAuth.
    from urllib.error import HTTPError
    from urllib.parse import quote_plus, urlencode
    from urllib.request import Request, urlopen

    request = Request(security.token_url)
    if request.type != "file":
        form = {"grant_type": "client_credentials"}
        if security.oauth_scope:
            form["scope"] = security.oauth_scope
        request.data = urlencode(form).encode()
        client = f"{quote_plus(security.oauth_client_id)}:{quote_plus(security.oauth_client_secret)}"
        request.add_unredirected_header(
            "Authorization", "Basic " + base64.b64encode(client.encode()).decode()
        )
    try:
        with urlopen(request, timeout=TOKEN_TIMEOUT_S) as response:
            body = response.read(MAX_TOKEN_BYTES)
        return str(body.decode().strip() if request.type == "file" else json.loads(body)["access_token"])
    except HTTPError as error:
        if error.code >= 500:
            raise
        raise AuthenticationError(f"{security.token_url} refused to issue a token: {error}") from error
    except (KeyError, TypeError, ValueError) as error:
        raise AuthenticationError(f"{security.token_url} did not return an access token") from error
