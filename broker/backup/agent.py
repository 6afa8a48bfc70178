"""Answers the controller's requests for snapshots, backups and restores, on every node."""

from __future__ import annotations

import logging
from collections import defaultdict
from collections.abc import Callable
from functools import partial
from typing import Protocol
from uuid import UUID

from broker.backup.copying import RangeCopy
from broker.backup.filling import RangeFill
from broker.backup.operations import Operation
from broker.coordinator.shard import CoordinatorShard
from broker.groups import group_views
from broker.groups.pending_offsets import Offset, PartitionId
from broker.peers.backups import (
    CopyRangeRequest,
    FillRangeRequest,
    RangeCopied,
    RangeFilled,
    RestoreShardRequest,
    Working,
)
from broker.peers.transactions import Ack
from broker.queues.share_partition import SharePartition, State
from broker.replicas.manager import ReplicaManager
from broker.snapshots.calls import serve, unavailable
from broker.snapshots.watches import WatchedRange, Watches, WatchingNode
from raftish.tasks import completion
from storage.io.clock import Scheduler
from storage.log.replicated.log_start import droppable
from storage.tiered.backups import OwnedOffset
from txn import keys
from wire.errors import ErrorCode, KafkaError

log = logging.getLogger("sealog")


class AgentNode(WatchingNode, Protocol):
    """What `BackupAgent` needs from the `ClusterNode`."""

    replica_manager: ReplicaManager


class BackupAgent:
    """Serves from its construction until `close`."""

    def __init__(self, scheduler: Scheduler, node: AgentNode, new_uuid: Callable[[], UUID]) -> None:
        self._scheduler = scheduler
        self._node = node
        self._new_uuid = new_uuid
        self._watches = Watches(scheduler, node, new_uuid)
        self._copies: dict[WatchedRange, Operation[Working, RangeCopied]] = {}
        self._fills: dict[int, Operation[Working, RangeFilled]] = {}
        """By Raft group, until the controller has polled the result."""
        serve(node.rpc, node.tasks, CopyRangeRequest, self._copy)
        serve(node.rpc, node.tasks, FillRangeRequest, self._fill)
        serve(node.rpc, node.tasks, RestoreShardRequest, self._restore_shard)

    def close(self) -> None:
        self._watches.close()

    async def _copy(self, request: CopyRangeRequest) -> Working | RangeCopied:
        watch = self._watches.renewed(request.snapshot)
        watched = watch.ranges.get(request.group)
        if watched is None or not watched.partitions:
            raise unavailable("the node has restarted")
        if self._node.replica_manager.disk_guard.is_full and any(
            droppable(one.log.replica) for one in watch.ranges.values() if one.log.deleter.is_pinned
        ):
            raise KafkaError(
                ErrorCode.kafka_storage_error, "the disk is full, so expired segments cannot be kept"
            )
        copy = RangeCopy(request, watched, self._node.tiering.workers, self._new_uuid)
        operation = self._copies.get(watched)
        if operation is None:
            operation = self._copies[watched] = Operation(self._scheduler, Working(0))
            watch.on_end.callback(self._copies.pop, watched)
            watch.on_end.callback(self._node.tasks.spawn(operation.run(copy.run)).cancel)
        if operation.result is None:
            copy.check_open()  # A closed replica never calls the copy back.
        return await operation.poll()

    async def _fill(self, request: FillRangeRequest) -> Working | RangeFilled:
        node, group = self._node, request.group
        operation = self._fills.get(group)
        if operation is None:
            log = node.cleanup.log_of_group(group)
            if log is None or not log.leads:
                raise unavailable("a restored range is electing a leader")
            operation = self._fills[group] = Operation(self._scheduler, Working(0))
            node.tasks.spawn(operation.run(RangeFill(request, log, node.tiering, self._scheduler).run))
        try:
            return await operation.poll()
        finally:
            if operation.result is not None:
                self._fills.pop(group, None)

    async def _restore_shard(self, request: RestoreShardRequest) -> Ack:
        # Offset expiry deletes the offsets of topics that this node does not know.
        await self._node.metadata_barrier.catch_up()
        (shard,) = await self._watches.loaded_shards([request.shard])
        store, now_ms = shard.store, self._scheduler.now_ms()
        by_group: defaultdict[str, dict[PartitionId, Offset]] = defaultdict(dict)
        for one in request.offsets:
            is_queue = one.group in shard.groups.share.groups
            if is_queue != (one.share_runs is not None) and group_views.describe(shard, one.group):
                log.warning(
                    "an offset of group %r is not restored, because it is of another type now", one.group
                )
                continue
            if one.share_runs is not None:
                _restore_share_partition(shard, one, one.share_runs)
                continue
            # The old cluster's leader epochs mean nothing here.
            by_group[one.group][one.topic_id, one.partition] = Offset(one.offset, -1, one.metadata, one.owner)
        # The time until expiry starts again.
        for group, offsets in by_group.items():
            if absent := {
                at: one for at, one in offsets.items() if not store.get(keys.group_offset(group, *at))
            }:
                shard.offsets.commit(group, absent, now_ms)
        for name, record in request.sinks.items():
            shard.coordinator.multi_producer.import_sink(name, record)
        await completion(partial(store.when_durable, store.lsn))
        return Ack()


def _restore_share_partition(shard: CoordinatorShard, one: OwnedOffset, runs: list[list[int]]) -> None:
    shard.groups.share.ensure(one.group, one.owner)
    if not shard.share_settings(one.group).dead_letter_topic:
        # A restore of single topics brings no group settings, and archiving records would be discarded.
        runs = [[first, state if state == State.DONE else State.OPEN, count] for first, state, count in runs]
    if (one.topic_id, one.partition) not in shard.queues.of(one.group):
        shard.queues.reset(one.group, (one.topic_id, one.partition), SharePartition(runs))
