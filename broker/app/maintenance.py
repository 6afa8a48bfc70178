"""Builds the background work on a node's replicas: retention, compaction, tiering, repair, moves and load reports."""

from __future__ import annotations

from typing import Protocol

from broker.app.cluster_membership import ClusterMembership
from broker.app.consensus import Consensus
from broker.app.environment import Environment
from broker.controller.link import ControllerLink
from broker.coordinator.trimming import find_shard_gap
from broker.metadata.records import RangeRecord
from broker.replicas.changes import NodeChanges
from broker.replicas.integrity.rebuild import RebuildDriver
from broker.replicas.integrity.repair import ReplicaRepair
from broker.replicas.integrity.scrubber import Scrubber
from broker.replicas.leaderships import Leaderships
from broker.replicas.loads import LoadReports
from broker.replicas.manager import ReplicaManager
from broker.replicas.raft.metadata_barrier import MetadataBarrier
from broker.replicas.range_membership import RangeMembership
from broker.replicas.retention.cleanup import ReplicaCleanup
from broker.replicas.retention.log_starts import LogStarts
from broker.replicas.retention.tiering import ClusterEngine
from broker.replicas.seals import SealHandler
from broker.replicas.topics import RangeTopics
from broker.replicas.view import RangesView
from broker.tiering.service import Tiering
from raftish.net.rpc import RpcEndpoint
from raftish.tasks import TaskScope
from storage.log.replicated.replica import RangeReplica


class MaintainedNode(Protocol):
    """What `Maintenance` needs from the `ClusterNode`."""

    rpc: RpcEndpoint
    changes: NodeChanges
    consensus: Consensus
    membership: ClusterMembership
    metadata_barrier: MetadataBarrier
    controller: ControllerLink
    topics: RangeTopics
    replica_manager: ReplicaManager
    view: RangesView
    leaderships: Leaderships

    def cluster_id(self) -> str: ...


class Maintenance:
    """Runs from its construction until `close`."""

    def __init__(self, env: Environment, node: MaintainedNode) -> None:
        disk, scheduler, config = env.disk, env.scheduler, env.config
        rpc, topics, replicas, controller = node.rpc, node.topics, node.replica_manager, node.controller
        self._tasks = TaskScope()

        self.log_starts = LogStarts(
            scheduler,
            topics,
            replicas.replica_of,
            replicas.deleter_of,
            controller.send,
            self._on_log_start_moved,
        )
        self.cleanup = ReplicaCleanup(
            disk, scheduler, topics, replicas, self.log_starts, env.compaction_worker
        )
        engine = ClusterEngine(
            topics,
            self.cleanup,
            self.log_starts,
            node.view,
            replicas.disk_guard,
            rpc,
            cluster_id=node.cluster_id,
            controller_store=controller.local_store,
        )
        self.tiering = Tiering(engine, env.remote_workers, scheduler, config, env.new_uuid)
        topics.on_grown = self.tiering.catalog.attach

        self.rebuilds = RebuildDriver(
            disk,
            rpc,
            node.consensus.host,
            node.consensus.hard_states,
            replicas,
            node.membership.directory,
            node.metadata_barrier.catch_up,
        )
        self.repair = ReplicaRepair(
            scheduler, rpc, replicas, node.consensus.metadata, self.rebuilds, node.leaderships.resign
        )
        self._tasks.spawn(self.repair.watch_metadata(is_enabled=config.repair_damaged_replicas))
        if config.scrub_bytes_per_second:
            scrubber = Scrubber(
                disk,
                scheduler,
                replicas,
                bytes_per_second=config.scrub_bytes_per_second,
                interval_ms=config.scrub_interval_ms,
            )
            self._tasks.spawn(scrubber.run())

        SealHandler(node.changes, replicas, rpc, self._tasks)
        self.range_membership = RangeMembership(
            rpc, scheduler, replicas, node.view, node.leaderships, node.metadata_barrier, node.changes
        )
        self._load_reports = LoadReports(
            rpc,
            scheduler,
            replicas,
            interval_ms=config.layout_check_interval_ms,
            incarnation=env.new_process_id(),
            controller=node.view.controller,
            loads=controller.local_loads,
        )

    def _on_log_start_moved(self, group: int) -> None:
        self.cleanup.changed(group)

    def find_gap(self, record: RangeRecord, replica: RangeReplica) -> str | None:
        """See `ReplicaEvents.find_gap`."""
        if record.holds_shards:
            return find_shard_gap(replica)
        return self.log_starts.find_gap(record, replica)

    def close(self) -> None:
        self.repair.close()
        self.rebuilds.close()
        self.tiering.close()
        self.cleanup.close()
        self._load_reports.close()
        self.log_starts.close()
        self.range_membership.close()
        self._tasks.close()
