"""The range groups of this node: they follow the records of the metadata store.

    (none) -> MAKING -> HERE -> REMOVING -> (none)          FAILED: its storage has; nothing becomes of it in this life

Guarantees: a group takes part only when its place in the file of hard states and its folder are durable, in that order;
it is gone from here in the opposite one, and never because a view is behind (docs/raft.md, section 8, 2 and 3). One
range is opened per turn of the loop. A replica of a group whose record names other nodes goes on until it is told to
`depart` (`moving`).
"""

from __future__ import annotations

import logging
from collections.abc import Callable, Iterable
from enum import Enum
from functools import partial
from typing import Final

from broker.metadata.fatal import Fatal
from broker.metadata.records import FIRST_GROUP, RangeRecord, directory, first_segment
from broker.replicas.child_bootstrap import ChildBootstrap
from broker.replicas.raft.hard_states import HardStateTable
from broker.replicas.raft.min_insync import ReplicaWaiters
from broker.replicas.raft.range_group import RangeGroup
from broker.replicas.snapshot_installs import Restorable, Restores
from raftish.core.entries import HardState
from raftish.core.messages import SnapshotRequest
from raftish.host.host import Done, Host
from raftish.net.rpc import RpcEndpoint
from storage.io.clock import Scheduler
from storage.io.disk import Disk
from storage.log.replicated.ancestry import is_whole
from storage.log.replicated.install_snapshot import is_taking_over
from storage.log.replicated.log_start import ReplicaFront
from storage.log.replicated.replica import RangeReplica
from storage.log.replicated.replica_compaction import ReplicaCompaction
from storage.recovery.replica_recovery import create_replica, open_replica
from storage.segment.cache import SegmentCache
from storage.segment.files import delete_files
from storage.segment.format import CorruptLog
from storage.segment.layout import LogConfig, RangeHooks, RollEvent, TransactionalBatch
from wire.errors import KafkaError

log = logging.getLogger("sealog")

CAMPAIGN_DELAYS_MS: Final = (0, 40, 120, 300)
"""When the first leader of a new range stands for election: the other nodes may still be making it."""


class Stage(Enum):
    MAKING = "being made or opened"
    HERE = "here"
    REMOVING = "being removed"
    FAILED = "failed"


TRANSITIONS: Final = {
    Stage.MAKING: {Stage.HERE, Stage.FAILED},
    Stage.HERE: {Stage.REMOVING, Stage.FAILED},
    Stage.REMOVING: set[Stage](),
    Stage.FAILED: {Stage.REMOVING},
}


class HostedReplica:
    """One group on this node."""

    def __init__(self, number: int, record: RangeRecord) -> None:
        self.number = number
        self.record = record
        self.lsn = 0
        """As of which the record says so."""
        self.stage = Stage.MAKING
        self.range: RangeGroup | None = None
        self.replica_waiters: ReplicaWaiters | None = None
        """Created by the first write whose `min.insync.replicas` is above the majority."""
        self.front: ReplicaFront | None = None
        self.compaction: ReplicaCompaction | None = None
        self.led_since_ms = self.led_since_monotonic_ms = 0
        """Since when this node leads it, or another one does, by both clocks."""

    def move(self, stage: Stage) -> None:
        if stage not in TRANSITIONS[self.stage]:
            raise AssertionError(f"group {self.number} is {self.stage.value}, not {stage.value} next")
        self.stage = stage

    def stop_cleanup(self) -> None:
        """Nothing is dropped or written anew any more."""
        if self.front is not None:
            self.front.close()
        if self.compaction is not None:
            self.compaction.close()

    @property
    def is_coming_up(self) -> bool:
        return self.stage is Stage.MAKING

    @property
    def replica(self) -> RangeReplica | None:
        return self.range.replica if self.range is not None else None


