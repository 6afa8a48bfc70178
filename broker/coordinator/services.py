"""What the coordinator shards of one node share."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass
from typing import Protocol
from uuid import UUID

from broker.config.broker_settings import BrokerSettings
from broker.coordinator.producer_ids import ProducerIds
from broker.groups.consumer.topics import TopicAccess
from broker.groups.usage import GroupUsage
from broker.replicas.raft.metadata_barrier import MetadataBarrier
from broker.replicas.topics import RangeTopics
from broker.replicas.transactions.participants import Participants
from broker.replicas.transactions.resolution import ClusterResolution
from broker.replicas.view import RangesView
from raftish.net.rpc import RpcEndpoint
from storage.io.clock import Scheduler
from txn.core.node import NodeTotals
from txn.core.stats import TransactionStats
from txn.store import MetaStore


class Totals(NodeTotals, Protocol):
    def groups_outside(self, number: int) -> GroupUsage:
        """Return what the consumer groups of all shards but this one use."""
        ...


@dataclass(frozen=True, slots=True, kw_only=True)
class NodeServices:
    """The parts of a node that its shards use. They live as long as the process."""

    settings: BrokerSettings
    topics: RangeTopics
    cluster: RangesView
    cluster_id: Callable[[], str]
    metadata_barrier: MetadataBarrier
    topic_access: TopicAccess
    new_uuid: Callable[[], UUID]
    rpc: RpcEndpoint
    stats: TransactionStats
    totals: Totals
    producer_ids: ProducerIds
    participants: Callable[[Scheduler], Participants]
    """Returns a client whose calls end with the term of the given scheduler."""
    resolution: Callable[[MetaStore, Scheduler], ClusterResolution]
