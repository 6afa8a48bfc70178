"""Carries the commit protocol's messages (`txn.messages`) between coordinator shards and participants.

A receiver on this node is called directly. The messages of one event-loop iteration for another node travel in one
`TransactionMessages`. A message whose receiver has no known leader is dropped, and its sender repeats it.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from functools import partial
from typing import Final
from uuid import UUID

from broker.peers.transactions import AbortRequest, Ack, Refused, TransactionMessages
from broker.replicas.raft.metadata_barrier import MetadataBarrier
from broker.replicas.topics import RangeTopics
from raftish.net.rpc import RpcEndpoint
from storage.io.clock import Scheduler
from txn import keys
from txn.coordinator.coordinator import Coordinator
from txn.core.fanout import LOST
from txn.messages import (
    Committed,
    Join,
    Joined,
    Prepare,
    Scope,
    ToCoordinator,
    ToParticipant,
    Vote,
)
from txn.participant.participant import Participant
from wire.errors import KafkaError

MAX_BATCHED_MESSAGES: Final = 200
MAX_HOLD_MS: Final = 5
"""How long `Committed` waits for another message to the same node, if other transactions have just sent some."""
_OF_OPEN_TRANSACTIONS: Final = frozenset({Join, Joined, Vote})
MAX_DELETED_TOPICS: Final = 10_000
"""How many ids of deleted topics are remembered. A forgotten one costs another metadata barrier."""


class Exchange:
    """Implements `txn.core.fanout.Routes` for all shards of a node, and sends for all of its participants.

    Args:
        range_leader: Returns the node that leads a range, or None while none is known.
        shard_leader: The same for a coordinator shard.
        coordinator: Returns a shard's coordinator if it serves on this node.
    """

    def __init__(
        self,
        scheduler: Scheduler,
        rpc: RpcEndpoint,
        topics: RangeTopics,
        metadata_barrier: MetadataBarrier,
        *,
        range_leader: Callable[[int], int | None],
        shard_leader: Callable[[int], int | None],
        coordinator: Callable[[int], Coordinator | None],
    ) -> None:
        self.range_participant: Callable[[int], Participant | None] = lambda group: None
        """Returns a range's participant if this node leads the range and has committed in its term."""
        self.shard_participant: Callable[[int], Participant | None] = lambda number: None
        """Returns the participant of a shard's consumer groups if the shard serves on this node."""
        self._scheduler = scheduler
        self._rpc = rpc
        self._topics = topics
        self._metadata_barrier = metadata_barrier
        self._range_leader = range_leader
        self._shard_leader = shard_leader
        self._coordinator = coordinator
        self._outgoing: dict[int, list[ToCoordinator | ToParticipant]] = {}
        self._held: dict[int, list[ToCoordinator | ToParticipant]] = {}
        self._only_commit: list[keys.TxnKey] | None = None
        """The transaction of the last `Prepare` to another node, unless another one has sent a message since."""
        self._deleted: dict[bytes, int] = {}
        """By topic id: its ranges up to this Raft group are deleted. A restore gives the id new, higher ones."""
        self._confirming: set[bytes] = set()
        rpc.on(TransactionMessages, self._on_messages)

    # Sending and receiving.

    def send(self, message: ToParticipant) -> None:
        """Send a message to the leader of the participant that it names."""
        to = message.to
        participant = self.range_participant(to) if to > 0 else self._participant(to)
        if participant is not None:
            participant.receive(message, self.send_to_coordinator)
        else:
            node = self._range_leader(to) if to > 0 else self._shard_leader(keys.shard_of_participant(to))
            self._queue(node, message)

    def send_to_coordinator(self, message: ToCoordinator) -> None:
        """Send a message to the leader of the shard that it names."""
        coordinator = self._coordinator(message.shard)
        if coordinator is not None:
            coordinator.receive(message, self.send)
        else:
            self._queue(self._shard_leader(message.shard), message)

    def _participant(self, to: int) -> Participant | None:
        return self.range_participant(to) if to > 0 else self.shard_participant(keys.shard_of_participant(to))

    def _queue(self, node: int | None, message: ToCoordinator | ToParticipant) -> None:
        if node is None or node == self._rpc.node_id:
            return
        if type(message) is Committed:
            if node not in self._outgoing and self._only_commit != message.keys:
                self._hold(node, message)
                return
        elif type(message) is Prepare:
            self._only_commit = message.keys if len(message.keys) == 1 else None
        elif type(message) in _OF_OPEN_TRANSACTIONS:
            self._only_commit = None
        self._due(node).append(message)

    def _due(self, node: int) -> list[ToCoordinator | ToParticipant]:
        """Return the messages that go to `node` in the next event-loop iteration, which now include the held ones."""
        messages = self._outgoing.get(node)
        if messages is None:
            if not self._outgoing:
                self._scheduler.call_soon(self._flush)
            messages = self._outgoing[node] = self._held.pop(node, [])
        return messages

    def _hold(self, node: int, message: Committed) -> None:
        """Let the hint travel with the next message. Reads do not depend on it, because they send a `Query`."""
        held = self._held.setdefault(node, [])
        if not held:
            self._scheduler.call_later(MAX_HOLD_MS, self._release, node, held)
        held.append(message)

    def _release(self, node: int, held: list[ToCoordinator | ToParticipant]) -> None:
        if self._held.get(node) is held:
            self._due(node)

    def _flush(self) -> None:
        outgoing, self._outgoing = self._outgoing, {}
        for node, messages in outgoing.items():
            for start in range(0, len(messages), MAX_BATCHED_MESSAGES):
                self._rpc.send(node, TransactionMessages(messages[start : start + MAX_BATCHED_MESSAGES]))

    def _on_messages(self, peer: int, batch: TransactionMessages) -> None:
        reply = partial(self._queue, peer)
        for message in batch.messages:
            if isinstance(message, ToCoordinator):
                coordinator = self._coordinator(message.shard)
                if coordinator is not None:
                    coordinator.receive(message, reply)
            else:
                participant = self._participant(message.to)
                if participant is not None:
                    participant.receive(message, reply)

    def abort_by_administrator(self, key: keys.TxnKey, reply: Callable[[KafkaError | None], None]) -> None:
        """Have the transaction's shard abort it and fence its producer (KIP-664)."""

        def done(response: Ack | Refused | None) -> None:
            reply(KafkaError(response.code, response.message) if isinstance(response, Refused) else None)

        shard = keys.shard_of_seq(key[2])
        self._rpc.start_call(partial(self._shard_leader, shard), AbortRequest(shard, key), done)

    # Splits, merges and deleted topics.

    # fault point: exchange.locate
    def locate(self, joined: Scope) -> Sequence[int] | None:
        """See `txn.core.fanout.Routes.locate`."""
        ranges = self._topics.ranges
        record = ranges.get(joined.id)
        if joined.id < 0 or (record is not None and not record.retired and not record.lost):
            return (joined.id,)
        topic = self._topics.get_by_id(UUID(bytes=joined.topic_id))
        if topic is None:
            return () if self._is_deleted(joined) else None
        # A deleted topic's ranges may be gone before the topic is, because two watches deliver them.
        if len(topic.partitions) <= joined.last or any(group not in ranges for group, _ in topic.groups):
            return None
        # If this node is behind, these may be ancestors. They have ended their logs, and answer nothing.
        return [
            LOST if ranges[group].lost else group
            for group, last in topic.groups
            if last >= joined.first and ranges[group].first <= joined.last
        ]

    def _is_deleted(self, joined: Scope) -> bool:
        """An unknown topic may also be new to this node, or newly restored. That is ruled out in the background."""
        if joined.id > self._deleted.get(joined.topic_id, 0) and joined.topic_id not in self._confirming:
            self._confirming.add(joined.topic_id)
            self._metadata_barrier.wait(partial(self._on_caught_up, joined))
        return joined.id <= self._deleted.get(joined.topic_id, 0)

    def _on_caught_up(self, joined: Scope, has_caught_up: bool) -> None:
        self._confirming.discard(joined.topic_id)
        if has_caught_up and self._topics.get_by_id(UUID(bytes=joined.topic_id)) is None:
            self.topic_deleted(joined.topic_id, joined.id)

    def topic_deleted(self, topic_id: bytes, last_group: int) -> None:
        """Note that the deletion of a topic's ranges up to the Raft group `last_group` is committed."""
        self._deleted[topic_id] = max(last_group, self._deleted.get(topic_id, 0))
        if len(self._deleted) > MAX_DELETED_TOPICS:
            del self._deleted[next(iter(self._deleted))]
