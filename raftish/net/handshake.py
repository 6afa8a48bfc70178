"""The handshake by which two nodes prove to each other that they know the cluster secret.

    initiator -> acceptor   hello       magic 7 | version u8 | source u32 | target u32 | nonce 32
    acceptor -> initiator   challenge   version u8 | nonce 32 | HMAC(key, "acceptor"  | hello | nonce) 32
    initiator -> acceptor   proof       HMAC(key, "initiator" | hello | challenge) 32

The magic is "sealogR" for a stream of Raft messages and "sealogT" for a tunnel, whose content is up to the application.
Both proofs cover both nonces and both node ids, so a recorded, mirrored or misdirected message never passes. The
handshake does not protect the bytes that follow it; that takes TLS around the stream. The caller supplies the nonces,
from a secure source.
"""

from __future__ import annotations

import hashlib
import hmac
import struct
from typing import Final, Literal

VERSION: Final = 2
NONCE_BYTES: Final = 32
_MAC_BYTES: Final = 32
_HELLO: Final = struct.Struct(f">7sBII{NONCE_BYTES}s")
_CHALLENGE: Final = struct.Struct(f">B{NONCE_BYTES}s{_MAC_BYTES}s")
_RAFT_MAGIC: Final = b"sealogR"
_TUNNEL_MAGIC: Final = b"sealogT"
HELLO_BYTES: Final = _HELLO.size
CHALLENGE_BYTES: Final = _CHALLENGE.size
PROOF_BYTES: Final = _MAC_BYTES


class HandshakeFailed(Exception):
    """The other side is not a node of this cluster, or not the intended one. Close the stream."""


def _key(secret: bytes) -> bytes:
    return hmac.digest(secret, b"raftish streams 1", hashlib.sha256)


def _session_key(key: bytes, hello: bytes, challenge: bytes) -> bytes:
    return hmac.digest(key, b"session" + hello + challenge, hashlib.sha256)


def _check_nonce(nonce: bytes) -> None:
    if len(nonce) != NONCE_BYTES:
        raise ValueError(f"a nonce has {NONCE_BYTES} bytes")


class Initiator:
    """START -> hello() -> CHALLENGED -> prove(challenge) -> DONE

    Attributes:
        session_key: After `prove`: a secret that belongs to this handshake alone. The acceptor has the same.
    """

    def __init__(self, secret: bytes, node: int, peer: int, nonce: bytes, *, is_tunnel: bool = False) -> None:
        _check_nonce(nonce)
        self.session_key = b""
        self._key = _key(secret)
        self._hello = _HELLO.pack(_TUNNEL_MAGIC if is_tunnel else _RAFT_MAGIC, VERSION, node, peer, nonce)
        self._state: Literal["START", "CHALLENGED", "DONE"] = "START"

    def hello(self) -> bytes:
        if self._state != "START":
            raise AssertionError(f"a hello in {self._state}")
        self._state = "CHALLENGED"
        return self._hello

    def prove(self, challenge: bytes) -> bytes:
        """Verify the acceptor, and return the proof to send. Raises `HandshakeFailed`."""
        if self._state != "CHALLENGED":
            raise AssertionError(f"a challenge in {self._state}")
        self._state = "DONE"
        if len(challenge) != CHALLENGE_BYTES:
            raise HandshakeFailed(f"a challenge of {len(challenge)} bytes")
        version, nonce, mac = _CHALLENGE.unpack(challenge)
        if version != VERSION:
            raise HandshakeFailed(f"the other side speaks version {version}")
        expected = hmac.digest(self._key, b"acceptor" + self._hello + nonce, hashlib.sha256)
        if not hmac.compare_digest(mac, expected):
            raise HandshakeFailed("the other side does not know the cluster's secret")
        self.session_key = _session_key(self._key, self._hello, challenge)
        return hmac.digest(self._key, b"initiator" + self._hello + challenge, hashlib.sha256)


class Acceptor:
    """START -> challenge(hello) -> CHALLENGED -> accept(proof) -> DONE

    Attributes:
        is_tunnel: Whether the initiator asked for a tunnel.
        session_key: As `Initiator.session_key`. Trust neither attribute before `accept` has returned.
    """

    def __init__(self, secret: bytes, node: int, nonce: bytes) -> None:
        _check_nonce(nonce)
        self.is_tunnel = False
        self.session_key = b""
        self._key = _key(secret)
        self._node = node
        self._nonce = nonce
        self._peer = -1
        self._expected = b""
        self._state: Literal["START", "CHALLENGED", "DONE"] = "START"

    def challenge(self, hello: bytes) -> bytes:
        """The challenge to send. Raises `HandshakeFailed`."""
        if self._state != "START":
            raise AssertionError(f"a hello in {self._state}")
        if len(hello) != HELLO_BYTES:
            raise HandshakeFailed(f"a hello of {len(hello)} bytes")
        magic, version, source, target, _ = _HELLO.unpack(hello)
        if magic not in (_RAFT_MAGIC, _TUNNEL_MAGIC) or version != VERSION:
            raise HandshakeFailed(
                "no hello of this version; all nodes need the same version and peer_tls setting"
            )
        if target != self._node or source == self._node:
            raise HandshakeFailed(f"a hello from {source} to {target}, this is {self._node}")
        mac = hmac.digest(self._key, b"acceptor" + hello + self._nonce, hashlib.sha256)
        challenge = _CHALLENGE.pack(VERSION, self._nonce, mac)
        self.is_tunnel = magic == _TUNNEL_MAGIC
        self.session_key = _session_key(self._key, hello, challenge)
        self._peer = source
        self._expected = hmac.digest(self._key, b"initiator" + hello + challenge, hashlib.sha256)
        self._state = "CHALLENGED"
        return challenge

    def accept(self, proof: bytes) -> int:
        """Verify the initiator, and return its node id. Raises `HandshakeFailed`."""
        if self._state != "CHALLENGED":
            raise AssertionError(f"a proof in {self._state}")
        self._state = "DONE"
        if not hmac.compare_digest(proof, self._expected):
            raise HandshakeFailed("the other side does not know the cluster's secret")
        return self._peer
