"""Tests the encoding of streams, datagrams and the handshake between nodes, and the rejection of invalid input."""

from __future__ import annotations

import random
import struct

import pytest
from crc32c import crc32c
from hypothesis import given, settings
from hypothesis import strategies as st

from raftish.core import membership
from raftish.core.entries import Entry, Kind
from raftish.core.membership import MAX_MEMBERS, Membership
from raftish.core.messages import (
    AppendRequest,
    AppendResponse,
    BarrierRequest,
    BarrierResponse,
    CatchUpRequest,
    CatchUpResponse,
    Heartbeat,
    HeartbeatResponse,
    PreVoteRequest,
    PreVoteResponse,
    SnapshotRequest,
    TimeoutNow,
    VoteRequest,
    VoteResponse,
)
from raftish.net.codec import BadMessage, Frames, decode, encode
from raftish.net.datagram import MAX_BEATS, MAX_DATAGRAM_BYTES, WINDOW, Gate, Sender
from raftish.net.handshake import Acceptor, HandshakeFailed, Initiator

U32, U64 = st.integers(0, 2**32 - 1), st.integers(0, 2**62)
HEAD = (U32, U32, U64)


@st.composite
def memberships(draw):
    ids = draw(st.lists(U32, min_size=1, max_size=MAX_MEMBERS, unique=True))
    voters = draw(st.integers(1, len(ids)))
    return Membership(frozenset(ids[:voters]), frozenset(ids[voters:]))


@st.composite
def appends(draw):
    source, target, term, prev_index = draw(U32), draw(U32), draw(U64), draw(U64)
    terms = sorted(draw(st.lists(st.integers(0, term), min_size=1, max_size=6)))
    entries = []
    for index, entry_term in enumerate(terms[1:], prev_index + 1):
        kind = draw(st.sampled_from(Kind))
        payload = (
            membership.encode(draw(memberships()))
            if kind is Kind.MEMBERSHIP
            else draw(st.binary(max_size=50))
        )
        entries.append(Entry(entry_term, index, kind, payload))
    return AppendRequest(
        source,
        target,
        term,
        prev_index,
        terms[0],
        draw(U64),
        tuple(entries),
        draw(U64),
        draw(st.booleans()),
        draw(U64),
    )


MESSAGES = st.one_of(
    st.builds(PreVoteRequest, *HEAD, U64, U64, st.booleans()),
    st.builds(PreVoteResponse, *HEAD, st.booleans()),
    st.builds(VoteRequest, *HEAD, U64, U64, st.booleans()),
    st.builds(VoteResponse, *HEAD, st.booleans(), st.booleans(), U64),
    appends(),
    st.builds(AppendResponse, *HEAD, st.booleans(), U64, U64, U64),
    st.builds(Heartbeat, *HEAD, U64, U64),
    st.builds(HeartbeatResponse, *HEAD, U64),
    st.builds(SnapshotRequest, *HEAD, U64, U64, memberships(), U64),
    st.builds(BarrierRequest, *HEAD, U64, U64),
    st.builds(BarrierResponse, *HEAD, U64, U64),
    st.builds(CatchUpRequest, *HEAD, U64),
    st.builds(CatchUpResponse, *HEAD, U64, U64),
    st.builds(TimeoutNow, *HEAD),
)


@settings(max_examples=300)
@given(st.lists(st.tuples(U64, MESSAGES), max_size=3))
def test_messages_round_trip(sent):
    assert decode(encode(sent)[4:]) == sent


@settings(max_examples=100)
@given(st.lists(st.tuples(U64, MESSAGES), max_size=5), st.integers(1, 40))
def test_stream_framing_does_not_depend_on_chunk_boundaries(sent, step):
    stream = b"".join(encode([one]) for one in sent)
    frames = Frames()
    decoded = [decode(f) for at in range(0, len(stream), step) for f in frames.feed(stream[at : at + step])]
    assert decoded == [[one] for one in sent]


@settings(max_examples=300)
@given(st.binary(max_size=200))
def test_invalid_bytes_are_refused(data):
    with pytest.raises(BadMessage):
        decode(data)


@settings(max_examples=300)
@given(MESSAGES, st.randoms(use_true_random=False))
def test_damaged_frame_is_refused_or_decodes_with_a_valid_checksum(message, rng):
    frame = bytearray(encode([(7, message)])[4:])
    at = rng.randrange(len(frame))
    frame[at] ^= 1 << rng.randrange(8)
    with pytest.raises(BadMessage):
        decode(bytes(frame))
    # An authenticated peer can still send a damaged frame with a valid checksum.
    body = bytes(frame[4:]) if rng.random() < 0.5 else bytes(frame[4 : rng.randrange(4, len(frame) + 1)])
    try:
        other = decode(struct.pack(">I", crc32c(body)) + body)
    except BadMessage:
        return
    assert decode(encode(other)[4:]) == other


