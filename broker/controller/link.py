"""Connects the parts of a node to the controller, wherever it runs."""

from __future__ import annotations

from functools import partial

from broker.config.topic_settings import DEAD_LETTERS_ENABLE
from broker.controller.controller import Controller
from broker.controller.writes import commit
from broker.peers.queues import CreateDeadLetterTopicRequest
from broker.peers.ranges import AdvanceLogStarts, CommitManifest, RecordEpochsRequest, ReplicaDropped
from broker.peers.shards import ProducerIdBlock, ProducerIdsRequest
from broker.peers.transactions import Ack, Refused
from broker.replicas.leader_epochs import raise_epochs
from broker.replicas.loads import Loads
from broker.replicas.retention import log_starts
from broker.replicas.view import Members
from broker.tiering import records as remote_records
from raftish.net.envelope import PeerMessage
from raftish.net.rpc import Respond, RpcEndpoint
from txn.store import MetaStore
from wire.errors import ErrorCode, KafkaError


class ControllerLink:
    """Sends messages to the controller and receives them for it. A node that is not the controller drops them.

    Attributes:
        local: The controller, while it runs on this node.
    """

    def __init__(self, rpc: RpcEndpoint, members: Members) -> None:
        self.local: Controller | None = None
        self._rpc = rpc
        self._members = members
        rpc.serve(ProducerIdsRequest, self._reserve_ids)
        rpc.serve(CreateDeadLetterTopicRequest, self._create_dead_letter_topic)
        rpc.serve(RecordEpochsRequest, self._record_epochs)
        rpc.on(AdvanceLogStarts, self._advance_log_starts)
        rpc.on(CommitManifest, self._commit_manifest)
        rpc.on(ReplicaDropped, self._replica_dropped)

    def send(self, message: PeerMessage) -> None:
        """Send a message to the controller, if one is known. It may be lost."""
        if (controller := self._members.controller_id()) is not None:
            self._rpc.send(controller, message)

    def local_store(self) -> MetaStore | None:
        return self.local.store if self.local is not None else None

    def local_loads(self) -> Loads | None:
        return self.local.balancer.loads if self.local is not None else None

    def reconcile(self) -> None:
        """Let a local controller act on a change of the metadata, of a leader or of a node."""
        if self.local is not None:
            self.local.reconcile()

    def _reserve_ids(self, peer: int, request: ProducerIdsRequest, respond: Respond[ProducerIdBlock]) -> None:
        if self.local is not None:
            self.local.reserve_producer_ids(respond)
        else:
            respond(None)

    def _create_dead_letter_topic(
        self, peer: int, request: CreateDeadLetterTopicRequest, respond: Respond[Ack | Refused]
    ) -> None:
        def created(result: object) -> None:
            if isinstance(result, KafkaError) and result.code is not ErrorCode.topic_already_exists:
                respond(Refused(result.code, f"cannot create {request.name!r}: {result.message}"))
            else:
                respond(Ack())

        if self.local is not None and self.local.is_active_leader:
            partitions, settings = self.local.config.num_partitions, {DEAD_LETTERS_ENABLE.name: "true"}
            self.local.topics.create(request.name, partitions, settings, created, owner=request.owner)
        else:
            respond(None)

    def _record_epochs(self, peer: int, request: RecordEpochsRequest, respond: Respond[Ack]) -> None:
        if (store := self.local_store()) is not None:
            operations = partial(raise_epochs, store, request.epochs)
            commit(store, "the leader epochs", operations, lambda error: respond(None if error else Ack()))
        else:
            respond(None)

    def _advance_log_starts(self, peer: int, message: AdvanceLogStarts) -> None:
        if self.local is not None:
            log_starts.record(
                self.local.store,
                message.topic,
                message.topic_id,
                message.offsets,
                local_only=message.local_only,
            )

    def _commit_manifest(self, peer: int, message: CommitManifest) -> None:
        if self.local is not None:
            remote_records.commit(self.local.store, message)

    def _replica_dropped(self, peer: int, message: ReplicaDropped) -> None:
        if self.local is not None:
            self.local.reconciler.on_dropped(message.group, peer)
