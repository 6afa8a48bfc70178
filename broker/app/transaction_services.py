"""Builds and connects the transaction components of a node. See docs/design.md, "Commit protocol"."""

from __future__ import annotations

from uuid import UUID

from broker.coordinator.manager import ShardManager
from broker.peers.shards import SinkOffsetsRequest
from broker.peers.transactions import AbortRequest, Ack, Refused
from broker.replicas.raft.metadata_barrier import MetadataBarrier
from broker.replicas.topics import RangeTopics, ReplicatedTopic
from broker.replicas.transactions.exchange import Exchange
from broker.replicas.transactions.participants import RangeParticipants
from broker.replicas.transactions.read_barrier import ReadBarrier
from broker.replicas.view import RangesView
from raftish.net.rpc import Respond, RpcEndpoint
from storage.io.clock import Scheduler
from txn.coordinator.coordinator import Coordinator
from txn.participant.participant import Participant
from wire.errors import ErrorCode


class TransactionServices:
    """Connects the shards and the ranges that this node leads to those of all nodes."""

    def __init__(
        self,
        scheduler: Scheduler,
        rpc: RpcEndpoint,
        topics: RangeTopics,
        view: RangesView,
        shards: ShardManager,
        metadata_barrier: MetadataBarrier,
    ) -> None:
        self._shards = shards
        self._topics = topics
        self._metadata_barrier = metadata_barrier
        self.exchange = Exchange(
            scheduler,
            rpc,
            topics,
            metadata_barrier,
            range_leader=view.leader_of,
            shard_leader=view.shard_leader,
            coordinator=self._coordinator,
        )
        self.participants = RangeParticipants(scheduler, topics, view, self.exchange, shards.number_of)
        self.read_barrier = ReadBarrier(scheduler, self.participants, metadata_barrier)
        self.exchange.shard_participant = self._shard_participant
        rpc.serve(SinkOffsetsRequest, self._on_sink_offsets)
        rpc.serve(AbortRequest, self._on_abort_request)
        topics.on_dropped = self._on_dropped

    def _coordinator(self, number: int) -> Coordinator | None:
        # An unused shard is created, because it must tell a participant that it does not know a transaction.
        shard = self._shards.find(number)
        return None if isinstance(shard, ErrorCode) else shard.coordinator

    def _shard_participant(self, number: int) -> Participant | None:
        shard = self._shards.find(number)
        return (
            None if isinstance(shard, ErrorCode) or not shard.is_active_leader else shard.participant.protocol
        )

    def _on_sink_offsets(
        self, peer: int, request: SinkOffsetsRequest, respond: Respond[Ack | Refused]
    ) -> None:
        def hold(has_caught_up: bool) -> None:
            shard = self._shards.find(request.shard)
            if isinstance(shard, ErrorCode) or not (has_caught_up and shard.is_active_leader):
                respond(None)
            else:
                shard.participant.hold_for_sink(request, respond)

        # This node's metadata may lack a new topic. Offset expiry would then delete the topic's offsets.
        topic_ids = {one.topic_id for one in request.offsets}
        if any(self._topics.get_by_id(UUID(bytes=one)) is None for one in topic_ids):
            self._metadata_barrier.wait(hold)
        else:
            hold(True)

    def _on_abort_request(self, peer: int, request: AbortRequest, respond: Respond[Ack | Refused]) -> None:
        shard = self._shards.find(request.shard)
        if isinstance(shard, ErrorCode):
            respond(None)
        else:
            shard.abort_by_administrator(request, respond)

    def _on_dropped(self, topic: ReplicatedTopic) -> None:
        self.exchange.topic_deleted(topic.id.bytes, max(group for group, _ in topic.groups))
        self._shards.forget_topic(topic.name)

    def close(self) -> None:
        self.read_barrier.close()
        self.participants.close()
