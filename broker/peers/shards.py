"""Messages of coordinator shards to the controller and to each other. Tags 80 to 99."""

from __future__ import annotations

from typing import Annotated, NamedTuple

from msgspec import Meta

from broker.peers.fields import NonNegative
from broker.peers.transactions import Ack, Refused
from raftish.net.envelope import PeerMessage, Request


class ProducerIdBlock(PeerMessage, frozen=True, tag=81):
    """The ids from `first` up to, but not including, `end`. No other response has any of them."""

    first: NonNegative
    end: NonNegative


class ProducerIdsRequest(Request[ProducerIdBlock], frozen=True, tag=80):
    """Any node to the controller: reserve a block of producer ids for the sender."""


class SinkOffset(NamedTuple):
    topic_id: Annotated[bytes, Meta(min_length=16, max_length=16)]
    partition: int
    offset: int
    leader_epoch: int
    metadata: str


class SinkOffsetsRequest(Request[Ack | Refused], frozen=True, tag=82):
    """A sink's shard to a consumer group's shard: commit these offsets in the transaction of a member."""

    shard: int
    transactional_id: str
    producer_id: int
    epoch: int
    group_id: str
    offsets: list[SinkOffset]
    owner: str = ""
