"""A node's part in a snapshot: the ends and exclusions of the ranges that it leads, and the offsets in its shards.

A transaction that the snapshot excludes may commit before the range is asked, and the range then forgets where it
wrote. A *watch* begins before the pause and keeps those offsets.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Callable, Iterator
from contextlib import ExitStack
from dataclasses import dataclass, field
from itertools import chain, islice
from typing import Any, Final, Protocol
from urllib.parse import unquote
from uuid import UUID

from broker.coordinator.manager import ShardManager
from broker.coordinator.shard import CoordinatorShard
from broker.groups.pending_offsets import stored_offset
from broker.peers.snapshots import (
    CaptureRequest,
    Cut,
    RangeEnds,
    RangeEndsRequest,
    ShardState,
    ShardStateRequest,
    Unwatch,
    Watching,
    WatchRequest,
)
from broker.peers.transactions import Ack
from broker.queues.share_partition import SharePartition
from broker.replicas.raft.metadata_barrier import MetadataBarrier
from broker.replicas.retention.cleanup import ReplicaCleanup
from broker.replicas.retention.cleanup_log import ReplicaLog
from broker.snapshots.calls import random_id, serve, unavailable
from broker.snapshots.pauses import ShardPauses
from broker.tiering.records import RemoteRecord
from broker.tiering.service import Tiering
from raftish.net.rpc import RpcEndpoint
from raftish.tasks import Future, TaskScope, completion, gather, next_iteration
from storage.io.clock import Scheduler, Timer
from storage.log.transactions import Writes
from storage.tiered.backups import OwnedOffset
from txn import keys
from txn.store import MetaStore, Record
from wire.admin.snapshots import PartitionSnapshot

LEASE_MS: Final = 30_000
"""A watch ends when the controller has not mentioned it for this long."""
PAGE_RECORDS: Final = 1_000
RANGES_PER_ITERATION: Final = 100
BACKED_UP_PREFIXES: Final = (keys.GROUPS, keys.SINKS, keys.SHARE_PARTITIONS)


class WatchingNode(Protocol):
    """What `Watches` needs from the `ClusterNode`."""

    rpc: RpcEndpoint
    tasks: TaskScope
    metadata_barrier: MetadataBarrier
    shards: ShardManager
    cleanup: ReplicaCleanup
    tiering: Tiering


class WatchedRange:
    """One range, from before the pause until the watch ends.

    Attributes:
        starts: By partition, the earliest offset and the local log start offset when the watch began.
        remote: The topic's remote log at that time.
        partitions: The range's part of the snapshot, once `apply` has run.
        pin: Closing it lets retention and compaction change the files again.
    """

    def __init__(self, log: ReplicaLog, remote: RemoteRecord | None, *, pins_files: bool) -> None:
        self.log = log
        self.remote = remote
        served = (log.owner.partitions[number] for number in log.partition_numbers())
        self.starts = {one.index: (one.earliest_offset, one.log_start_offset) for one in served}
        self.partitions: list[PartitionSnapshot] = []
        self.pin = ExitStack()
        if pins_files:
            self.pin.enter_context(log.deleter.pinned())
        self._resolved: list[Writes] = []
        log.replica.transactions.observers[self] = self._resolved.append

    def close(self) -> None:
        self.log.replica.transactions.observers.pop(self, None)
        self.pin.close()

    async def apply(self, cut: Cut) -> None:
        """Set `partitions`. Raises KafkaError."""
        log = self.log
        self._check_leader()
        await completion(log.replica.when_replicated)
        self._check_leader()
        if self.partitions:
            return
        excluded: defaultdict[int, list[tuple[int, int, int]]] = defaultdict(list)
        for is_resolved, found in (
            (True, self._resolved),
            (False, log.replica.transactions.unresolved_writes()),
        ):
            for (producer_id, _, txn_seq), writes in found:
                if writes and txn_seq in cut.in_doubt:
                    raise unavailable(
                        f"a transaction in {log.topic} is in doubt until all its participants answer"
                    )
                if cut.excludes(txn_seq, is_resolved=is_resolved):
                    for number, offsets in writes.items():
                        stretches = zip(offsets[::2], offsets[1::2], strict=True)
                        excluded[number] += [(producer_id, first, last) for first, last in stretches]
        del log.replica.transactions.observers[self]
        self.partitions = [self._partition(number, excluded[number]) for number in log.partition_numbers()]

    def _check_leader(self) -> None:
        log = self.log
        is_watched = self.partitions or self in log.replica.transactions.observers
        if not (is_watched and log.is_open and log.leads) or log.replica.is_retired:
            raise unavailable(f"{log.hosted.record.name} has a new leader, or was split or merged")

    def _partition(self, number: int, excluded: list[tuple[int, int, int]]) -> PartitionSnapshot:
        partition = self.log.partition(number)
        end = partition.high_watermark
        if not excluded:
            return PartitionSnapshot(number, end, end, ())
        stable = min(first for _, first, _ in excluded)
        aborted = partition.transactions.aborted_within(stable, end - 1)
        return PartitionSnapshot(number, stable, end, tuple(sorted({*excluded, *aborted})))


@dataclass(slots=True, eq=False)
class Watch:
    """One snapshot on one node. `ranges` is by Raft group."""

    request: WatchRequest
    token: int
    lease: Timer
    ranges: dict[int, WatchedRange] = field(default_factory=dict)
    on_end: ExitStack = field(default_factory=ExitStack)
    captured: Iterator[tuple[str, Record]] | None = None
    page: tuple[int, list[tuple[str, Record]]] | None = None
    """The number and the records of the last page that was read from `captured`. Its request may be repeated."""
    cut: Cut | None = None


class Watches:
    """Answers the controller's requests about snapshots. It has no state and no timer while none is being taken."""

    def __init__(self, scheduler: Scheduler, node: WatchingNode, new_uuid: Callable[[], UUID]) -> None:
        self._scheduler = scheduler
        self._node = node
        self._new_uuid = new_uuid
        self._pauses = ShardPauses(scheduler, node.rpc, node.tasks, node.shards, new_uuid)
        self._watches: dict[int, Watch] = {}
        serve(node.rpc, node.tasks, WatchRequest, self._watch)
        serve(node.rpc, node.tasks, CaptureRequest, self._capture)
        serve(node.rpc, node.tasks, RangeEndsRequest, self._range_ends)
        serve(node.rpc, node.tasks, ShardStateRequest, self._shard_state)
        node.rpc.on(Unwatch, lambda _, message: self.end(message.snapshot))

    def renewed(self, snapshot: int) -> Watch:
        """Return a watch and extend its lease. Raises KafkaError if it has ended."""
        watch = self._watches.get(snapshot)
        if watch is None:
            raise unavailable("the node has restarted, or the snapshot has expired")
        watch.lease.cancel()
        watch.lease = self._scheduler.call_later(LEASE_MS, self.end, snapshot)
        return watch

    def end(self, snapshot: int) -> None:
        watch = self._watches.pop(snapshot, None)
        if watch is not None:
            watch.lease.cancel()
            watch.on_end.close()
            for watched in watch.ranges.values():
                watched.close()

    def close(self) -> None:
        for snapshot in list(self._watches):
            self.end(snapshot)

    async def _watch(self, request: WatchRequest) -> Watching:
        node, snapshot = self._node, request.snapshot
        if snapshot not in self._watches:
            lease = self._scheduler.call_later(LEASE_MS, self.end, snapshot)
            self._watches[snapshot] = Watch(request, random_id(self._new_uuid), lease)
        watch, is_backup = self._watches[snapshot], request.groups is None
        if is_backup:
            # The manifests must not be older than the record that suspends the deletion of objects.
            await node.metadata_barrier.catch_up()
        await self.loaded_shards(request.shards)
        for count, group in enumerate(request.ranges, 1):
            log = node.cleanup.log_of_group(group)
            if log is None or not log.leads or self._watches.get(snapshot) is not watch:
                name = log.hosted.record.name if log is not None else "a range"
                raise unavailable(f"{name} is electing a leader")
            if group not in watch.ranges:
                remote = node.tiering.catalog.records.get(log.topic_id)
                watch.ranges[group] = WatchedRange(log, remote, pins_files=is_backup)
            if count % RANGES_PER_ITERATION == 0:
                await next_iteration(self._scheduler)
        return Watching(watch.token)

    async def loaded_shards(self, numbers: list[int]) -> list[CoordinatorShard]:
        """Return these shards, after a short wait for those that are loading. Raises KafkaError."""
        await gather(self._loaded(number) for number in numbers if self._node.shards.get(number) is None)
        return self._pauses.serving(numbers)

    def _loaded(self, number: int) -> Future[Any]:
        found: Future[Any] = Future()
        self._node.shards.when_found(number, found.set_result)
        return found

    async def _capture(self, request: CaptureRequest) -> Ack:
        for watch in filter(None, map(self._watches.get, request.snapshots)):
            if watch.captured is None:
                shards = self._pauses.serving(watch.request.shards)
                watch.captured = chain(*(_records(shard.store, watch.request.groups) for shard in shards))
        return Ack()

    async def _range_ends(self, request: RangeEndsRequest) -> RangeEnds:
        watch = self.renewed(request.snapshot)
        if watch.token != request.token:
            raise unavailable("the node has restarted")
        watch.cut = request.cut
        ranges = list(watch.ranges.values())
        for first in range(0, len(ranges), RANGES_PER_ITERATION):
            await gather(one.apply(request.cut) for one in ranges[first : first + RANGES_PER_ITERATION])
        return RangeEnds({group: one.partitions for group, one in watch.ranges.items()})

    async def _shard_state(self, request: ShardStateRequest) -> ShardState:
        watch = self.renewed(request.snapshot)
        if watch.captured is None or watch.cut is None:
            raise unavailable("the node has restarted")
        # The controller asks for one page after the other, and ignores the response to a late copy of a request.
        if watch.page is None or watch.page[0] < request.page:
            watch.page = request.page, list(islice(watch.captured, PAGE_RECORDS))
        records, groups = watch.page[1], watch.request.groups
        state = ShardState([], {}, has_more=len(records) == PAGE_RECORDS)
        for key, record in records:
            if key.startswith(keys.SINKS):
                state.sinks[unquote(key.removeprefix(keys.SINKS))] = record.value
                continue
            if key.startswith(keys.SHARE_PARTITIONS):
                state.offsets.append(self._share_partition(key, record, watch.cut))
                continue
            if key.startswith(keys.PENDING_OFFSETS):
                (_, _, txn_seq), group, _, _ = keys.parse_pending_offset(key)
                is_wanted = groups is None or group in groups
                if is_wanted and txn_seq in watch.cut.in_doubt:
                    raise unavailable(f"a transaction with offsets of group {group!r} is in doubt")
                is_included = is_wanted and not watch.cut.excludes(txn_seq, is_resolved=False)
            else:
                group, rest = keys.parse_group(key)
                is_included = rest.startswith(keys.OFFSET_PART)
            if is_included:
                one, at = stored_offset(record.value), keys.parse_partition(key)
                state.offsets.append(OwnedOffset(group, *at, one.offset, one.metadata, one.owner))
        return state

    def _share_partition(self, key: str, record: Record, cut: Cut) -> OwnedOffset:
        """Return a share-partition with the acknowledgements of exactly the included transactions."""
        group, partition = keys.parse_share_partition(key)
        records = SharePartition(*record.value)
        for transaction in records.transactions():
            if transaction[2] in cut.in_doubt:
                raise unavailable(f"a transaction with acknowledgements of group {group!r} is in doubt")
            if not cut.excludes(transaction[2], is_resolved=False):
                records.commit(transaction)
        (shard,) = self._pauses.serving([self._node.shards.number_of(group)])
        owner, runs = shard.share_group_owner(group) or "", [run[:3] for run in records.stored()]
        return OwnedOffset(group, *partition, records.start_offset, "", owner, runs)


def _records(store: MetaStore, groups: list[str] | None) -> Iterator[tuple[str, Record]]:
    """Capture the records that a snapshot may need, with the pending offsets last and in the order of the shard's log.

    Commits wait for this call, so a backup's records are selected only as the result is read.
    """
    pending = sorted(store.scan(keys.PENDING_OFFSETS), key=lambda found: found[1].value[3])
    if groups is not None:
        return chain([one for group in groups for one in store.scan(keys.group_offsets(group))], pending)
    records = store.copy_records().items()
    return chain((one for one in records if one[0].startswith(BACKED_UP_PREFIXES)), pending)
