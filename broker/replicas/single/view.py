"""The `ClusterView` of a single broker: one node that leads and coordinates everything."""

from __future__ import annotations

from collections.abc import Callable, Collection, Iterable, Sequence
from typing import Protocol

from broker.config.broker_config import BrokerConfig
from broker.metadata.cluster_view import Broker, Leadership, Quorum, QuorumMember, RangeStatus, range_name
from broker.metadata.read_replica import Replica
from broker.metadata.reassignments import Progress, Targets
from broker.metadata.topic import Topic
from storage.io.clock import Scheduler
from txn.participant.partition import Partition
from txn.store import MetaStore
from wire.errors import ErrorCode, KafkaError
from wire.records.batch import BatchHeader


class SingleBroker(Protocol):
    """The state that `SingleBrokerView` reports."""

    config: BrokerConfig
    scheduler: Scheduler
    store: MetaStore
    term: int
    advertised: tuple[str, int]
    other_listeners: dict[str, tuple[str, int]]

    @property
    def topics(self) -> Iterable[Topic]: ...


class SingleBrokerView:
    """A cluster of one broker."""

    __slots__ = ("_node",)

    def __init__(self, node: SingleBroker) -> None:
        self._node = node

    @property
    def node_id(self) -> int:
        return self._node.config.node_id

    @property
    def fixed_members(self) -> bool:
        return True

    def brokers(self) -> Sequence[Broker]:
        config = self._node.config
        return (
            Broker(
                config.node_id, *self._node.advertised, config.broker_rack or None, self._node.other_listeners
            ),
        )

    def controller(self) -> int:
        return self.node_id

    def leadership(self, partition: Partition | None) -> Leadership:
        here = (self.node_id,)
        return Leadership(self.node_id, partition.log.term if partition is not None else -1, here, here)

    def leads(self, partition: Partition) -> bool:
        return True

    def has_committed_in_term(self, partition: Partition) -> bool:
        return True

    def confirm_leadership(self, partitions: Iterable[Partition], done: Callable[[], None]) -> bool:
        return False

    def became_leader_recently(self, partition: Partition) -> bool:
        return False

    def continues_deleted_topic(self, partition: Partition, header: BatchHeader) -> bool:
        return False

    def tolerates_reordering(self, partition: Partition) -> bool:
        return False

    def replica_wait(self, partition: Partition, min_insync_replicas: int) -> None:
        """Nothing to wait for: as in Kafka, the setting is capped at the replication factor."""

    def replicas(self, partition: Partition) -> Sequence[Replica]:
        return ()

    def ranges(self) -> Sequence[RangeStatus]:
        here = (self.node_id,)
        return [
            RangeStatus(range_name(topic.name, log.first, log.last), here, self.node_id, log.term)
            for topic in self._node.topics
            for log in topic.ranges
        ]

    def quorum(self) -> Quorum:
        store, now_ms = self._node.store, self._node.scheduler.now_ms()
        return Quorum(
            self._node.term, store.durable_lsn, [QuorumMember(self.node_id, True, store.lsn, now_ms, now_ms)]
        )

    def down_nodes(self) -> Collection[int]:
        return ()

    def coordinator(self, kind: int, key: str) -> int:
        return self.node_id

    def replication_factor(self, wanted: int) -> int:
        if wanted not in (-1, 1):
            raise KafkaError(
                ErrorCode.invalid_replication_factor,
                f"replication factor {wanted} is refused: there is one broker",
            )
        return 1


class FixedPlacement:
    """The `PartitionPlacement` of a single broker. The only valid assignment is the current one, so nothing moves."""

    def __init__(self, node_id: int) -> None:
        self._node_id = node_id

    def eligible_nodes(self) -> set[int]:
        return {self._node_id}

    def reassign(self, topic: Topic, targets: Targets, done: Callable[[KafkaError | None], None]) -> None:
        done(None)

    def set_replication_factor(
        self, topic: Topic, factor: int, done: Callable[[KafkaError | None], None]
    ) -> None:
        done(None)

    def reassignments(self, topic: Topic) -> Sequence[Progress]:
        return ()

    def transfer_leadership(self, partition: Partition, node: int) -> None:
        """Do nothing: this broker leads every partition."""
