"""Implements `broker.monitoring.probe.Probe`.

This is the only place where monitoring touches the engine's internals.
"""

from __future__ import annotations

from collections.abc import Collection, Iterable, Iterator, Mapping, Sequence
from typing import Protocol

from broker.api.admin.cluster import describe_nodes, describe_range
from broker.api.context import NodeContext
from broker.app.request_router import RequestRouter
from broker.config.listeners import join_address
from broker.coordinator.manager import ShardManager
from broker.metadata.cluster_view import METADATA, range_name
from broker.metadata.node_registry import NodeRegistry
from broker.monitoring.probe import TieringStats
from broker.monitoring.problems import Finding, Kind
from broker.replicas.integrity.rebuild import RebuildDriver
from broker.replicas.manager import ReplicaManager
from broker.replicas.raft.metadata_group import MetadataGroup
from broker.replicas.retention.cleanup import ReplicaCleanup
from broker.replicas.view import RangesView
from broker.tiering.service import Tiering
from txn import keys
from txn.core.stats import TransactionStats
from txn.participant.partition import Partition
from txn.store import MetaStore
from txn.transaction import State, Transaction
from wire.admin.cluster import Node as Member
from wire.admin.cluster import Range
from wire.admin.inspection import Phase


class ProbedClusterNode(Protocol):
    """The parts of a `ClusterNode` that monitoring reads."""

    node_id: int
    node: RequestRouter
    metadata: MetadataGroup
    replica_manager: ReplicaManager
    view: RangesView
    shards: ShardManager
    cleanup: ReplicaCleanup
    tiering: Tiering
    rebuilds: RebuildDriver

    @property
    def has_started(self) -> bool: ...


class ClusterProbe:
    """Reads a node's state for its `Monitor`."""

    def __init__(self, member: ProbedClusterNode) -> None:
        self.transaction_stats = TransactionStats()
        self.elections = {"metadata": 0, "range": 0}
        self._member = member

    def cluster_id(self) -> str:
        return self._node().cluster_id

    def controller(self) -> int:
        return self._node().cluster.controller()

    def nodes(self) -> Sequence[Member]:
        node = self._node()
        return describe_nodes(node.cluster, NodeRegistry(self._metadata(), node.scheduler.now_ms))

    def down_nodes(self) -> Collection[int]:
        return self._node().cluster.down_nodes()

    def node_at(self, address: str) -> int | None:
        for one in self._node().cluster.brokers():
            if address in (join_address(one.host, one.port), f"{one.host}:{one.port}"):
                return one.id
        return next((one.id for one in self.nodes() if one.address == address), None)

    def ranges(self) -> Sequence[Range]:
        return [describe_range(one) for one in self._node().cluster.ranges()]

    def topics(self) -> Iterator[tuple[str, Sequence[Partition]]]:
        return ((topic.name, topic.partitions) for topic in self._node().topics)

    def leads(self, partition: Partition) -> bool:
        return self._node().cluster.leads(partition)

    def open_transactions(self) -> Iterator[Transaction]:
        for shard in self._member.shards:
            found = {*shard.coordinator.open_transactions(), *shard.coordinator.committing}
            yield from (one for one in found if one.state not in (State.COMMITTED, State.ABORTED))

    def uncollected_records(self) -> tuple[int, int]:
        stores = [shard.store for shard in self._member.shards]
        return sum(one.count(keys.TXNS) for one in stores), sum(
            one.count(keys.PENDING_OFFSETS) for one in stores
        )

    def committed_offsets(self) -> Iterator[tuple[str, str, int, int]]:
        for shard in self._member.shards:
            for group in shard.offsets.group_ids():
                for (topic, index), committed in shard.offsets.all_committed(group):
                    yield group, topic, index, committed.offset

    def _node(self) -> NodeContext:
        return self._member.node

    def _metadata(self) -> MetaStore:
        return self._member.metadata.view

    def phase(self) -> Phase:
        return "serving" if self._member.has_started else "starting"

    def elections_won(self) -> Mapping[str, int]:
        return self.elections

    def tiering_stats(self) -> TieringStats:
        return self._member.tiering.stats()

    def ranges_at_risk(self) -> Sequence[Range]:
        view = self._member.view
        if view.down_nodes():
            return self.ranges()
        return [describe_range(one) for one in (*view.metadata_status(), *view.summaries.degraded())]

    def faults(self) -> Iterator[Finding]:
        node = f"node {self._member.node_id}"
        if self._member.replica_manager.disk_guard.is_full:
            yield _disk_full(node)
        yield from _cleanup_failures(node, self._member.cleanup.cleaner.problems)
        yield from self._member.tiering.findings()
        yield from self._rebuilds(node)
        for hosted in self._member.replica_manager.faulty():
            if hosted.damage is not None:
                subject = (
                    f"{range_name(hosted.record.topic, hosted.record.first, hosted.record.last)} on {node}"
                )
                if len(hosted.record.holders) == 1:
                    message = f"the only replica of range {subject} is damaged: {hosted.damage}"
                    yield Finding(Kind.REPLICA_LOST, subject, message)
                    continue
                yield Finding(
                    Kind.REPLICA_DAMAGED,
                    subject,
                    f"the replica of range {subject} is damaged: {hosted.damage}",
                )
            elif hosted.has_failed:
                record, failure = (
                    hosted.record,
                    hosted.replica.failure if hosted.replica is not None else None,
                )
                reason = failure.message if failure is not None else "its files cannot be opened"
                yield _failed_replica(node, record.topic, record.first, record.last, reason)

    def _rebuilds(self, node: str) -> Iterator[Finding]:
        rebuilds = self._member.rebuilds
        lost = rebuilds.without_source
        for group in sorted(lost):
            record = self._member.replica_manager.record(group)
            name = f"range {range_name(record.topic, record.first, record.last)}" if record else METADATA
            yield Finding(
                Kind.REPLICA_LOST,
                f"{name.removeprefix('range ')} on {node}",
                f"{node} lost its replica of {name}, and too few intact replicas are left to rebuild it from",
            )
        if count := len(rebuilds.groups) - len(lost):
            silent = "".join(f"; node {other} does not answer" for other in rebuilds.silent_nodes)
            yield Finding(
                Kind.REPLICA_REBUILDING,
                node,
                f"{node} is rebuilding {count} replica(s) from its peers{silent}",
            )
        if (repair := rebuilds.recent_repair) is not None:
            yield Finding(Kind.DATA_REPAIRED, node, f"{node} has repaired {repair}")


def _failed_replica(node: str, topic: str, first: int, last: int, reason: str | None) -> Finding:
    subject = f"{range_name(topic, first, last)} on {node}"
    return Finding(Kind.REPLICA_FAILED, subject, f"the replica of range {subject} takes no writes: {reason}")


def _disk_full(node: str) -> Finding:
    return Finding(
        Kind.DISK_FULL, node, f"{node} refuses records because its disk is full, except for its reserve"
    )


def _cleanup_failures(node: str, reasons: Iterable[str]) -> Iterator[Finding]:
    return (Finding(Kind.CLEANUP_FAILED, f"{node}: {reason}", f"on {node}, {reason}") for reason in reasons)
