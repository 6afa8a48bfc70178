"""Builds a node's coordinator shards and the services that they share."""

from __future__ import annotations

from typing import Protocol

from broker.app.cluster_membership import ClusterMembership
from broker.app.environment import Environment
from broker.app.queue_services import serve_queues
from broker.app.transaction_services import TransactionServices
from broker.config.broker_settings import BrokerSettings
from broker.coordinator.expiry import Expiry
from broker.coordinator.manager import ShardManager
from broker.coordinator.producer_ids import ProducerIds
from broker.coordinator.services import NodeServices
from broker.queues.logs import LogClient, LogServer
from broker.replicas.changes import NodeChanges
from broker.replicas.manager import ReplicaManager
from broker.replicas.raft.metadata_barrier import MetadataBarrier
from broker.replicas.raft.metadata_group import MetadataGroup
from broker.replicas.topics import RangeTopics
from broker.replicas.view import RangesView
from broker.security.access import AccessControl
from broker.tiering.service import Tiering
from raftish.net.rpc import RpcEndpoint
from raftish.tasks import TaskScope, next_iteration
from txn.core.stats import TransactionStats


class CoordinatingNode(Protocol):
    """What `Coordinators` needs from the `ClusterNode`."""

    rpc: RpcEndpoint
    access: AccessControl
    settings: BrokerSettings
    changes: NodeChanges
    membership: ClusterMembership
    metadata: MetadataGroup
    metadata_barrier: MetadataBarrier
    topics: RangeTopics
    replica_manager: ReplicaManager
    view: RangesView
    tiering: Tiering
    tasks: TaskScope

    @property
    def has_caught_up(self) -> bool: ...

    def cluster_id(self) -> str: ...


class Coordinators:
    """The transaction and group coordinators of one node. Implements `ShardHost`."""

    def __init__(self, env: Environment, node: CoordinatingNode, stats: TransactionStats) -> None:
        self._node = node
        self._scheduler = scheduler = env.scheduler
        self.shards = ShardManager(scheduler, node.replica_manager, node.view, self)
        self.transactions = TransactionServices(
            scheduler, node.rpc, node.topics, node.view, self.shards, node.metadata_barrier
        )
        self.producer_ids = ProducerIds(node.rpc, node.membership.controller_id, node.access.ledger)
        self.expiry = Expiry(scheduler, node.settings, self.shards)
        self.services = NodeServices(
            settings=node.settings,
            topics=node.topics,
            cluster=node.view,
            cluster_id=node.cluster_id,
            topic_access=node.access.authorizer,
            may_read=node.access.authorizer.may_read,
            ledger=node.access.ledger,
            new_uuid=env.new_uuid,
            rpc=node.rpc,
            stats=stats,
            metadata_barrier=node.metadata_barrier,
            lacks_deletion=self._lacks_deletion,
            producer_ids=self.producer_ids,
            shard_of=self.shards.number_of,
            shard_leader=node.view.shard_leader,
            routes=self.transactions.exchange,
            queue_logs=LogClient(node.rpc, node.topics, node.view),
        )
        logs = LogServer(
            scheduler,
            node.topics,
            node.view,
            node.tiering.reads,
            self.transactions.participants,
            self.shards.number_of,
            env.offload,
        )
        node.topics.on_truncated = self.shards.apply_truncations
        self.dispatcher = serve_queues(self.services, self.shards, logs, node.tasks)

    def _lacks_deletion(self) -> bool:
        return self._node.membership.directory.deletion_lsn > self._node.topics.topics_lsn

    def loss_term(self, group: int, shard: int) -> int:
        return self._node.view.loss_term(group, shard)

    def metadata_index(self) -> int:
        return self._node.metadata.replicated.applied_lsn

    async def await_metadata(self, index: int) -> None:
        while not self._node.has_caught_up:
            await self._node.changes.wait()
        # After an unsafe recovery, the metadata may never reach `index`.
        if self.metadata_index() < index:
            await self._node.metadata_barrier.catch_up()
        # The watches must first deliver the records that were just applied.
        await next_iteration(self._scheduler)

    async def await_change(self) -> None:
        await self._node.changes.wait()

    def on_load_ended(self) -> None:
        self._node.changes.wake()

    def reconfigure(self) -> None:
        self.shards.reconfigure()
        self.expiry.restart()

    def close(self) -> None:
        self.shards.close()
        self.expiry.close()
        self.transactions.close()
