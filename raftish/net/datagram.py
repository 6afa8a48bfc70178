"""A node heartbeat, with the heartbeats of all Raft groups between the two nodes that are not quiescent.

    magic "sR" | version u8 | source u32 | target u32 | sequence u64 | incarnation u64 | count u16 |
    count x (group u64 | kind u8 | term u64 | round u64 | commit u64) | the first 16 bytes of an HMAC-SHA256 of all that

`incarnation` is the sender's `Host.incarnation`. `kind` is 1 for a heartbeat and 2 for its response, whose commit is 0.
Kind 3 is a heartbeat that offers quiescence, and 4 a response that accepts it.

The HMAC's key comes from the handshake of the sender's stream to the receiver, so it is new whenever either node
restarts. Under one key, `Gate` accepts each sequence number once. Together these make a recorded datagram useless.
Datagrams are not encrypted.
"""

from __future__ import annotations

import hashlib
import hmac
import struct
from collections.abc import Sequence
from typing import Final

from raftish.core.messages import Heartbeat, HeartbeatResponse
from raftish.net.codec import BadMessage

VERSION: Final = 3
MAX_DATAGRAM_BYTES: Final = 1200
"""Needs no fragments, even in a tunnel (RFC 9000, section 14). Further heartbeats go into another datagram."""
_HEADER: Final = struct.Struct(">2sBIIQQH")
_BEAT: Final = struct.Struct(">QBQQQ")
_MAGIC: Final = b"sR"
_MAC_BYTES: Final = 16
MAX_BEATS: Final = (MAX_DATAGRAM_BYTES - _HEADER.size - _MAC_BYTES) // _BEAT.size
WINDOW: Final = 64

Beat = tuple[int, Heartbeat | HeartbeatResponse]
"""(group, message)"""


def heartbeat_key(secret: bytes) -> bytes:
    """Derive the key for datagrams, so that a signature made for another purpose is never valid on one."""
    return hmac.digest(secret, b"raftish heartbeats 1", hashlib.sha256)


def claimed_source(datagram: bytes) -> int:
    """Return the unverified sender of a datagram, to select its `Gate`. Raises `BadMessage`."""
    if len(datagram) < _HEADER.size:
        raise BadMessage(f"a datagram of {len(datagram)} bytes")
    return int(_HEADER.unpack_from(datagram)[2])


class Sender:
    """Signs datagrams to one node. No two senders may use the same `secret` between the same nodes."""

    def __init__(self, secret: bytes, node: int, peer: int) -> None:
        self._key = heartbeat_key(secret)
        self._node = node
        self._peer = peer
        self._sequence = 0

    def pack(self, incarnation: int, beats: Sequence[Beat]) -> list[bytes]:
        """Return the heartbeats in as few signed datagrams as possible, but at least one."""
        starts = range(0, max(len(beats), 1), MAX_BEATS)
        return [self._pack(incarnation, beats[at : at + MAX_BEATS]) for at in starts]

    def _pack(self, incarnation: int, beats: Sequence[Beat]) -> bytes:
        self._sequence += 1
        parts = [
            _HEADER.pack(_MAGIC, VERSION, self._node, self._peer, self._sequence, incarnation, len(beats))
        ]
        for group, beat in beats:
            if isinstance(beat, Heartbeat):
                parts.append(_BEAT.pack(group, 3 if beat.quiesce else 1, beat.term, beat.round, beat.commit))
            else:
                parts.append(_BEAT.pack(group, 4 if beat.quiescent else 2, beat.term, beat.round, 0))
        body = b"".join(parts)
        return body + hmac.digest(self._key, body, hashlib.sha256)[:_MAC_BYTES]


class Gate:
    """Verifies the datagrams of one `Sender`."""

    def __init__(self, secret: bytes, node: int) -> None:
        self._key = heartbeat_key(secret)
        self._node = node
        self._highest = 0
        """The highest sequence number that has arrived."""
        self._seen = 0
        """A bitmap of which of the `WINDOW` numbers before it have arrived."""

    def open(self, datagram: bytes) -> tuple[int, int, list[Beat]]:
        """Return (source, incarnation, heartbeats).

        Raises:
            BadMessage: The datagram is forged, damaged, misdirected or replayed.
        """
        if not _HEADER.size + _MAC_BYTES <= len(datagram) <= MAX_DATAGRAM_BYTES:
            raise BadMessage(f"a datagram of {len(datagram)} bytes")
        body, mac = datagram[:-_MAC_BYTES], datagram[-_MAC_BYTES:]
        if not hmac.compare_digest(mac, hmac.digest(self._key, body, hashlib.sha256)[:_MAC_BYTES]):
            raise BadMessage("a datagram that is not of this cluster")
        magic, version, source, target, sequence, incarnation, count = _HEADER.unpack_from(body)
        if magic != _MAGIC or version != VERSION:
            raise BadMessage(f"a datagram of version {version}")
        if target != self._node or source == self._node:
            raise BadMessage(f"a datagram from {source} to {target}")
        if len(body) != _HEADER.size + count * _BEAT.size:
            raise BadMessage(f"{count} heartbeats in {len(body)} bytes")
        beats = [self._beat(body, _HEADER.size + at * _BEAT.size, source) for at in range(count)]
        self._admit(source, sequence)
        return source, incarnation, beats

    def _beat(self, body: bytes, at: int, source: int) -> Beat:
        group, kind, term, round_, commit = _BEAT.unpack_from(body, at)
        if kind in (1, 3):
            return group, Heartbeat(source, self._node, term, round_, commit, kind == 3)
        if kind in (2, 4) and not commit:
            return group, HeartbeatResponse(source, self._node, term, round_, kind == 4)
        raise BadMessage(f"a heartbeat of kind {kind}, commit {commit}")

    def _admit(self, source: int, sequence: int) -> None:
        if sequence > self._highest:
            ahead = min(sequence - self._highest, WINDOW + 1)
            self._seen = ((self._seen << 1 | 1) << (ahead - 1)) & ((1 << WINDOW) - 1)
            self._highest = sequence
        else:
            behind = self._highest - sequence
            if not 1 <= behind <= WINDOW or self._seen >> (behind - 1) & 1:
                raise BadMessage(f"a datagram of node {source} that came before, or too late")
            self._seen |= 1 << (behind - 1)
