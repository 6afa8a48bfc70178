"""Builds and connects the transaction components of a cluster node. See docs/design.md, "Transactions on a
cluster".

Every replica tracks outcomes (`Outcomes`). A range leader verifies writes (`WriteVerifier`), catches up before reads
(`ReadBarrier`) and reports outcomes (`Reports`). The controller is the coordinator, and reaches the range leaders
through `Participants`.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Any, TypeVar

from broker.controller.controller import Controller
from broker.coordinator.local_shards import LocalShards
from broker.metadata.cluster_view import NO_NODE
from broker.peers.transactions import AbortRequest, ReadBarrierRequest, TransactionDecided, VerifyWriteRequest
from broker.replicas.leader_client import LeaderClient
from broker.replicas.topics import RangeTopics
from broker.replicas.transactions.outcomes import Outcomes
from broker.replicas.transactions.participants import Participants
from broker.replicas.transactions.read_barrier import ReadBarrier
from broker.replicas.transactions.resolution import ClusterResolution, Reports
from broker.replicas.transactions.verification import WriteVerifier
from broker.replicas.view import RangesView
from raftish.net.rpc import Respond, RpcEndpoint
from storage.io.clock import Scheduler
from storage.segment.layout import TransactionalBatch
from txn import keys
from txn.participant.partition import Partition
from txn.store import Event, MetaStore

Q = TypeVar("Q")


class RangeTransactions:
    """Owns a cluster node's transaction components, and routes the coordinator's RPCs to the local controller.

    Args:
        metadata: Returns this node's copy of the metadata store.
        nodes: Returns the ids of all members of the cluster.
    """

    def __init__(
        self,
        scheduler: Scheduler,
        rpc: RpcEndpoint,
        topics: RangeTopics,
        view: RangesView,
        shards: LocalShards,
        *,
        metadata: Callable[[], MetaStore],
        nodes: Callable[[], Any],
    ) -> None:
        self._rpc = rpc
        self._topics = topics
        self._view = view
        self._shards = shards
        self._nodes = nodes
        self.controller: Controller | None = None
        self.outcomes = Outcomes(
            metadata, lambda key: self.admissions.resolved(key), lambda key: self.read_barrier.decided(key)
        )
        self.admissions = WriteVerifier(topics, view, rpc, self.outcomes, self._coordinator)
        self.read_barrier: ReadBarrier = ReadBarrier(
            scheduler, rpc, self.outcomes, self.admissions, self._coordinator, metadata
        )
        self._reports = Reports(topics, view, self.outcomes, rpc)
        rpc.serve(
            VerifyWriteRequest, self._by_the_controller(lambda at, *call: at.shard.writes.verify(*call))
        )
        rpc.serve(
            AbortRequest, self._by_the_controller(lambda at, *call: at.shard.abort_by_administrator(*call))
        )
        rpc.serve(ReadBarrierRequest, self._by_the_controller(Controller.read_barrier))
        rpc.on(
            TransactionDecided,
            lambda peer, message: self.outcomes.decide(message.key, aborted=message.aborted),
        )
        topics.on_served = self.outcomes.serve
        topics.on_absent = self.outcomes.forget
        topics.on_dropped = self._dropped

    def _coordinator(self) -> int | None:
        node = self._view.controller()
        return node if node != NO_NODE else None

    # Events from the metadata and the range logs.

    def watch(self, view: MetaStore) -> None:
        """Watch the transaction records in this node's copy of the metadata."""
        view.watch(self.outcomes.on_txn_events, prefix=keys.TXNS)
        view.watch(self.outcomes.on_resolved_events, prefix=keys.RESOLVED)
        view.watch(self._on_node_record, key=keys.NODE)

    def _on_node_record(self, events: list[Event]) -> None:
        self.outcomes.look()
        self.admissions.coordinator_changed(self.outcomes.recovered_term())

    def committed(self, group: int, batches: list[TransactionalBatch]) -> None:
        """Register newly committed batches of a local replica, before readers can see them."""
        partitions = self._topics.partitions_of(group)
        replica = self._topics.replica_of(group)
        for batch in batches:
            # Skip partitions that another log serves or whose topic is unknown. `Outcomes.serve` scans them later.
            if batch.partition in partitions and partitions[batch.partition].log is replica:
                self.outcomes.committed(partitions[batch.partition], batch)

    def _broadcast(self, message: TransactionDecided) -> None:
        for node in self._nodes() or ():
            self._rpc.send(node, message)

    def _dropped(self, partition: Partition) -> None:
        self.outcomes.forget(partition)
        self._shards.forget_partition(partition)

    # The coordinator.

    def _by_the_controller(
        self, handle: Callable[[Controller, Q, Respond[Any]], None]
    ) -> Callable[[int, Q, Respond[Any]], None]:
        def serve(peer: int, request: Q, respond: Respond[Any]) -> None:
            if self.controller is None:
                respond(None)
            else:
                handle(self.controller, request, respond)

        return serve

    def leader_client(self, scheduler: Scheduler) -> LeaderClient:
        """Return a client whose calls end with the controller term of `scheduler`."""
        return LeaderClient(
            self._rpc, scheduler, self._view.leader_of, lambda group: group in self._topics.ranges
        )

    def participants(self, scheduler: Scheduler) -> Participants:
        """Return the participant client for the controller term of `scheduler`."""
        return Participants(self._topics, self.leader_client(scheduler), self._broadcast)

    def settlement(self, store: MetaStore, scheduler: Scheduler) -> ClusterResolution:
        return ClusterResolution(store, scheduler, self._topics, self.leader_client(scheduler))

    def lead(self, controller: Controller) -> None:
        self.controller = controller

    def follow(self, scheduler: Scheduler) -> None:
        """Detach the deposed controller that ran on `scheduler`, and cancel its RPCs."""
        self.controller = None
        self._rpc.cancel_calls(scheduler)
