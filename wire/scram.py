"""SCRAM-SHA-256 and SCRAM-SHA-512 (RFC 5802, RFC 7677, KIP-84): the formulas that client and server share.

Every primitive comes from `hashlib` and `hmac`. Like Kafka, and unlike the RFC, passwords are encoded as UTF-8 without
SASLprep, so that credentials made by Kafka's tools match.
"""

from __future__ import annotations

import hashlib
import hmac
from enum import Enum
from typing import Final

MIN_ITERATIONS: Final = 4_096
MAX_ITERATIONS: Final = 16_384
"""Kafka's bounds. The upper one also limits the work that a hostile server can ask of a client."""


class ScramMechanism(Enum):
    """The value is the mechanism's number in the credential APIs (KIP-554)."""

    SHA_256 = 1
    SHA_512 = 2

    @classmethod
    def named(cls, sasl_name: str) -> ScramMechanism | None:
        """The mechanism with this SASL name, or None."""
        return next((one for one in cls if one.sasl_name == sasl_name), None)

    @property
    def sasl_name(self) -> str:
        return "SCRAM-" + self.name.replace("_", "-")

    @property
    def digest(self) -> str:
        """The hash function's name in `hashlib`."""
        return self.name.replace("_", "").lower()

    @property
    def key_bytes(self) -> int:
        return hashlib.new(self.digest).digest_size

    def salted_password(self, password: str, salt: bytes, iterations: int) -> bytes:
        """PBKDF2 of the password. Takes milliseconds and releases the GIL: do not call it on an event loop."""
        return hashlib.pbkdf2_hmac(self.digest, password.encode(), salt, iterations)

    def stored_key(self, salted_password: bytes) -> bytes:
        return hashlib.new(self.digest, self._client_key(salted_password)).digest()

    def server_key(self, salted_password: bytes) -> bytes:
        return hmac.digest(salted_password, b"Server Key", self.digest)

    def client_proof(self, salted_password: bytes, auth_message: bytes) -> bytes:
        signature = hmac.digest(self.stored_key(salted_password), auth_message, self.digest)
        return _xor(self._client_key(salted_password), signature)

    def is_valid_proof(self, stored_key: bytes, auth_message: bytes, proof: bytes) -> bool:
        signature = hmac.digest(stored_key, auth_message, self.digest)
        if len(proof) != len(signature):
            return False
        return hmac.compare_digest(hashlib.new(self.digest, _xor(proof, signature)).digest(), stored_key)

    def server_signature(self, server_key: bytes, auth_message: bytes) -> bytes:
        return hmac.digest(server_key, auth_message, self.digest)

    def _client_key(self, salted_password: bytes) -> bytes:
        return hmac.digest(salted_password, b"Client Key", self.digest)


def escape_name(name: str) -> str:
    """A user name as it appears in a SCRAM message."""
    return name.replace("=", "=3D").replace(",", "=2C")


def unescape_name(name: str) -> str:
    return name.replace("=2C", ",").replace("=3D", "=")


def _xor(left: bytes, right: bytes) -> bytes:
    return bytes(a ^ b for a, b in zip(left, right, strict=True))
