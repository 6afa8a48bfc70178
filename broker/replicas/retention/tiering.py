"""Connects tiered storage to the replicas and the controller."""

from __future__ import annotations

from collections.abc import Callable, Collection, Iterator, Mapping, Sequence
from uuid import UUID

from broker.metadata.cluster_view import NO_NODE
from broker.peers.ranges import CommitManifest
from broker.replicas.retention.cleanup import ReplicaCleanup
from broker.replicas.retention.cleanup_log import ReplicaLog
from broker.replicas.retention.log_starts import Done, LogStarts
from broker.replicas.topics import RangeTopics, ReplicatedTopic
from broker.replicas.view import RangesView
from raftish.net.rpc import RpcEndpoint
from storage.io.disk_guard import DiskGuard
from storage.tiered.jobs import Description
from txn.store import MetaStore


class ClusterEngine:
    """The `broker.tiering.interfaces.Engine` of a node."""

    def __init__(
        self,
        topics: RangeTopics,
        cleanup: ReplicaCleanup,
        log_starts: LogStarts,
        view: RangesView,
        disk_guard: DiskGuard,
        rpc: RpcEndpoint,
        *,
        cluster_id: Callable[[], str],
        controller_store: Callable[[], MetaStore | None],
    ) -> None:
        self._topics = topics
        self._cleanup = cleanup
        self._log_starts = log_starts
        self.cluster_id = cluster_id
        self._view = view
        self._disk_guard = disk_guard
        self.rpc = rpc
        self.controller_store = controller_store

    def commit(self, request: CommitManifest) -> None:
        if (controller := self._view.controller()) != NO_NODE:
            self.rpc.send(controller, request)

    def topic(self, topic_id: UUID) -> ReplicatedTopic | None:
        return self._topics.get_by_id(topic_id)

    def describe(self, topic: ReplicatedTopic) -> Description:
        lasts = [last for _, last in topic.groups]
        bounds = tuple(zip([0, *(last + 1 for last in lasts)], lasts, strict=False))
        # The records of a topic's ranges can go before the topic does, while a metadata snapshot is applied.
        first = self._topics.ranges.get(topic.group_of(0))
        factor = first.factor if first is not None else 1
        return Description(topic.name, topic.id, self.cluster_id(), topic.config, factor, bounds)

    def led_logs(self, topic: ReplicatedTopic) -> Iterator[ReplicaLog]:
        logs = (self._cleanup.log_of_group(group) for group, _ in topic.groups)
        return (log for log in logs if log is not None and log.leads)

    def replicas(self, log: ReplicaLog) -> Sequence[int]:
        return sorted(log.hosted.record.holders)

    def down_nodes(self) -> Collection[int]:
        return self._view.down_nodes()

    def is_disk_full(self, log: ReplicaLog) -> bool:
        full = log.hosted.record.holders.intersection(self._view.members.directory.disk_full)
        return self._disk_guard.is_full or bool(full and full.difference(self.down_nodes()))

    def move_local_starts(self, topic: ReplicatedTopic, offsets: Mapping[int, int], done: Done) -> None:
        self._log_starts.move_log_starts(topic, offsets, done, local_only=True)
