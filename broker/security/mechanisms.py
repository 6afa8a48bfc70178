"""The server side of the SASL messages: PLAIN (RFC 4616), SCRAM (RFC 5802) and OAUTHBEARER (RFC 7628).

Everything here is fed by clients that have not authenticated. Malformed input raises `LoginFailed` and nothing else.
"""

from __future__ import annotations

import base64
import re
from collections.abc import Callable
from typing import Final, NamedTuple

from broker.security.credentials import Credential
from wire.scram import ScramMechanism, unescape_name

_CLIENT_FIRST: Final = re.compile(
    r"(?P<header>[ny],(?:a=(?P<authzid>[^,]+))?,)"
    r"(?P<bare>n=(?P<user>[^,]+),r=(?P<nonce>[\x21-\x2b\x2d-\x7e]{1,512})(?P<extensions>,.*)?)"
)
_CLIENT_FINAL: Final = re.compile(
    r"(?P<signed>c=(?P<binding>[^,]+),r=(?P<nonce>[^,]+)(?:,[^,]+)*),p=(?P<proof>[A-Za-z0-9+/=]+)"
)
_BEARER_HEADER: Final = re.compile(r"[ny],(?:a=(?P<authzid>[^,]+))?,")
_BEARER_TOKEN: Final = re.compile(r"auth=(?i:bearer) +(?P<token>[A-Za-z0-9_.~+/=-]+)")


class Identity(NamedTuple):
    """An authenticated user."""

    user: str
    expires_ms: int | None = None
    """When the credential expires, in milliseconds since the epoch."""

    @property
    def principal(self) -> str:
        return "User:" + self.user


class LoginFailed(Exception):
    """The client did not prove who it is. The message is for the audit log; the client gets a generic one."""

    def __init__(self, reason: str, user: str = "") -> None:
        super().__init__(reason)
        self.user = user
        """The name that the client claimed, if it got that far."""


class LoginUnavailable(LoginFailed):
    """The credentials could not be checked. The client should try again, which it would not after a refusal."""


def parse_plain(message: bytes) -> tuple[str, str]:
    """The user name and password of a PLAIN message."""
    parts = _text(message).split("\0")
    if len(parts) != 3 or not parts[1] or not parts[2]:
        raise LoginFailed("malformed PLAIN message")
    authzid, user, password = parts
    if authzid not in ("", user):
        raise LoginFailed("a client cannot act as another user", user)
    return user, password


def parse_bearer(message: bytes) -> tuple[str, str | None]:
    """The token of an OAUTHBEARER message, and the user that the client says it belongs to, if it says so."""
    first, *pairs = _text(message).split("\x01")
    header = _BEARER_HEADER.fullmatch(first)
    tokens = [match["token"] for match in map(_BEARER_TOKEN.fullmatch, pairs) if match]
    if header is None or len(tokens) != 1 or pairs[-2:] != ["", ""]:
        raise LoginFailed("malformed OAUTHBEARER message")
    return tokens[0], header["authzid"] and unescape_name(header["authzid"])


class ScramExchange:
    """One SCRAM login.

    Args:
        message: The client's first message.
        credential_of: Returns a user's credential, or a decoy for an unknown user.
        server_nonce: Fresh random text.

    Attributes:
        challenge: The reply to the first message.
    """

    def __init__(
        self,
        mechanism: ScramMechanism,
        message: bytes,
        credential_of: Callable[[ScramMechanism, str], Credential],
        server_nonce: str,
    ) -> None:
        first = _CLIENT_FIRST.fullmatch(_text(message))
        if first is None:
            raise LoginFailed("malformed first SCRAM message")
        self.user = unescape_name(first["user"])
        if first["authzid"] not in (None, first["user"]):
            raise LoginFailed("a client cannot act as another user", self.user)
        if "tokenauth=true" in (first["extensions"] or ""):
            raise LoginFailed("delegation tokens are not supported", self.user)
        self._first = first
        self._credential_of = credential_of
        self._credential = credential = credential_of(mechanism, self.user)
        self._nonce = first["nonce"] + server_nonce
        salt = base64.b64encode(credential.salt).decode()
        self.challenge = f"r={self._nonce},s={salt},i={credential.iterations}".encode()

    def finish(self, message: bytes) -> bytes:
        """Check the client's proof, and return the server's."""
        final = _CLIENT_FINAL.fullmatch(_text(message))
        if final is None:
            raise LoginFailed("malformed final SCRAM message", self.user)
        # librdkafka before 2.6.1 repeats its own nonce in front of the combined one, and Kafka accepts that.
        if final["nonce"] not in (self._nonce, self._first["nonce"] + self._nonce):
            raise LoginFailed("wrong SCRAM nonce", self.user)
        try:
            binding, proof = base64.b64decode(final["binding"]), base64.b64decode(final["proof"])
        except ValueError:
            raise LoginFailed("malformed final SCRAM message", self.user) from None
        if binding != self._first["header"].encode():
            raise LoginFailed("wrong SCRAM channel binding", self.user)
        credential = self._credential
        # A re-authentication has no deadline, so the challenge may be older than a revocation.
        if self._credential_of(credential.mechanism, self.user) != credential:
            raise LoginFailed("the user's credential changed during the login", self.user)
        signed = b",".join((self._first["bare"].encode(), self.challenge, final["signed"].encode()))
        if not credential.mechanism.is_valid_proof(credential.stored_key, signed, proof):
            raise LoginFailed("unknown user or wrong password", self.user)
        return b"v=" + base64.b64encode(credential.mechanism.server_signature(credential.server_key, signed))


def _text(message: bytes) -> str:
    try:
        return message.decode()
    except UnicodeDecodeError:
        raise LoginFailed("the SASL message is not UTF-8") from None