@pytest.mark.parametrize(
    ("spoil", "word"),
    [
        (lambda body: b"\2" + body[1:], "version 2"),
        (lambda body: body[:9] + b"\x63" + body[10:], "value 99"),
        (lambda body: body[:10] + b"\xff" + body[11:], ">= 0"),
        (lambda body: body.replace(b"\x94\1\1", b"\x94\1\2"), "entry 2 in the place of entry 1"),
        (lambda body: body.replace(b"\x94\1\1\0", b"\x94\1\1\2"), "a membership of 3 bytes"),
        (lambda body: body[:2] + b"\xff" + body[3:], "truncated"),
        (lambda body: body + b"x", "trailing"),
        (lambda body: body[:-1], "truncated"),
    ],
)
def test_a_refusal_says_why(spoil, word):
    body = spoil(encode([(1, AppendRequest(1, 2, 3, 0, 0, 0, (Entry(1, 1, Kind.NORMAL, b"abc"),)))])[8:])
    with pytest.raises(BadMessage, match=word):
        decode(struct.pack(">I", crc32c(body)) + body)


def test_entries_with_decreasing_terms_are_refused():
    message = AppendRequest(1, 2, 3, 0, 0, 0, (Entry(2, 1, Kind.NORMAL, b""), Entry(1, 2, Kind.NORMAL, b"")))
    with pytest.raises(BadMessage, match="term 1 after 2"):
        decode(encode([(1, message)])[4:])


def test_a_frame_above_the_limit_is_refused_by_its_length():
    with pytest.raises(BadMessage, match="the limit of 100"):
        list(Frames(100).feed(struct.pack(">I", 101)))


# Datagrams

SECRET = b"a secret"


def beats(count, source=1, target=2):
    return [
        (
            group,
            Heartbeat(source, target, 3, group, 4)
            if group % 2
            else HeartbeatResponse(source, target, 3, group),
        )
        for group in range(count)
    ]


def test_the_heartbeats_of_many_groups_share_a_datagram():
    sender, gate = Sender(SECRET, 1, 2), Gate(SECRET, 2)
    (datagram,) = sender.pack(7, beats(MAX_BEATS))
    assert len(datagram) <= MAX_DATAGRAM_BYTES
    assert gate.open(datagram) == (1, 7, beats(MAX_BEATS))
    first, second = sender.pack(7, beats(MAX_BEATS + 1))
    assert gate.open(first)[2] + gate.open(second)[2] == beats(MAX_BEATS + 1)


def test_node_heartbeat_without_groups_is_one_datagram():
    (datagram,) = Sender(SECRET, 1, 2).pack(2**64 - 1, [])
    assert Gate(SECRET, 2).open(datagram) == (1, 2**64 - 1, [])


def test_datagram_carries_offers_of_quiescence_and_their_acceptance():
    sent = [(5, Heartbeat(1, 2, 3, 4, 9, quiesce=True)), (6, HeartbeatResponse(1, 2, 3, 4, quiescent=True))]
    (datagram,) = Sender(SECRET, 1, 2).pack(7, sent)
    assert Gate(SECRET, 2).open(datagram) == (1, 7, sent)


def test_replayed_datagram_is_refused():
    sender, gate = Sender(SECRET, 1, 2), Gate(SECRET, 2)
    datagrams = [sender.pack(7, beats(1))[0] for _ in range(WINDOW + 2)]
    order = list(range(WINDOW + 2))
    random.Random(1).shuffle(order)
    came = []
    for number in order:
        try:
            gate.open(datagrams[number])
            came.append(number)
        except BadMessage:
            # Older than the replay window.
            assert max(came) - number > WINDOW
    assert len(came) >= WINDOW
    for datagram in datagrams:
        with pytest.raises(BadMessage, match="before, or too late"):
            gate.open(datagram)


def test_misdirected_or_modified_datagram_is_refused():
    (datagram,) = Sender(SECRET, 1, 2).pack(7, beats(3))
    with pytest.raises(BadMessage, match="not of this cluster"):
        Gate(b"another secret", 2).open(datagram)
    with pytest.raises(BadMessage, match="from 1 to 2"):
        Gate(SECRET, 3).open(datagram)
    with pytest.raises(BadMessage, match="from 1 to 2"):
        Gate(SECRET, 1).open(datagram)
    for at in range(len(datagram)):
        with pytest.raises(BadMessage):
            Gate(SECRET, 2).open(datagram[:at] + bytes([datagram[at] ^ 1]) + datagram[at + 1 :])
        with pytest.raises(BadMessage):
            Gate(SECRET, 2).open(datagram[:at])


