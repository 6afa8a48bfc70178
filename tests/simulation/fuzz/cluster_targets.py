"""Fuzz targets for a cluster: messages between nodes, and hard-state files."""

from __future__ import annotations

import hashlib
import hmac
import random
import struct
from functools import cache

from crc32c import crc32c

from broker.metadata.fatal import Fatal
from broker.replicas.raft.hard_states import SECTOR_BYTES, HardStateTable
from raftish.core import membership
from raftish.core.entries import Entry, HardState, Kind
from raftish.core.membership import Membership
from raftish.core.messages import (
    AppendRequest,
    AppendResponse,
    Heartbeat,
    HeartbeatResponse,
    Message,
    PeerPayload,
    PreVoteRequest,
    PreVoteResponse,
    SnapshotRequest,
    TimeoutNow,
    VoteRequest,
    VoteResponse,
)
from raftish.net import codec
from raftish.net.codec import BadMessage, Frames
from raftish.net.datagram import MAX_BEATS, Gate, Sender, heartbeat_key
from raftish.net.handshake import Acceptor, HandshakeFailed, Initiator
from tests.simulation.fuzz.mutations import mutated
from tests.simulation.fuzz.target import Seeded, Target
from tests.support.sim.disk import SimDisk
from tests.support.sim.loop import SimScheduler

MEMBERS = Membership(frozenset({1, 2, 3}), frozenset({4}))
SECRET = b"the cluster's secret"

# -- messages between nodes


def _entries() -> tuple[Entry, ...]:
    return (
        Entry(3, 8, Kind.NOOP, b""),
        Entry(4, 9, Kind.NORMAL, b"payload" * 9),
        Entry(4, 10, Kind.MEMBERSHIP, membership.encode(MEMBERS)),
    )


MESSAGES: tuple[Message, ...] = (
    PreVoteRequest(1, 2, 5, 9, 4),
    PreVoteResponse(2, 1, 5, True),
    VoteRequest(1, 2, 5, 9, 4, False),
    VoteResponse(2, 1, 5, False),
    AppendRequest(1, 2, 5, 7, 3, 6, _entries()),
    AppendRequest(1, 2, 5, 7, 3, 6, ()),
    AppendResponse(2, 1, 5, True, 10, 0, 0),
    Heartbeat(1, 2, 5, 100, 6),
    HeartbeatResponse(2, 1, 5, 100),
    SnapshotRequest(1, 2, 5, 70, 4, MEMBERS),
    TimeoutNow(1, 2, 5),
    PeerPayload(1, 2, 5, b"a word"),
)


def _streams() -> list[bytes]:
    each = [codec.encode([one]) for one in enumerate(MESSAGES)]
    return [*each, b"".join(each), codec.encode(enumerate(MESSAGES))]


def _frames(stream: bytes, size: int) -> list[bytes] | None:
    """Return the frames of the stream, or None if it is rejected."""
    reader = Frames(1 << 16)
    found: list[bytes] = []
    try:
        for at in range(0, len(stream), size):
            found += map(bytes, reader.feed(stream[at : at + size]))
    except BadMessage:
        return None
    return found


def _check_stream(stream: bytes) -> None:
    """Check that framing does not depend on chunk boundaries, and that each frame is rejected or round-trips."""
    frames = _frames(stream, len(stream) or 1)
    assert _frames(stream, 7) == frames
    for frame in frames or ():
        _check_message(frame)
        # Repeat with a valid checksum, so that the mutation reaches the message decoder.
        _check_message(struct.pack(">I", crc32c(frame[4:])) + frame[4:])


def _check_message(frame: bytes) -> None:
    try:
        messages = codec.decode(frame)
    except BadMessage:
        return
    assert codec.decode(codec.encode(messages)[4:]) == messages


def _datagrams() -> list[bytes]:
    beats = [(number, Heartbeat(1, 2, 5, 7, 100 + number)) for number in range(3)]
    answers = [(number, HeartbeatResponse(1, 2, 5, 7)) for number in range(3)]
    sender = Sender(SECRET, 1, 2)
    return [
        one for sent in (beats, [*beats, *answers], [beats[0]] * MAX_BEATS) for one in sender.pack(9, sent)
    ]


