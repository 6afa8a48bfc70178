"""Messages of coordinator shards to the controller and to each other. Tags 80 to 99."""

from __future__ import annotations

from broker.peers.fields import NonNegative
from raftish.net.envelope import PeerMessage, Request


class ProducerIdBlock(PeerMessage, frozen=True, tag=81):
    """The ids from `first` up to, but not including, `end`. No other response has any of them."""

    first: NonNegative
    end: NonNegative


class ProducerIdsRequest(Request[ProducerIdBlock], frozen=True, tag=80):
    """Any node to the controller: reserve a block of producer ids for the sender."""
