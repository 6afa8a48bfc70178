"""The set of messages between nodes: encoding, documentation, and invalid input at a running node."""

from __future__ import annotations

import contextlib
import importlib
import pkgutil
import re
from pathlib import Path

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

import broker.peers
from broker.peers.membership import JoinOffer, NodeHeartbeat
from broker.peers.protocol import CODEC
from broker.peers.ranges import AllLeaders, LeaderStatus, SealRequest
from broker.peers.transfer import SegmentChunkRequest, SegmentFile, SegmentList
from broker.replicas.raft.peer_directory import PEER_MESSAGES
from raftish.core.messages import PeerPayload
from raftish.net.envelope import InvalidPeerMessage, Kind, PeerMessage
from tests.simulation.cluster.harness.sim_ranges import SimRanges

PAGE = Path(broker.__file__).parents[1] / "docs/internals/peer-protocol.md"

SAMPLES = [
    NodeHeartbeat("host", 9092, None, True, False),
    JoinOffer((1, 2), {1: 10, 2: 20}, None, {1: "a:1"}),
    AllLeaders({16: LeaderStatus(1, 4, (1, 2, 3), (1, 2), 1_700_000_000_000)}),
    SegmentList((SegmentFile(16 << 32, 0, 700),), b"ancestry"),
    SealRequest(16, None),
]


def test_every_declared_message_is_in_the_codec():
    declared = {
        value
        for module in pkgutil.iter_modules(broker.peers.__path__, "broker.peers.")
        for value in vars(importlib.import_module(module.name)).values()
        if isinstance(value, type) and issubclass(value, PeerMessage) and value.__module__ == module.name
    }
    assert declared == set(CODEC.kinds)


def test_the_documented_table_matches_the_code():
    documented = re.findall(r"^\| (\d+) \| `(\w+)` \|[^|]*\|(.*)\|$", PAGE.read_text(), re.MULTILINE)
    assert {int(tag): [name, *re.findall(r"\w+", responses)] for tag, name, responses in documented} == {
        message.__struct_config__.tag: [one.__name__ for one in (message, *CODEC.responses.get(message, ()))]
        for message, kind in CODEC.kinds.items()
        if kind is not Kind.RESPONSE
    }


def test_the_wire_format_is_as_documented():
    assert CODEC.encode(SealRequest(16, None), 258) == bytes.fromhex("04 01 0000000000000102 93 1d 10 c0")


@pytest.mark.parametrize("message", SAMPLES, ids=lambda message: type(message).__name__)
def test_a_message_survives_a_round_trip(message):
    assert CODEC.decode(CODEC.encode(message, 7)).message == message


@settings(max_examples=200)
@given(st.sampled_from(SAMPLES), st.integers(0, 60), st.integers(0, 3), st.binary(max_size=6))
def test_a_damaged_payload_raises_only_the_documented_error(message, position, removed, inserted):
    payload = CODEC.encode(message)
    with contextlib.suppress(InvalidPeerMessage):
        CODEC.decode(payload[:position] + inserted + payload[position + removed :])


def test_a_node_reports_invalid_messages_and_keeps_serving():
    cluster = SimRanges(1)
    node = cluster.controller()
    peer = next(name for name in cluster.names if name != node.node_id)
    payloads = [
        b"\x05" + CODEC.encode(SAMPLES[0])[1:],
        CODEC.encode(SegmentChunkRequest(16, 1, 0, position=-1)),
        b"\x91\xa5stops",
        b"",
    ]
    for payload in payloads:
        node.received(PEER_MESSAGES, PeerPayload(peer, node.node_id, 0, payload))
    assert (
        f"dropped a message from node {peer}: peer protocol version 5 is not supported" in cluster.fatal.pop()
    )
    cluster.create_topic("t", 1)
    assert {name: member.rpc.rejected for name, member in cluster.members.items() if member.rpc.rejected} == {
        node.node_id: len(payloads)
    }
