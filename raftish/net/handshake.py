"""The handshake by which two nodes prove that they know the cluster secret, and agree on a protocol version.

    initiator -> acceptor   hello       magic 7 | layout u8 | versions 2 | source u32 | target u32 | nonce 32
    acceptor -> initiator   challenge   layout u8 | versions 2 | nonce 32 | HMAC 32
    initiator -> acceptor   proof       HMAC(key, "initiator" | hello | challenge) 32

The challenge's HMAC covers "acceptor", the hello and the rest of the challenge. `versions` is the oldest and the newest
peer protocol version that the sender speaks. Both sides choose the newest common one, and only after authentication, so
a third party cannot force an older version. The layout must never change, because all releases have to understand it.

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

from raftish.net.envelope import OLDEST_PROTOCOL_VERSION, PROTOCOL_VERSION

Versions = tuple[int, int]
"""The oldest and the newest peer protocol version that a node speaks."""

SUPPORTED: Final[Versions] = OLDEST_PROTOCOL_VERSION, PROTOCOL_VERSION
LAYOUT: Final = 3
NONCE_BYTES: Final = 32
_MAC_BYTES: Final = 32
_HELLO: Final = struct.Struct(f">7sBBBII{NONCE_BYTES}s")
_CHALLENGE: Final = struct.Struct(f">BBB{NONCE_BYTES}s")
_RAFT_MAGIC: Final = b"sealogR"
_TUNNEL_MAGIC: Final = b"sealogT"
HELLO_BYTES: Final = _HELLO.size
CHALLENGE_BYTES: Final = _CHALLENGE.size + _MAC_BYTES
PROOF_BYTES: Final = _MAC_BYTES


class HandshakeFailed(Exception):
    """The other side is not a node of this cluster, or not the intended one. Close the stream."""


def _key(secret: bytes) -> bytes:
    return hmac.digest(secret, b"raftish streams 1", hashlib.sha256)


def _session_key(key: bytes, hello: bytes, challenge: bytes) -> bytes:
    return hmac.digest(key, b"session" + hello + challenge, hashlib.sha256)


def _common_version(ours: Versions, theirs: Versions, peer: int) -> int:
    newest = min(ours[1], theirs[1])
    if newest < max(ours[0], theirs[0]):
        older = "this node" if ours[1] < theirs[0] else f"node {peer}"
        raise HandshakeFailed(
            f"node {peer} speaks peer protocol versions {theirs[0]} to {theirs[1]}, and this node {ours[0]} to "
            f"{ours[1]}; upgrade {older}, one release at a time"
        )
    return newest


def _check_nonce(nonce: bytes) -> None:
    if len(nonce) != NONCE_BYTES:
        raise ValueError(f"a nonce has {NONCE_BYTES} bytes")


class Initiator:
    """START -> hello() -> CHALLENGED -> prove(challenge) -> DONE

    Attributes:
        session_key: After `prove`: a secret that belongs to this handshake alone. The acceptor has the same.
        version: After `prove`: the newest protocol version that both sides speak.
    """

    def __init__(
        self,
        secret: bytes,
        node: int,
        peer: int,
        nonce: bytes,
        *,
        is_tunnel: bool = False,
        versions: Versions = SUPPORTED,
    ) -> None:
        _check_nonce(nonce)
        self.version = 0
        self._versions = versions
        self._peer = peer
        self.session_key = b""
        self._key = _key(secret)
        self._hello = _HELLO.pack(
            _TUNNEL_MAGIC if is_tunnel else _RAFT_MAGIC, LAYOUT, *versions, node, peer, nonce
        )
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
        head, mac = challenge[:-_MAC_BYTES], challenge[-_MAC_BYTES:]
        expected = hmac.digest(self._key, b"acceptor" + self._hello + head, hashlib.sha256)
        if not hmac.compare_digest(mac, expected):
            raise HandshakeFailed("the other side does not know the cluster's secret")
        _, oldest, newest, _ = _CHALLENGE.unpack(head)
        self.version = _common_version(self._versions, (oldest, newest), self._peer)
        self.session_key = _session_key(self._key, self._hello, challenge)
        return hmac.digest(self._key, b"initiator" + self._hello + challenge, hashlib.sha256)


class Acceptor:
    """START -> challenge(hello) -> CHALLENGED -> accept(proof) -> DONE

    Attributes:
        is_tunnel: Whether the initiator asked for a tunnel.
        session_key: As `Initiator.session_key`. Trust neither attribute before `accept` has returned.
        version: After `accept`: as `Initiator.version`.
    """

    def __init__(self, secret: bytes, node: int, nonce: bytes, *, versions: Versions = SUPPORTED) -> None:
        _check_nonce(nonce)
        self.version = 0
        self._versions = self._peer_versions = versions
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
        magic, layout, oldest, newest, source, target, _ = _HELLO.unpack(hello)
        if magic not in (_RAFT_MAGIC, _TUNNEL_MAGIC) or layout != LAYOUT:
            raise HandshakeFailed("not the hello of a sealog node; all nodes need the same peer_tls setting")
        if target != self._node or source == self._node:
            raise HandshakeFailed(f"a hello from {source} to {target}, this is {self._node}")
        head = _CHALLENGE.pack(LAYOUT, *self._versions, self._nonce)
        challenge = head + hmac.digest(self._key, b"acceptor" + hello + head, hashlib.sha256)
        self._peer_versions = oldest, newest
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
        self.version = _common_version(self._versions, self._peer_versions, self._peer)
        return self._peer
