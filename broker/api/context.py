"""What a handler may use of the node that runs it.

Each handler declares the smallest of these interfaces that it needs. A single broker (`broker.app.node.Node`)
implements all of them. On a cluster, `broker.app.request_router.RequestRouter` implements `DataContext` on every
node, and `broker.controller.controller.Controller` implements `CoordinatorContext` and `AdminContext` on the
metadata leader.

The two engines have different topic classes. A parameter `topic: Any` takes a topic that the same context returned.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Mapping, Sequence
from typing import Any, Protocol
from uuid import UUID

from broker.api.shard_calls import ShardCalls
from broker.config.broker_config import BrokerConfig
from broker.config.broker_settings import BrokerSettings, Level
from broker.coordinator.offset_participant import OffsetParticipant
from broker.coordinator.sink_offsets import SinkOffsets
from broker.groups import Groups
from broker.groups.offsets import GroupOffsets
from broker.metadata.assignment import Assignment
from broker.metadata.cluster_view import ClusterView
from broker.metadata.layout_policy import Arranged, Decision
from broker.metadata.reassignments import Progress, Targets
from broker.metadata.restored import Restored
from broker.metadata.topic import TopicView
from broker.monitoring.monitor import Monitor
from broker.net.fetch_session_cache import FetchSessionCache
from broker.net.read_ahead import Budget
from broker.replicas.raft.metadata_barrier import MetadataBarrier
from broker.replicas.transactions.participants import RangeParticipants
from broker.replicas.transactions.read_barrier import ReadBarrier
from broker.security.access import AccessControl
from broker.tiering.service import Tiering
from storage.io.clock import Scheduler
from txn.coordinator.coordinator import Coordinator
from txn.participant.partition import Partition
from txn.store import MetaStore
from wire.errors import KafkaError

Done = Callable[[KafkaError | None], None]
"""Called once: with None when the change is durable, or with the error."""


class TopicLookup(Protocol):
    """The topics that this node knows. No method blocks."""

    def __iter__(self) -> Iterator[TopicView]: ...

    def get(self, name: str) -> TopicView | None: ...

    def get_by_id(self, topic_id: UUID | None) -> TopicView | None: ...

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
    def cluster(self) -> ClusterView: ...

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


class LogStartChanges(Protocol):
    def move_log_starts(self, topic: Any, offsets: Mapping[int, int], done: Done) -> None:
        """Raise the log start offsets; `offsets` maps partition indexes to offsets."""
        ...


class DataContext(NodeContext, Protocol):
    """For handlers that read and write the ranges on this node."""

    @property
    def participants(self) -> RangeParticipants: ...

    @property
    def changes(self) -> LogStartChanges: ...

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


class CoordinatorContext(NodeContext, Protocol):
    """For handlers that run on a coordinator shard (`broker.coordinator.shard.CoordinatorShard`)."""

    @property
    def store(self) -> MetaStore: ...

    @property
    def coordinator(self) -> Coordinator: ...

    @property
    def groups(self) -> Groups: ...

    @property
    def offsets(self) -> GroupOffsets: ...

    @property
    def participant(self) -> OffsetParticipant: ...

    @property
    def sink_offsets(self) -> SinkOffsets: ...

    @property
    def metadata_barrier(self) -> MetadataBarrier: ...

    def arm_group_timer(self) -> None:
        """Call after any operation that may have changed a consumer group's next deadline."""
        ...


class TopicAdmin(TopicLookup, Protocol):
    """Creates and deletes topics."""

    def check_new(self, name: str, partitions: int, config: Mapping[str, str | None]) -> dict[str, str]:
        """Return the validated settings, or raise the KafkaError that `create` would report."""
        ...

    def create(
        self,
        name: str,
        partitions: int,
        config: Mapping[str, str | None],
        done: Callable[[TopicView | KafkaError], None],
        replication_factor: int = -1,
        assignment: Assignment = (),
        restored: Restored | None = None,
    ) -> None: ...

    def create_or_join(
        self, name: str, partitions: int, done: Callable[[TopicView | KafkaError], None]
    ) -> None:
        """Create the topic with default settings, or wait for a creation that is already in progress."""
        ...

    def delete(self, topic: Any, done: Done) -> None: ...


class TopicAlterations(Protocol):
    """Changes the partition count and the settings of an existing topic."""

    def check_growth(self, topic: Any, count: int) -> None: ...

    def grow(self, topic: Any, count: int, done: Done, assignment: Assignment = ()) -> None: ...

    def stored_config(self, topic: Any) -> dict[str, str]: ...

    def configure(self, topic: Any, config: dict[str, str], done: Done) -> None: ...


class LayoutChanges(Protocol):
    """Splits, merges and seals the ranges of a topic."""

    def split(self, topic: Any, at: Sequence[int], done: Callable[[Arranged | KafkaError], None]) -> None: ...

    def merge(
        self, topic: Any, first: int, last: int, done: Callable[[Arranged | KafkaError], None]
    ) -> None: ...

    def seal(self, topic: Any, partition: int, done: Callable[[Arranged | KafkaError], None]) -> None: ...


class LayoutAdvice(Protocol):
    def advice(self, topic: Any) -> Sequence[Decision]:
        """The splits and merges that the layout policy recommends for the current load."""
        ...


class PartitionPlacement(Protocol):
    """Moves the replicas and leaders of partitions where a client wants them."""

    def eligible_nodes(self) -> set[int]:
        """The members that are not being drained or removed. Some may be down."""
        ...

    def reassign(self, topic: Any, targets: Targets, done: Done) -> None:
        """Record validated targets, all or none. They replace those of pending reassignments.

        `done` gets INVALID_REPLICA_ASSIGNMENT if the topic would need more than `limits.ranges_per_topic` ranges.
        """
        ...

    def set_replication_factor(self, topic: Any, factor: int, done: Done) -> None:
        """Record a validated replication factor. Placement then adds or removes replicas.

        `done` gets REASSIGNMENT_IN_PROGRESS while the topic is being reassigned, split or merged.
        """
        ...

    def reassignments(self, topic: Any) -> Sequence[Progress]:
        """The topic's pending reassignments in partition order."""
        ...

    def transfer_leadership(self, partition: Partition, node: int) -> None:
        """Ask the partition's leader to hand its range to `node`. The request may be lost."""
        ...


class AdminContext(NodeContext, Protocol):
    """For handlers that change the cluster metadata. They run on the controller."""

    @property
    def store(self) -> MetaStore: ...

    @property
    def topics(self) -> TopicAdmin: ...

    @property
    def changes(self) -> TopicAlterations: ...

    @property
    def layouts(self) -> LayoutChanges: ...

    @property
    def balancer(self) -> LayoutAdvice: ...

    @property
    def partition_placement(self) -> PartitionPlacement: ...

    @property
    def tiering(self) -> Tiering: ...

    def settings_of(self, name: str) -> tuple[Level, str]: ...

    def configure_group(self, group_id: str, values: dict[str, str], done: Done) -> None: ...

    def stored_settings(self, record_key: str) -> dict[str, str]: ...

    def configure(self, level: Level, record_key: str, values: dict[str, str], done: Done) -> None: ...
