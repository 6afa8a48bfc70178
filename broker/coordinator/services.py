"""What the coordinator shards of one node share."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass, field
from uuid import UUID

from broker.config.broker_settings import BrokerSettings
from broker.coordinator.producer_ids import ProducerIds
from broker.groups.consumer.topics import TopicAccess
from broker.queues.logs import LogClient
from broker.replicas.raft.metadata_barrier import MetadataBarrier
from broker.replicas.topics import RangeTopics
from broker.replicas.transactions.exchange import Exchange
from broker.replicas.view import RangesView
from raftish.net.rpc import RpcEndpoint
from txn.core.stats import TransactionStats
from txn.ledger import Ledger


@dataclass(frozen=True, slots=True, kw_only=True)
class NodeServices:
    """The parts of a node that its shards use. They live as long as the process."""

    settings: BrokerSettings
    topics: RangeTopics
    cluster: RangesView
    cluster_id: Callable[[], str]
    metadata_barrier: MetadataBarrier
    lacks_deletion: Callable[[], bool]
    """Returns whether a peer has reported the deletion of a topic that this node has yet to apply."""
    topic_access: TopicAccess
    may_read: Callable[[str, str, str], bool]
    """See `Authorizer.may_read`."""
    ledger: Ledger
    new_uuid: Callable[[], UUID]
    rpc: RpcEndpoint
    stats: TransactionStats
    producer_ids: ProducerIds
    routes: Exchange
    queue_logs: LogClient
    shard_of: Callable[[str], int]
    """Returns the shard of a transactional id, a sink or a consumer group."""
    shard_leader: Callable[[int], int | None]
    loaded: set[int] = field(default_factory=set)
    """The shards that this process has loaded so far."""