def _check_datagram(datagram: bytes) -> None:
    """Check that only signed datagrams are accepted, once, and that a re-signed one is rejected or fully decoded."""
    try:
        Gate(SECRET, 2).open(datagram)
    except BadMessage:
        pass
    else:
        assert datagram in _datagrams(), "a datagram that was never sent"
    body = datagram[:-16]
    signed = body + hmac.digest(heartbeat_key(SECRET), body, hashlib.sha256)[:16]
    gate = Gate(SECRET, 2)
    try:
        source, incarnation, beats = gate.open(signed)
    except BadMessage:
        return
    (sequence,) = struct.unpack_from(">Q", signed, 11)
    again = Sender(SECRET, source, 2)
    again._sequence = sequence - 1
    assert again._pack(incarnation, beats) == signed
    try:
        gate.open(signed)
    except BadMessage:
        return
    raise AssertionError("it was let in twice")


NONCES = bytes(range(32)), bytes(range(32, 64))


def _handshake() -> list[bytes]:
    initiator, acceptor = Initiator(SECRET, 1, 2, NONCES[0]), Acceptor(SECRET, 2, NONCES[1])
    hello = initiator.hello()
    challenge = acceptor.challenge(hello)
    return [hello + challenge + initiator.prove(challenge)]


def _check_handshake(said: bytes) -> None:
    """Check that changing any of the three handshake messages makes its receiver abort."""
    (true,) = _handshake()
    hello_end = len(Initiator(SECRET, 1, 2, NONCES[0]).hello())
    proof_start = len(true) - 32
    hello, challenge, proof = said[:hello_end], said[hello_end:proof_start], said[proof_start:]
    acceptor = Acceptor(SECRET, 2, NONCES[1])
    try:
        acceptor.challenge(hello)
        peer = acceptor.accept(proof)
    except HandshakeFailed:
        pass
    else:
        assert (hello, proof, peer) == (true[:hello_end], true[proof_start:], 1)
    initiator = Initiator(SECRET, 1, 2, NONCES[0])
    initiator.hello()
    try:
        assert initiator.prove(challenge) == true[proof_start:]
    except HandshakeFailed:
        assert challenge != true[hello_end:proof_start]
    else:
        assert challenge == true[hello_end:proof_start]


# -- Raft files


def _names(error: Exception, file: str) -> None:
    """Check that the error names the file."""
    if file not in str(error):
        raise AssertionError("the error does not name the file") from error


STATES = "raft/hard-states"
GROUPS = (2, 16, 17)
STATE_BYTES = 44


def _open_states(disk: SimDisk) -> HardStateTable:
    return HardStateTable(disk, disk.scheduler, STATES)


@cache
def _state_files() -> list[tuple[bytes, dict[int, HardState]]]:
    """Return the file after various numbers of writes, each with the hard states that it holds."""
    found = []
    disk = SimDisk(SimScheduler())
    disk.make_dir("raft")
    table = _open_states(disk)
    promised = {}
    for number in range(8):
        group = GROUPS[number % len(GROUPS)]
        if group not in table:
            table.add(group, number)
        promised[group] = HardState(3 * number + 1, number or None)
        table.write(group, promised[group])
        found.append((disk.content(STATES), dict(promised)))
    return found


def _damage_state(chance: random.Random) -> None:
    """Check that a damaged file is rejected or yields the last flushed state. An older one would allow a second
    vote.
    """
    content, promised = chance.choice(_state_files())
    at = chance.randrange(0, len(content), SECTOR_BYTES)
    sector = content[at : at + SECTOR_BYTES]
    damaged = mutated(sector[:STATE_BYTES], chance)[:SECTOR_BYTES].ljust(SECTOR_BYTES, b"\0")
    disk = SimDisk(SimScheduler())
    disk.make_dir("raft")
    disk.replace(STATES, content[:at] + damaged + content[at + SECTOR_BYTES :])
    try:
        table = _open_states(disk)
        found = {group: table.state(group) for group in table.groups}
    except Fatal as error:
        _names(error, STATES)
        return
    assert found == promised or damaged == sector, f"{found} in place of {promised}"


TARGETS: tuple[Target, ...] = (
    Target("raft-messages", _streams, _check_stream),
    Target("raft-datagrams", _datagrams, _check_datagram),
    Target("raft-handshake", _handshake, _check_handshake),
    Seeded("raft-hard-state", _damage_state),
)
