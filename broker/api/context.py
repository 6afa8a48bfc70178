"""What a handler may use of the node that runs it.

A handler gets the `Controller`, a `CoordinatorShard`, or the node's `RequestRouter`, as `broker.api.table` says. All
three are a `NodeContext`. The other interfaces describe the router, which is in a higher layer than the handlers.
"""

from __future__ import annotations

from collections.abc import Iterator
from typing import Any, Protocol
from uuid import UUID

from broker.api.shard_calls import ShardCalls
from broker.config.broker_config import BrokerConfig
from broker.config.broker_settings import BrokerSettings
from broker.health.monitor import Monitor
from broker.net.fetch_session_cache import FetchSessionCache
from broker.net.read_ahead import Budget
from broker.replicas.retention.log_starts import LogStarts
from broker.replicas.topics import ReplicatedTopic
from broker.replicas.transactions.participants import RangeParticipants
from broker.replicas.transactions.read_barrier import ReadBarrier
from broker.replicas.view import RangesView
from broker.security.access import AccessControl
from broker.tiering.service import Tiering
from storage.io.clock import Scheduler
from txn.participant.partition import Partition


class TopicLookup(Protocol):
    """The topics that this node knows. No method blocks."""

    def __iter__(self) -> Iterator[ReplicatedTopic]: ...

    def get(self, name: str) -> ReplicatedTopic | None: ...

    def get_by_id(self, topic_id: UUID | None) -> ReplicatedTopic | None: ...

    def partition(self, topic: Any, index: int) -> Partition:
        """Return a partition. Raises KafkaError(UNKNOWN_TOPIC_OR_PARTITION) if it or `topic` does not exist."""
        ...


class NodeContext(Protocol):
    """What every node can answer from: its settings and its view of the cluster."""

    @property
    def config(self) -> BrokerConfig:
        """The settings in force, dynamic changes included."""
        ...

    @property
    def settings(self) -> BrokerSettings: ...

    @property
    def scheduler(self) -> Scheduler: ...

    @property
    def cluster_id(self) -> str: ...

    @property
    def cluster(self) -> RangesView: ...

    @property
    def topics(self) -> TopicLookup: ...


class ShardsContext(NodeContext, Protocol):
    """For handlers whose requests may concern several coordinator shards."""

    @property
    def shards(self) -> ShardCalls: ...


class MonitoredContext(ShardsContext, Protocol):
    """For handlers that report on the node itself."""

    @property
    def monitor(self) -> Monitor: ...

    @property
    def tiering(self) -> Tiering: ...


class DataContext(NodeContext, Protocol):
    """For handlers that read and write the ranges on this node."""

    @property
    def participants(self) -> RangeParticipants: ...

    @property
    def changes(self) -> LogStarts: ...

    @property
    def read_ahead_budget(self) -> Budget: ...

    @property
    def fetch_sessions(self) -> FetchSessionCache: ...

    @property
    def access(self) -> AccessControl: ...

    @property
    def tiering(self) -> Tiering: ...

    @property
    def read_barrier(self) -> ReadBarrier: ...
