"""Salted SCRAM credentials. No password is ever stored; SASL PLAIN is checked against these as well."""

from __future__ import annotations

import base64
import hmac
import re
from collections.abc import Iterable
from dataclasses import dataclass
from typing import Final

from wire.scram import MAX_ITERATIONS, MIN_ITERATIONS, ScramMechanism

SALT_BYTES: Final = 24
_BASE64: Final = r"([A-Za-z0-9+/]+=*)"
_TEXT: Final = re.compile(rf"([A-Z0-9-]+)\$([0-9]{{1,6}}):{_BASE64}\${_BASE64}:{_BASE64}")


@dataclass(frozen=True, slots=True, repr=False)
class Credential:
    """What a server keeps of a password for one mechanism (RFC 5802, section 3)."""

    mechanism: ScramMechanism
    iterations: int
    salt: bytes
    stored_key: bytes
    server_key: bytes

    @classmethod
    def from_salted_password(
        cls, mechanism: ScramMechanism, iterations: int, salt: bytes, salted: bytes
    ) -> Credential:
        return cls(mechanism, iterations, salt, mechanism.stored_key(salted), mechanism.server_key(salted))

    @classmethod
    def from_password(
        cls, mechanism: ScramMechanism, password: str, salt: bytes, iterations: int = MIN_ITERATIONS
    ) -> Credential:
        """Hash a password. This takes milliseconds: do not call it on the event loop."""
        salted = mechanism.salted_password(password, salt, iterations)
        return cls.from_salted_password(mechanism, iterations, salt, salted)

    @classmethod
    def parse(cls, text: str) -> Credential:
        """The inverse of `to_text`. Raises ValueError, whose message does not repeat the text."""
        match = _TEXT.fullmatch(text)
        mechanism = ScramMechanism.named(match[1]) if match else None
        if match is None or mechanism is None:
            raise ValueError("not a credential from `sealog user hash`")
        salt, stored_key, server_key = (base64.b64decode(part) for part in match.groups()[2:])
        if not MIN_ITERATIONS <= int(match[2]) <= MAX_ITERATIONS:
            raise ValueError(f"the iteration count must be between {MIN_ITERATIONS} and {MAX_ITERATIONS}")
        if not len(stored_key) == len(server_key) == mechanism.key_bytes:
            raise ValueError("the keys have the wrong length")
        return cls(mechanism, int(match[2]), salt, stored_key, server_key)

    def to_text(self) -> str:
        """The form of RFC 5803, which PostgreSQL uses too: MECHANISM$ITERATIONS:SALT$STORED_KEY:SERVER_KEY."""
        salt, stored, server = (
            base64.b64encode(part).decode() for part in (self.salt, self.stored_key, self.server_key)
        )
        return f"{self.mechanism.sasl_name}${self.iterations}:{salt}${stored}:{server}"

    def matches(self, password: str) -> bool:
        """Whether this is the password. This takes milliseconds: do not call it on the event loop."""
        salted = self.mechanism.salted_password(password, self.salt, self.iterations)
        return hmac.compare_digest(self.mechanism.stored_key(salted), self.stored_key)


UserCredentials = dict[ScramMechanism, Credential]


def parse_credentials(texts: Iterable[str]) -> UserCredentials:
    """One user's credentials by mechanism. Raises ValueError."""
    return {credential.mechanism: credential for credential in map(Credential.parse, texts)}


def decoy(mechanism: ScramMechanism, user: str, secret: bytes) -> Credential:
    """A credential that no password matches, so that a login as an unknown user looks like any other failure.

    The salt depends only on `secret` and the name: a salt that changed between attempts would give the user away.
    """
    salt = hmac.digest(secret, f"{mechanism.sasl_name} {user}".encode(), "sha256")[:SALT_BYTES]
    impossible = bytes(mechanism.key_bytes)
    return Credential(mechanism, MIN_ITERATIONS, salt, impossible, impossible)