def test_a_refused_datagram_does_not_move_the_window():
    gate = Gate(SECRET, 2)
    sender = Sender(SECRET, 1, 2)
    (first,), (second,) = sender.pack(7, beats(1)), sender.pack(7, beats(1))
    with pytest.raises(BadMessage):
        gate.open(second[:-1] + b"x")
    gate.open(first)
    gate.open(second)


# The handshake

NONCES = b"i" * 32, b"a" * 32


def shake(initiator, acceptor):
    challenge = acceptor.challenge(initiator.hello())
    return acceptor.accept(initiator.prove(challenge))


def test_handshake_authenticates_both_nodes():
    assert shake(Initiator(SECRET, 1, 2, NONCES[0]), Acceptor(SECRET, 2, NONCES[1])) == 1


@pytest.mark.parametrize(("ours", "theirs", "common"), [((1, 2), (2, 3), 2), ((1, 3), (1, 1), 1)])
def test_both_sides_choose_the_newest_common_version(ours, theirs, common):
    initiator = Initiator(SECRET, 1, 2, NONCES[0], versions=ours)
    acceptor = Acceptor(SECRET, 2, NONCES[1], versions=theirs)
    shake(initiator, acceptor)
    assert initiator.version == acceptor.version == common


def test_either_side_rejects_a_node_without_a_common_version():
    initiator = Initiator(SECRET, 1, 2, NONCES[0], versions=(3, 4))
    acceptor = Acceptor(SECRET, 2, NONCES[1], versions=(1, 2))
    hello = initiator.hello()
    challenge = acceptor.challenge(hello)
    with pytest.raises(HandshakeFailed, match="versions 1 to 2, and this node 3 to 4; upgrade node 2"):
        initiator.prove(challenge)
    careless = Initiator(SECRET, 1, 2, NONCES[0], versions=(3, 4))
    careless.hello()
    careless._versions = 1, 4
    with pytest.raises(HandshakeFailed, match="upgrade this node"):
        acceptor.accept(careless.prove(challenge))


def test_either_side_rejects_a_node_without_the_secret():
    initiator, acceptor = Initiator(b"no", 1, 2, NONCES[0]), Acceptor(SECRET, 2, NONCES[1])
    challenge = acceptor.challenge(initiator.hello())
    with pytest.raises(HandshakeFailed, match="secret"):
        initiator.prove(challenge)
    with pytest.raises(HandshakeFailed, match="secret"):
        acceptor.accept(bytes(32))


def test_a_hello_for_another_node_is_refused():
    for source, target in ((1, 3), (2, 2)):
        with pytest.raises(HandshakeFailed, match="this is 2"):
            Acceptor(SECRET, 2, NONCES[1]).challenge(Initiator(SECRET, source, target, NONCES[0]).hello())


def test_recorded_handshake_fails_with_another_nonce():
    initiator = Initiator(SECRET, 1, 2, NONCES[0])
    hello = initiator.hello()
    proof = initiator.prove(Acceptor(SECRET, 2, NONCES[1]).challenge(hello))
    again = Acceptor(SECRET, 2, b"b" * 32)
    again.challenge(hello)
    with pytest.raises(HandshakeFailed):
        again.accept(proof)


def test_acceptor_response_is_not_a_valid_proof():
    """Prevents a reflection attack."""
    hello = Initiator(SECRET, 1, 2, NONCES[0]).hello()
    acceptor = Acceptor(SECRET, 2, NONCES[1])
    challenge = acceptor.challenge(hello)
    with pytest.raises(HandshakeFailed):
        acceptor.accept(challenge[-32:])


@settings(max_examples=100)
@given(st.binary(max_size=120), st.integers(0, 200))
def test_garbage_in_a_handshake_is_refused(data, at):
    with pytest.raises(HandshakeFailed):
        Acceptor(SECRET, 2, NONCES[1]).challenge(data)
    initiator, acceptor = Initiator(SECRET, 1, 2, NONCES[0]), Acceptor(SECRET, 2, NONCES[1])
    challenge = bytearray(acceptor.challenge(initiator.hello()))
    challenge[at % len(challenge)] ^= 1
    with pytest.raises(HandshakeFailed):
        initiator.prove(bytes(challenge))


def test_handshake_steps_out_of_order_raise():
    acceptor, initiator = Acceptor(SECRET, 2, NONCES[1]), Initiator(SECRET, 1, 2, NONCES[0])
    with pytest.raises(AssertionError):
        acceptor.accept(bytes(32))
    with pytest.raises(AssertionError):
        initiator.prove(bytes(65))
    shake(initiator, acceptor)
    with pytest.raises(AssertionError):
        initiator.hello()
    with pytest.raises(ValueError, match="nonce"):
        Acceptor(SECRET, 2, b"short")