class ReplicaManager:
    """`log_config` gives a range's limits; `on_open(group)` when there is something to serve from;
    `on_gone(group)` when there is not any more, though the range is; `on_progress(group, partitions)` when high
    watermarks moved, and before it `on_transactional(group, batches)`; `on_leader(group)` when its leader or term
    changed; `on_end(group)` when it has ended, for good, and others succeed it."""

    def __init__(
        self,
        node_id: int,
        disk: Disk,
        scheduler: Scheduler,
        host: Host,
        hard_states: HardStateTable,
        *,
        log_config: Callable[[RangeRecord], LogConfig],
        on_open: Callable[[int], None],
        on_gone: Callable[[int], None],
        on_progress: Callable[[int, Iterable[int]], None],
        on_transactional: Callable[[int, list[TransactionalBatch]], None],
        on_leader: Callable[[int], None],
        on_end: Callable[[int], None],
        fatal: Callable[[Exception], None],
        rpc: RpcEndpoint,
    ) -> None:
        self.restores = Restores(disk, scheduler, self.replica_of, rpc)
        self.hosted: dict[int, HostedReplica] = {}
        self.handed_over: set[int] = set()
        """Those that other nodes are about to lead: they take nothing meanwhile."""
        self.cache = SegmentCache()
        self._node_id = node_id
        self._disk = disk
        self._scheduler = scheduler
        self._host = host
        self._hard_states = hard_states
        self._log_config = log_config
        self._on_open = on_open
        self._on_gone = on_gone
        self._on_progress = on_progress
        self._on_transactional = on_transactional
        self._on_leader = on_leader
        self._on_end = on_end
        self._child_bootstrap = ChildBootstrap(
            node_id, disk, scheduler, self.hosted.get, log_config, self._on_child_created, rpc
        )
        self._fatal = fatal
        self._records: dict[int, RangeRecord] = {}
        self._queue: list[int] = []
        self._is_open_due = False
        self._unclaimed: dict[int, int] = {}
        """Places of groups that no record names so far, each with the lsn that says when one should."""
        self._has_caught_up = not hard_states.groups
        """Whether the records are no older than any that this node has acted on; a new node has on none."""
        self._deferred: dict[int, int] = {}
        """Until then: groups without a place here whose records name this node, each with the lsn of that."""
        self._is_closed = False

    def start(self) -> None:
        """Raises OSError, `Fatal`."""
        self._unclaimed = {
            group: since for group, since in self._hard_states.groups.items() if _is_range(group)
        }
        known = {
            directory(group).split("/")[1]
            for group in self._unclaimed
            if not self._hard_states.has_left(group)
        }
        for name in self._disk.list("ranges"):
            if name not in known:
                # Its place was freed before, or it has left: the rest of a removal.
                delete_files(self._disk, f"ranges/{name}")

    def replica_of(self, group: int) -> RangeReplica | None:
        hosted = self.hosted.get(group)
        return hosted.replica if hosted is not None and hosted.stage is not Stage.REMOVING else None

    def front_of(self, group: int) -> ReplicaFront | None:
        hosted = self.hosted.get(group)
        return hosted.front if hosted is not None else None

    # What the records say.

    def on_record(self, group: int, record: RangeRecord, lsn: int) -> None:
        """Committed as of `lsn`. Again for a change of what it says."""
        self._records[group] = record
        self._deferred.pop(group, None)
        hosted = self.hosted.get(group)
        if hosted is not None:
            self._update_record(hosted, record, lsn)
            return
        since, has_left = self._hard_states.since(group), self._hard_states.has_left(group)
        if self._is_closed or (since is not None and lsn < since):
            return  # the view of a start, of before the group came here or left
        self._unclaimed.pop(group, None)
        is_named = self._node_id in record.holders
        if not is_named and (since is None or has_left):
            return
        if since is None and not self._has_caught_up:
            self._deferred[group] = lsn  # it may have been here, and gone with all that it promised
            return
        if since is None:
            self._hard_states.add(group, lsn, record.base_term)
        elif has_left:
            self._hard_states.come_back(group, lsn)
        hosted = self.hosted[group] = HostedReplica(group, record)
        self._update_record(hosted, record, lsn)
        self._queue.append(group)
        self._wake()

    def on_caught_up(self) -> None:
        """`on_record` and `on_record_deleted` have told all that was committed when this node started."""
        self._has_caught_up = True
        for group, lsn in list(self._deferred.items()):
            self.on_record(group, self._records[group], lsn)

    def _update_record(self, hosted: HostedReplica, record: RangeRecord, lsn: int) -> None:
        hosted.record, hosted.lsn = record, lsn
        if self._node_id not in record.holders and self._child_bootstrap.is_waiting(hosted):
            self._give_up(hosted)
        if hosted.range is not None and hosted.range.group is not None:
            hosted.range.group.raft.may_stand = self._may_campaign(hosted)

    def _may_campaign(self, hosted: HostedReplica) -> bool:
        """Not before its leader reported it as a voter that has the entry of that."""
        return self._node_id in hosted.record.replicas

    def record(self, group: int) -> RangeRecord | None:
        """As it was told last."""
        return self._records.get(group)

    def has_dropped(self, group: int) -> bool:
        """Whether nothing of it is here, nor comes to be here by a record that is known."""
        if group in self.hosted or group in self._deferred:
            return False
        return group not in self._hard_states or self._hard_states.has_left(group)

    def on_record_deleted(self, group: int) -> None:
        self._records.pop(group, None)
        self._deferred.pop(group, None)
        hosted = self.hosted.get(group)
        if hosted is not None and hosted.stage in (Stage.HERE, Stage.FAILED):
            self._remove(hosted)
        elif hosted is not None and self._child_bootstrap.is_waiting(hosted):
            self._give_up(hosted)
        elif hosted is None and self._hard_states.has_left(group):
            self._free(group)

    def on_metadata_applied(self, lsn: int) -> None:
        """`on_record` and `on_record_deleted` have told everything up to there: what still has no record is gone."""
        for group, since in list(self._unclaimed.items()):
            if lsn < since:
                continue
            record = self._records.get(group)
            if record is not None:
                self.on_record(group, record, lsn)
            else:
                del self._unclaimed[group]
                log.warning("range group %d was deleted while this node was away", group)
                self._free(group)

    # Opening.

    @property
    def has_opened_all(self) -> bool:
        """Whether no range waits for its turn."""
        return not self._queue and not self._deferred

    def _wake(self) -> None:
        if self._queue and not self._is_open_due:
            self._is_open_due = True
            self._hard_states.when_all_durable(self._open_next)

    def _open_next(self, error: Exception | None) -> None:
        self._is_open_due = False
        if self._is_closed:
            return
        if error is not None:
            self._fatal(error)
            return
        hosted = self.hosted[self._queue.pop(0)]
        try:
            self._open(hosted)
        except (OSError, Fatal, CorruptLog) as failure:
            self._fatal(failure)
            return
        self._wake()

    def _open(self, hosted: HostedReplica) -> None:
        """Its place is durable. Raises OSError, CorruptLog, `Fatal`."""
        group, record = hosted.number, hosted.record
        folder = directory(group)
        if record.parents:
            self._open_child(hosted)
            return
        made = [name for name in self._disk.list(folder) if name.endswith(".seg")]
        if not self._is_new(hosted) and not self._hard_states.is_coming(group):
            is_there = bool(made) or is_taking_over(self._disk, folder)
            if not is_there and self._node_id not in record.holders:
                # A removal was under way: nobody counts on it.
                hosted.move(Stage.FAILED)
                self._remove(hosted)
                return
            if not is_there:
                raise Fatal(
                    f"the files of {record.topic} {record.first}-{record.last} are gone from {folder}"
                )
            self._join(hosted, self._open_existing(hosted))
            return
        # It never took part, or did and had left. What a start before this one made of it may be half of a file.
        delete_files(self._disk, folder)
        create_replica(
            self._disk,
            self._scheduler,
            partial(self._on_created, hosted),
            directory=folder,
            topic_id=record.id,
            first=record.first,
            last=record.last,
            segment_id=first_segment(group),
            created_ms=record.created_ms,
            members=record.members,
            hooks=self._hooks(hosted),
            config=self._log_config(record),
            cache=self.cache,
        )

    def _open_child(self, hosted: HostedReplica) -> None:
        """Of other ranges. Its folder is whole or of no use. Raises OSError, CorruptLog, `Fatal`."""
        is_coming = self._hard_states.is_coming(hosted.number)
        if is_whole(self._disk, directory(hosted.number)) and not is_coming:
            self._join(hosted, self._open_existing(hosted))
        elif hosted.number not in self._records or self._node_id not in hosted.record.holders:
            self._give_up(hosted)
        elif self._is_new(hosted) or is_coming:
            self._child_bootstrap.begin(hosted)
        else:
            raise Fatal(f"the files of range group {hosted.number} are gone from {directory(hosted.number)}")

    def _is_new(self, hosted: HostedReplica) -> bool:
        """Whether its group has promised nothing here."""
        return self._hard_states.state(hosted.number) == HardState(hosted.record.base_term, None)

    def _on_child_created(self, hosted: HostedReplica, error: OSError | None) -> None:
        if self._is_closed:
            return
        replica = None
        if error is None and hosted.number in self._records:
            try:
                replica = self._open_existing(hosted)
            except (OSError, CorruptLog) as failure:
                self._fatal(failure)
                return
        self._on_created(hosted, replica, error)

    def _give_up(self, hosted: HostedReplica) -> None:
        """Nothing of it is here yet, and nothing is wanted. What it promised in a former stay is kept."""
        self._child_bootstrap.forget(hosted)
        hosted.move(Stage.FAILED)
        if self._is_new(hosted) or hosted.number not in self._records:
            self._remove(hosted)
        else:
            self._end(hosted)
            self._hard_states.leave(hosted.number, hosted.lsn)
            self._delete(hosted.number)

    def _open_existing(self, hosted: HostedReplica) -> RangeReplica:
        """Raises OSError, CorruptLog."""
        record = hosted.record
        replica, report = open_replica(
            self._disk,
            self._scheduler,
            directory=directory(hosted.number),
            topic_id=record.id,
            first=record.first,
            last=record.last,
            hooks=self._hooks(hosted),
            config=self._log_config(record),
            cache=self.cache,
        )
        for tail in report.cuts:
            log.warning("%s: a torn tail of %d bytes was cut at %d", tail.path, tail.dropped, tail.position)
        return replica

    def _on_created(self, hosted: HostedReplica, replica: RangeReplica | None, error: OSError | None) -> None:
        if replica is None:
            if error is not None:
                log.error("%s cannot be made here: %s", directory(hosted.number), error)
            hosted.move(Stage.FAILED)
            if hosted.number not in self._records:
                self._remove(hosted)
            return
        if self._is_closed:
            replica.close()
            return
        if not self._hard_states.is_coming(hosted.number):
            self._join(hosted, replica)
            return

        def durable(error: Exception | None) -> None:
            if error is not None:
                self._fatal(error)
            elif self._is_closed:
                replica.close()
            else:
                self._join(hosted, replica)

        # From now on the folder is what it has promised.
        self._hard_states.came_back(hosted.number)
        self._hard_states.when_all_durable(durable)

    def _join(self, hosted: HostedReplica, replica: RangeReplica) -> None:
        group = hosted.number
        hosted.range = RangeGroup(
            self._node_id, replica, partial(self._restore, hosted), lambda: self._led(hosted)
        )
        self._attach_cleanup(hosted, replica)
        hosted.move(Stage.HERE)
        if group not in self._records:
            self._remove(hosted)
            return
        is_new = self._is_new(hosted)
        joined = hosted.range.join(
            self._host,
            group,
            self._hard_states.state(group),
            is_new=is_new,
            may_stand=self._may_campaign(hosted),
        )
        self._on_open(group)
        self._child_bootstrap.check_soon()
        if is_new and hosted.record.replicas[0] == self._node_id:
            for delay_ms in CAMPAIGN_DELAYS_MS:
                self._scheduler.call_later(delay_ms, self._campaign, hosted)
        assert joined is hosted.range.group

    def _attach_cleanup(self, hosted: HostedReplica, replica: RangeReplica) -> None:
        if hosted.compaction is not None:
            hosted.compaction.close()
        hosted.front = ReplicaFront(self._disk, self._scheduler, replica)
        hosted.compaction = ReplicaCompaction(self._disk, self._scheduler, replica, hosted.front, self.cache)

    def _restore(self, hosted: HostedReplica, request: SnapshotRequest, done: Done) -> None:
        """What the replica needs next is gone at its leader."""
        assert hosted.range is not None
        assert hosted.front is not None

        def opened(replica: RangeReplica) -> None:
            self._attach_cleanup(hosted, replica)
            replica.reconfigure(self._log_config(hosted.record))
            self._on_open(hosted.number)
            self._child_bootstrap.check_soon()

        def failed(error: OSError) -> None:
            log.error("%s cannot be replaced: %s", directory(hosted.number), error)
            replica, group = hosted.replica, self._host.groups.get(hosted.number)
            if replica is not None:
                replica.fail(error)
            if hosted.stage is Stage.HERE:
                hosted.move(Stage.FAILED)
            if group is not None:
                group.fail(error)

        one = Restorable(
            hosted.number, hosted.range, hosted.front, partial(self._open_existing, hosted), opened, failed
        )
        self.restores.begin(one, request, done)

    def _led(self, hosted: HostedReplica) -> None:
        hosted.led_since_ms = self._scheduler.now_ms()
        hosted.led_since_monotonic_ms = self._scheduler.monotonic_ms()
        self._on_leader(hosted.number)

    def _campaign(self, hosted: HostedReplica) -> None:
        group = hosted.range.group if hosted.range is not None else None
        if hosted.stage is Stage.HERE and group is not None and group.failure is None:
            group.stand()

    def _hooks(self, hosted: HostedReplica) -> RangeHooks:
        def allocate_segment_id() -> int:
            # One after the other: a roll that was truncated has left no file.
            replica = hosted.replica
            assert replica is not None
            return replica.active.segment_id + 1

        def publish(event: RollEvent, done: Callable[[OSError | None], None]) -> None:
            raise AssertionError("a replica rolls by entries")

        def failed(error: KafkaError) -> None:
            log.error("%s; this node takes no part in it any more", error.message)
            if hosted.stage is Stage.HERE:
                hosted.move(Stage.FAILED)
            if hosted.range is not None and hosted.range.group is not None:
                # Or its heartbeats would keep the others from electing a leader that can write.
                self._scheduler.call_soon(hosted.range.group.fail, error)

        return RangeHooks(
            allocate_segment_id,
            publish,
            on_progress=lambda partitions: self._on_progress(hosted.number, partitions),
            on_failed=failed,
            on_sealed=lambda segment_id, ends: self._child_bootstrap.check_soon(),
            on_rolled=lambda event: self._scheduler.call_soon(self._rolled, hosted),
            on_transactional=lambda batches: self._on_transactional(hosted.number, batches),
        )

    def _rolled(self, hosted: HostedReplica) -> None:
        if hosted.replica is not None and hosted.replica.is_retired:
            self._on_end(hosted.number)

    # Removing.

    def depart(self, group: int) -> None:
        """The group has this node no more, and the record does not name it. What was promised is kept."""
        hosted = self.hosted[group]
        assert self._node_id not in hosted.record.holders
        self._end(hosted)
        self._hard_states.leave(group, hosted.lsn)
        self._delete(group)
        self._on_gone(group)

    def _remove(self, hosted: HostedReplica) -> None:
        self._end(hosted)
        self._free(hosted.number)

    def _end(self, hosted: HostedReplica) -> None:
        hosted.move(Stage.REMOVING)
        group = hosted.number
        self.restores.forget(group)
        if group in self._host.groups:
            self._host.remove(group)
        hosted.stop_cleanup()
        replica = hosted.replica
        if replica is not None:
            try:
                replica.close()
            except OSError as error:
                log.warning("%s: %s", replica.directory, error)

    def _free(self, group: int) -> None:
        self._hard_states.remove(group)
        self._delete(group)

    def _delete(self, group: int) -> None:
        """When it is durable that the files are of no use."""

        def durable(error: Exception | None) -> None:
            if error is not None:
                self._fatal(error)
                return
            self.hosted.pop(group, None)
            try:
                delete_files(self._disk, directory(group))
            except OSError as failure:
                log.warning("%s stays until the next start: %s", directory(group), failure)
            if group not in self._records and self._hard_states.has_left(group):
                self._free(group)  # deleted meanwhile

        self._hard_states.when_all_durable(durable)

    # The end.

    def active(self) -> list[HostedReplica]:
        """Those that take part."""
        return [hosted for hosted in self.hosted.values() if hosted.stage is Stage.HERE]

    def led(self) -> list[HostedReplica]:
        """Those of which this node is the leader."""
        return [hosted for hosted in self.hosted.values() if self.leads(hosted)]

    def leads(self, hosted: HostedReplica) -> bool:
        return hosted.stage is Stage.HERE and hosted.range is not None and hosted.range.leads

    def close(self) -> None:
        """Writes and flushes everything; blocks."""
        self._is_closed = True
        self.restores.close()
        self._child_bootstrap.close()
        for hosted in self.hosted.values():
            hosted.stop_cleanup()
            replica = hosted.replica
            if replica is not None:
                try:
                    replica.close()
                except OSError as error:
                    log.error("not a clean stop: %s", error)


def _is_range(group: int) -> bool:
    return group >= FIRST_GROUP
