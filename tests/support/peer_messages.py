"""Helpers for tests that send, inspect or drop the typed messages between nodes."""

from __future__ import annotations

from collections.abc import Callable
from itertools import count
from typing import Any

from broker.peers.protocol import CODEC
from broker.peers.transactions import TransactionMessages
from raftish.core.messages import Message, PeerPayload
from raftish.net.envelope import PeerMessage
from raftish.net.rpc import RpcEndpoint
from raftish.tasks import Scheduler

_FIRST_CALL_IDS = count(0, 1 << 32)


def endpoint(node: int, scheduler: Scheduler, transmit: Callable[[int, bytes], None]) -> RpcEndpoint:
    """Return an endpoint for one process of `node`. It fails the test if it has to reject a message."""

    def rejected(line: str) -> None:
        raise AssertionError(line)

    return RpcEndpoint(node, scheduler, CODEC, transmit, first_call_id=next(_FIRST_CALL_IDS), report=rejected)


def peer_message(frame: Message) -> PeerMessage | None:
    """Return the typed message in a frame on a simulated link, or None for a Raft message."""
    return CODEC.decode(frame.payload).message if isinstance(frame, PeerPayload) else None


def carried(frame: Message, *types: type) -> list[Any]:
    """Return the commit protocol's messages of these types (`txn.messages`) in a frame on a simulated link."""
    batch = peer_message(frame)
    messages = batch.messages if isinstance(batch, TransactionMessages) else ()
    return [one for one in messages if isinstance(one, types)]
