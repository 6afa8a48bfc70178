"""A read-only view of a node for its `Monitor` and its metrics.

This is the only place where monitoring touches the engine's internals.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from typing import Protocol
from uuid import UUID

from msgspec.structs import replace

from broker.config.listeners import DEFAULT_LISTENER
from broker.controller.link import ControllerLink
from broker.coordinator.manager import ShardManager
from broker.groups import group_views
from broker.groups.messages import SHARE_TYPE
from broker.metadata.cluster_view import METADATA, RangeStatus, on_listener, range_name
from broker.metadata.node_registry import NodeRecord, NodeRegistry, NodeState
from broker.monitoring.problems import Finding, Kind
from broker.replicas.integrity.rebuild import RebuildDriver
from broker.replicas.manager import ReplicaManager
from broker.replicas.raft.metadata_group import MetadataGroup
from broker.replicas.raft.peer_links import PeerLinks
from broker.replicas.retention.cleanup import ReplicaCleanup
from broker.replicas.topics import RangeTopics
from broker.replicas.view import RangesView
from broker.tiering.service import Tiering
from storage.io.clock import Scheduler
from txn import keys
from txn.core.stats import TransactionStats
from txn.participant.partition import Partition
from txn.records import State
from txn.transaction import Transaction
from wire.addresses import join_address
from wire.admin.cluster import LayoutChange, Range
from wire.admin.cluster import Node as Member


class ProbedClusterNode(Protocol):
    """The parts of a `ClusterNode` that monitoring reads."""

    links: PeerLinks
    controller: ControllerLink
    topics: RangeTopics
    metadata: MetadataGroup
    replica_manager: ReplicaManager
    view: RangesView
    shards: ShardManager
    cleanup: ReplicaCleanup
    tiering: Tiering
    rebuilds: RebuildDriver

    def cluster_id(self) -> str: ...


class Probe:
    """Reads a node's state. No method blocks, and each works in every phase."""

    def __init__(self, member: ProbedClusterNode, scheduler: Scheduler) -> None:
        self.transaction_stats = TransactionStats()
        self.elections = {"metadata": 0, "range": 0}
        """How often this node became a leader, by kind of Raft group."""
        self.cluster_id = member.cluster_id
        self.view = member.view
        self.replicas = member.replica_manager
        self.tiering = member.tiering
        self._member = member
        self._scheduler = scheduler

    def nodes(self) -> Sequence[Member]:
        return describe_nodes(self.view, NodeRegistry(self._member.metadata.view, self._scheduler.now_ms))

    def node_at(self, address: str) -> int | None:
        """The id of the node that clients reach at HOST:PORT."""
        for one in self.view.brokers():
            if address in (join_address(one.host, one.port), f"{one.host}:{one.port}"):
                return one.id
        return next((one.id for one in self.nodes() if one.address == address), None)

    def ranges(self) -> Sequence[Range]:
        return [describe_range(one) for one in self.view.ranges()]

    def changes(self) -> Sequence[LayoutChange]:
        """The cluster's unfinished layout changes, if this node is the controller."""
        controller = self._member.controller.local
        return controller.changes() if controller is not None else ()

    def topics(self) -> Iterator[tuple[str, Sequence[Partition]]]:
        """Every topic's name and partitions, including partitions without a replica here."""
        return ((topic.name, topic.partitions) for topic in self._member.topics)

    def open_transactions(self) -> Iterator[Transaction]:
        """The undecided transactions that this node coordinates."""
        for coordinator in self._member.shards.coordinators():
            yield from (one for one in coordinator.table if one.state not in (State.COMMITTED, State.ABORTED))

    def awaited_votes(self, transaction: Transaction) -> tuple[list[tuple[str, int]], list[str]]:
        """The partitions and the consumer groups whose votes one of `open_transactions` waits for."""
        shards, topics = self._member.shards, self._member.topics
        missing = [
            scope for one in shards.coordinators() for scope in one.protocol.missing_votes(transaction)
        ]
        partitions = [
            (topic.name, index)
            for scope in missing
            if scope.id > 0 and (topic := topics.get_by_id(UUID(bytes=scope.topic_id))) is not None
            for index in range(scope.first, scope.last + 1)
            if (topic.name, index) in transaction.partitions
        ]
        ids = {scope.id for scope in missing}
        return partitions, [
            one for one in transaction.groups if keys.shard_participant(shards.number_of(one)) in ids
        ]

    def uncollected_records(self) -> tuple[int, int]:
        """How many transaction records and pending offsets this node's coordinator shards still store."""
        shards = self._member.shards
        headers = sum(len(one.table.by_key) for one in shards.coordinators())
        return headers, sum(one.store.count(keys.PENDING_OFFSETS) for one in shards)

    def has_queues(self) -> bool:
        return any(shard.queues.groups for shard in self._member.shards)

    def consumed_topics(self) -> Iterator[tuple[str, str, dict[int, int]]]:
        """(group, topic, committed offsets by partition) for the consumer groups that this node coordinates.

        A topic counts if the group has an offset in it or subscribes to it.
        """
        for shard in list(self._member.shards):
            for group in [
                one.group_id for one in group_views.all_groups(shard) if one.group_type != SHARE_TYPE
            ]:
                described = shard.groups.describe(group)
                subscribed = group_views.subscribed_topics(described) if described is not None else None
                topics: dict[str, dict[int, int]] = {
                    topic: {} for topic in subscribed or () if shard.topics.get(topic) is not None
                }
                for (topic, index), committed in shard.offsets.all_committed(group):
                    topics.setdefault(topic, {})[index] = committed.offset
                for topic, offsets in topics.items():
                    yield group, topic, offsets

    def ranges_at_risk(self) -> Sequence[RangeStatus]:
        """The Raft groups that may be leaderless or under-replicated. Cheap while the cluster is healthy."""
        view = self.view
        return view.ranges() if view.down_nodes() else [*view.metadata_status(), *view.summaries.degraded()]

    def faults(self) -> Iterator[Finding]:
        """The problems that only the engine can see, such as a failed log."""
        node = f"node {self.view.node_id}"
        if self.replicas.disk_guard.is_full:
            yield Finding(
                Kind.DISK_FULL,
                node,
                f"{node} refuses records because its disk is full, except for its reserve",
            )
        for problem in self._member.cleanup.problems:
            yield Finding(Kind.CLEANUP_FAILED, f"{node}: {problem}", f"on {node}, {problem}")
        yield from self._member.links.findings()
        yield from self.tiering.findings()
        yield from self._rebuilds(node)
        if (damage := self._member.metadata.log.replica.damage) is not None:
            subject = f"{METADATA} on {node}"
            yield Finding(Kind.REPLICA_DAMAGED, subject, f"the replica of {subject} is damaged: {damage}")
        for hosted in self.replicas.faulty():
            subject = f"{hosted.name} on {node}"
            if hosted.damage is not None:
                is_only = len(hosted.record.holders) == 1
                message = (
                    f"the {'only ' if is_only else ''}replica of range {subject} is damaged: {hosted.damage}"
                )
                yield Finding(Kind.REPLICA_LOST if is_only else Kind.REPLICA_DAMAGED, subject, message)
            elif hosted.has_failed:
                failure = hosted.replica.failure if hosted.replica is not None else None
                reason = failure.message if failure is not None else "its files cannot be opened"
                yield Finding(
                    Kind.REPLICA_FAILED, subject, f"the replica of range {subject} takes no writes: {reason}"
                )

    def _rebuilds(self, node: str) -> Iterator[Finding]:
        rebuilds = self._member.rebuilds
        lost = rebuilds.without_source
        for group in sorted(lost):
            record = self.replicas.record(group)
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
        elif rebuilds.awaits_metadata and not lost:
            yield Finding(Kind.REPLICA_REBUILDING, node, f"{node} is finding out which replicas it has lost")
        if (repair := rebuilds.recent_repair) is not None:
            yield Finding(Kind.DATA_REPAIRED, node, f"{node} has repaired {repair}")


def default_records(view: RangesView) -> dict[int, NodeRecord]:
    """Return default records for the nodes in the view, which the registry may not contain."""
    holders = {node for one in view.ranges() for node in one.replicas}
    found = dict.fromkeys(holders, NodeRecord(NodeState.UP.value))
    for one in view.brokers():
        found[one.id] = NodeRecord(NodeState.UP.value, join_address(one.host, one.port), rack=one.rack or "")
    return found


def describe_nodes(view: RangesView, registry: NodeRegistry) -> list[Member]:
    """The cluster's members, including those that are not in the registry yet."""
    nodes, away = default_records(view) | registry.all(), view.down_nodes()
    return [
        Member(
            id=number,
            address=one.address,
            peer=one.peer,
            rack=one.rack,
            state=one.state,
            away=number in away,
            dead=one.dead and number in away,
            since_ms=one.since_ms,
        )
        for number, one in sorted(nodes.items())
        if one.node_state is not NodeState.REMOVED
    ]


def nodes_on_listener(nodes: Sequence[Member], view: RangesView, listener: str) -> tuple[Member, ...]:
    """The members as a client of this listener reaches them. Their records hold the default listener's addresses."""
    if listener == DEFAULT_LISTENER:
        return tuple(nodes)
    addresses = {one.id: join_address(one.host, one.port) for one in on_listener(view.brokers(), listener)}
    return tuple(replace(one, address=addresses.get(one.id, "")) for one in nodes)


def describe_range(one: RangeStatus) -> Range:
    """The wire form of a range's status."""
    return Range(
        name=one.name,
        replicas=one.replicas,
        leader=one.leader,
        epoch=one.epoch,
        learners=one.learners,
        lag=dict(one.lag),
        out_of_sync=tuple(sorted(one.out_of_sync)),
        wanted=one.wanted,
    )
