"""The replica manager: creates and deletes this node's range replicas to match the committed metadata.

A replica joins its Raft group only after its slot in the hard state table and then its directory are durable. On
removal, the slot is freed or marked first, and the files are deleted after that is durable. A restarting node replays
old metadata, so each slot stores the index from which records count for it; an older record never creates or deletes a
replica.

Replicas are opened one per event-loop iteration. A replica whose record no longer lists this node keeps running until
`RangeMembership` calls `depart`.
"""

from __future__ import annotations

import contextlib
import logging
from collections.abc import Callable

from broker.metadata.fatal import Fatal
from broker.metadata.records import FIRST_GROUP, RangeRecord, directory
from broker.replicas.changes import RangeChanges
from broker.replicas.hosted import HostedReplica, HostedReplicas, Stage
from broker.replicas.loader import CREATE_AGAIN_MS, ReplicaEvents, ReplicaLoader
from broker.replicas.raft.damaged_files import set_aside
from broker.replicas.raft.hard_states import HardStateTable
from broker.replicas.raft.loss_record import LossRecord
from broker.replicas.raft.metadata_log import reserve_metadata_space
from broker.replicas.raft.refill import Refills
from raftish.core.messages import AppendRequest, Message, SnapshotRequest
from raftish.host.host import Host
from raftish.tasks import Signal, completion
from storage.io.clock import Scheduler
from storage.io.disk import Disk
from storage.io.disk_guard import NO_SPACE, DiskGuard
from storage.log.replicated.log_start import FIRST_RETRY_MS, LAST_RETRY_MS, SegmentDeleter
from storage.segment.cache import SegmentCache
from storage.segment.files import delete_files, start_delete_files
from storage.segment.format import CorruptLog
from storage.segment.layout import LogConfig

log = logging.getLogger("sealog")


class ReplicaManager:
    """Owns all range replicas of one node.

    Args:
        log_config: Returns the log settings of a range.
        fatal: Called when the node has to stop.
        repairs_damage: Damage that is found at startup is repaired from other nodes. Otherwise it is fatal.

    Attributes:
        hosted: The replicas in any stage, by Raft group id.
        changes: Tells periodic tasks which ranges to look at.
    """

    def __init__(
        self,
        hosted: HostedReplicas,
        disk: Disk,
        scheduler: Scheduler,
        host: Host,
        hard_states: HardStateTable,
        losses: LossRecord,
        *,
        log_config: Callable[[RangeRecord], LogConfig],
        events: ReplicaEvents,
        fatal: Callable[[Exception], None],
        refills: Refills,
        disk_reserve_bytes: int,
        max_replicas: int,
        repairs_damage: bool,
    ) -> None:
        self.disk_guard = DiskGuard(disk, scheduler, disk_reserve_bytes)
        self.disk_guard.while_full = events.while_disk_is_full
        self.repairs_damage = repairs_damage
        self.max_replicas = max_replicas
        self.hosted = hosted
        self.replica_of = hosted.replica_of
        self.handed_over: set[int] = set()
        """The groups whose leadership is being transferred. They accept no writes meanwhile."""
        self.deleting: set[int] = set()
        """The groups whose files are being deleted. A replica that returns to this node is opened after that."""
        self.cleaning: int | None = None
        """The group whose cleanup job is running. Its directory must not get other segment files meanwhile, because
        the job would overwrite or remove one that has the name of its own result."""
        self.cleaning_ended = Signal()
        self.has_started = False
        """Set once the node has caught up and no replica waits to be opened. Later replicas do not clear it."""
        self.cache = SegmentCache()
        self.changes = RangeChanges()
        host.on_activity = self.changes.note
        self._changed = self.changes.reader()
        self._faulty: set[int] = set()
        self._node_id = refills.node_id
        self._disk = disk
        self._scheduler = scheduler
        self._host = host
        self._hard_states = hard_states
        self._losses = losses
        self._events = events
        self.refills = refills
        self._loader = ReplicaLoader(
            self, disk, scheduler, host, hard_states, refills, events, log_config=log_config, fatal=fatal
        )
        self._fatal = fatal
        self._records: dict[int, RangeRecord] = {}
        self._queue: list[int] = []
        self._is_open_due = False
        self._unclaimed: dict[int, int] = {}
        """Groups that have a slot but no record yet, each with the metadata index by which the record must appear."""
        self._has_caught_up = not hard_states.groups
        """Whether the applied metadata is at least as new as any that this node acted on before its restart."""
        self._has_passed_barrier = False
        self._deferred: dict[int, int] = {}
        """Groups that list this node but have no slot, each with its record's index. They wait for `on_caught_up`."""
        self._without_slot: list[str] = []
        """The directories that had no slot at the start, until they are deleted."""
        self._has_only_copy = self._is_stopping = self._is_closed = False

    def start(self, *, has_only_copy: bool) -> None:
        """Find the replicas on disk, and delete the files of interrupted removals. Raises OSError or `Fatal`.

        Args:
            has_only_copy: The node has no peers. It deletes nothing before the metadata confirms it, because a damaged
                table may lack slots, and its replicas campaign at once.
        """
        self._has_only_copy = has_only_copy
        self._unclaimed = {
            group: since for group, since in self._hard_states.groups.items() if _is_range(group)
        }
        known = {
            directory(group).split("/")[1]
            for group in self._unclaimed
            if not self._hard_states.has_left(group)
        }
        self._without_slot = [f"ranges/{name}" for name in self._disk.list("ranges") if name not in known]
        if not has_only_copy:
            self._delete_without_slot()

    def _delete_without_slot(self) -> None:
        while self._without_slot:
            delete_files(self._disk, self._without_slot.pop())

    def deleter_of(self, group: int) -> SegmentDeleter | None:
        hosted = self.hosted.get(group)
        return hosted.deleter if hosted is not None else None

    # Metadata changes.

    def on_record(self, group: int, record: RangeRecord, lsn: int) -> None:
        """Apply a new or changed range record that was committed at metadata index `lsn`."""
        previous, self._records[group] = self._records.get(group, record), record
        self.changes.note(group)
        self._deferred.pop(group, None)
        hosted = self.hosted.get(group)
        if hosted is not None:
            self._update_record(hosted, record, lsn)
            return
        since, has_left = self._hard_states.since(group), self._hard_states.has_left(group)
        if self._is_closed or (since is not None and lsn < since):
            return  # a replayed record from before the replica was created or removed
        self._unclaimed.pop(group, None)
        is_named = self._node_id in record.holders
        if not is_named and (since is None or has_left):
            return
        if since is None and (not self._has_caught_up or self._may_have_lost_slots):
            self._deferred[group] = (
                lsn  # the replica may have been removed since, along with its term and vote
            )
            return
        if since is None and directory(group) in self._without_slot:
            self._without_slot.clear()
            self._is_closed = True
            self._fatal(Fatal(f"the Raft hard state of {directory(group)} is missing; restore a backup"))
            return
        if since is None:
            self._hard_states.add(group, lsn, record.base_term)
        elif has_left:
            is_new = self._has_passed_barrier and self._node_id not in previous.holders
            self._hard_states.come_back(group, lsn, is_new=is_new)
        hosted = self.hosted[group] = HostedReplica(
            group, record, self._losses.ends_of(group), self._on_replica_changed
        )
        hosted.initial_term = self.stored_term(group)
        self._update_record(hosted, record, lsn)
        if group not in self.deleting:
            self._open_soon(group)

    def _on_replica_changed(self, group: int) -> None:
        self.changes.note(group)
        self._events.on_change()
        if group in self.hosted and self.hosted[group].is_faulty:
            self._events.on_fault()

    @property
    def _may_have_lost_slots(self) -> bool:
        """A wiped node looks like a new one, but has acted on metadata that it has yet to apply again."""
        return self._hard_states.marks_new_slots and not self._has_passed_barrier

    def on_caught_up(self) -> None:
        """Create the deferred replicas, now that all metadata from before this node's start has been applied."""
        self._has_caught_up = self._has_passed_barrier = True
        for hosted in self.hosted.values():
            self.update_candidacy(hosted)
        try:
            self._loader.on_caught_up()
        except Fatal as failure:
            self._is_closed = True
            self._fatal(failure)
            return
        for group, lsn in list(self._deferred.items()):
            self.on_record(group, self._records[group], lsn)
        self._wake()
        try:
            self._delete_without_slot()
        except OSError as error:
            log.warning("cannot delete the files of a deleted range; the next start tries again: %s", error)

    def _update_record(self, hosted: HostedReplica, record: RangeRecord, lsn: int) -> None:
        hosted.record, hosted.lsn = record, lsn
        if self._node_id not in record.holders:
            self._loader.cancel_bootstrap(hosted)
        self.update_candidacy(hosted)

    def update_candidacy(self, hosted: HostedReplica) -> None:
        """Tell Raft whether the replica may campaign. Its own log cannot tell.

        A returning replica replays the memberships of its earlier stay, so during a move it campaigns only among the
        recorded replicas. See `broker.metadata.moves`. A restored backup may date from when the replica was the only
        voter, so it leads alone only if the current record allows that it still is.
        """
        group, record = self._host.groups.get(hosted.number), hosted.record
        if group is not None and group.failure is None:
            is_confirmed_alone = self._has_passed_barrier and 1 in map(len, record.configurations)
            is_listed = self._node_id in record.replicas
            group.set_candidacy(
                may_campaign=(is_listed or self._node_id in record.holders) and not self._is_stopping,
                required_peers=None if is_listed else frozenset(record.replicas),
                may_lead_alone=self._has_only_copy or is_confirmed_alone,
            )

    def stop_campaigning(self) -> None:
        """Keep all replicas, including those that are opened later, from becoming leaders."""
        self._is_stopping = True
        for hosted in self.hosted.values():
            self.update_candidacy(hosted)

    def record(self, group: int) -> RangeRecord | None:
        """Return the latest committed record of a range."""
        return self._records.get(group)

    def has_dropped(self, group: int) -> bool:
        """Return whether this node has no replica of the range and is not about to create one."""
        if group in self.hosted or group in self._deferred or group in self.deleting:
            return False
        return group not in self._hard_states or self._hard_states.has_left(group)

    def on_record_deleted(self, group: int) -> None:
        self._records.pop(group, None)
        self.changes.note(group)
        self._deferred.pop(group, None)
        hosted = self.hosted.get(group)
        if hosted is not None and hosted.stage in (Stage.HERE, Stage.FAILED):
            self.remove(hosted)
        elif hosted is not None:
            self._loader.cancel_bootstrap(hosted)
        elif self._hard_states.has_left(group):
            self._free(group)

    def on_metadata_applied(self, lsn: int) -> None:
        """Resolve the slots that still have no replica, now that all records up to index `lsn` have been delivered."""
        for group, since in list(self._unclaimed.items()):
            if lsn < since:
                continue
            record = self._records.get(group)
            if record is not None:
                self.on_record(group, record, lsn)
            else:
                log.warning("range group %d was deleted while this node was down", group)
                self._free(group)

    # Opening.

    @property
    def leads_all(self) -> bool:
        """Whether this node has committed an entry as the leader of each of its ranges, except failed ones."""
        return all(
            one.stage in (Stage.FAILED, Stage.REMOVING)
            or (one.range is not None and one.range.leads and one.range.has_committed_in_term)
            for one in self.hosted.values()
        )

    def _open_soon(self, group: int) -> None:
        self._queue.append(group)
        self._wake()

    def _wake(self) -> None:
        if not self._queue:
            self.has_started |= self._has_passed_barrier
            self._events.on_change()
        elif not self._is_open_due:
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
            self._loader.open(hosted)
        except (OSError, Fatal, CorruptLog) as failure:
            self._is_closed = True
            self._fatal(failure)
            return
        self._wake()

    # Full disks and repair.

    def has_room_for(self, group: int, message: Message) -> bool:
        """Return False if a Raft message must be dropped for lack of disk space. The leader will send it again.

        The replica stays in its group meanwhile. It votes and applies retention, which may free the space.
        """
        if type(message) is AppendRequest:
            replica = self.refills.replicas.get(group) if message.entries else None
            if replica is None or group >= FIRST_GROUP:
                return replica is None or replica.writer.make_room(message.entries)
            try:
                reserve_metadata_space(self._disk, replica, message.entries)
            except OSError as error:
                self.disk_guard.note_error(error)
                return error.errno not in NO_SPACE  # The write reports any other error.
        return not (type(message) is SnapshotRequest and self.disk_guard.is_full and _is_range(group))

    def create_again(self, hosted: HostedReplica) -> None:
        """Repeat the creation or opening of a replica after a disk error, as soon as the disk has room."""
        if self._is_closed or hosted.stage is not Stage.FAILED or self._node_id not in hosted.record.holders:
            return
        if self.disk_guard.is_full:  # The file system does not report when space is freed.
            self._scheduler.call_later(CREATE_AGAIN_MS, self.create_again, hosted)
            return
        hosted.move(Stage.MAKING)
        self._open_soon(hosted.number)

    def take_offline(self, hosted: HostedReplica) -> None:
        """Close a replica and take it out of its Raft group. Its files, term and vote are kept."""
        if hosted.stage is Stage.HERE:
            hosted.move(Stage.FAILED)
        self._stop(hosted)
        hosted.range = hosted.deleter = hosted.replica_waiters = None
        self._events.on_gone(hosted.number)

    async def start_over(self, hosted: HostedReplica) -> None:
        """Set the files of an offline replica aside, and create an empty one that is to be rebuilt.

        Raises:
            OSError: The replica stays offline. A restart deletes the files that have not been set aside.
        """
        group = hosted.number
        self._hard_states.start_over(group)
        await completion(self._hard_states.when_all_durable)
        set_aside(self._disk, directory(group))
        hosted.damage = None
        hosted.move(Stage.MAKING)
        self._open_soon(group)

    async def reopen(self, hosted: HostedReplica) -> None:
        """Undo `take_offline`. Raises OSError or CorruptLog."""
        await completion(self._hard_states.when_all_durable)
        self._loader.reopen(hosted)

    # Removing.

    def depart(self, group: int) -> None:
        """Delete a replica that neither its Raft group nor its record lists any more."""
        hosted = self.hosted[group]
        assert self._node_id not in hosted.record.holders
        self.leave(hosted)
        self._events.on_gone(group)

    def leave(self, hosted: HostedReplica) -> None:
        """Close the replica and delete its files, but keep its term and vote in case it returns to this node."""
        self._end(hosted)
        self._hard_states.leave(hosted.number, hosted.lsn)
        self._delete(hosted.number)

    def remove(self, hosted: HostedReplica) -> None:
        """Close the replica and delete its hard state and its files."""
        self._end(hosted)
        self._free(hosted.number)

    def _end(self, hosted: HostedReplica) -> None:
        hosted.move(Stage.REMOVING)
        hosted.stop_repair()
        self._stop(hosted)

    def _stop(self, hosted: HostedReplica) -> None:
        group = hosted.number
        if group in self._host.groups:
            self._host.remove(group, wake_peers=hosted.stage is not Stage.REMOVING)
        self._close_replica(hosted)

    def _close_replica(self, hosted: HostedReplica) -> None:
        hosted.stop_snapshot_install()
        self.refills.replicas.pop(hosted.number, None)
        if hosted.deleter is not None:
            hosted.deleter.close()
        group, replica = hosted.number, hosted.replica
        if replica is not None:
            try:
                # After a power cut, a replica whose removal was not durable yet is suspect like any other.
                replica.close(flush=hosted.stage is not Stage.REMOVING)
            except OSError as error:
                log.error("cannot close %s: %s", replica.directory, error)
                if group in self._hard_states:
                    # The final flush failed, so entries that were reported as written may be gone.
                    self._hard_states.write(group, self._hard_states.state(group).marked_suspect())

    def _free(self, group: int) -> None:
        self._unclaimed.pop(group, None)
        self._hard_states.remove(group)
        self._delete(group)

    def _delete(self, group: int) -> None:
        """Delete the replica's files once the change to its slot is durable."""

        def durable(error: Exception | None) -> None:
            if error is not None:
                self._fatal(error)
                return
            self.hosted.pop(group, None)
            self._losses.forget(group)
            self._on_replica_changed(group)
            self._loader.on_replica_deleted()
            self._delete_files(group, FIRST_RETRY_MS)
            if group not in self._records and self._hard_states.has_left(group):
                self._free(group)  # the range was deleted in the meantime

        self._hard_states.when_all_durable(durable)

    def _delete_files(self, group: int, retry_ms: int) -> None:
        """Delete a removed replica's directory, and retry with backoff. The next start deletes what is left."""
        if self._is_closed or group in self.hosted or group in self.deleting:
            return  # a replica that has returned to this node clears its own directory
        path = directory(group)

        def deleted(error: OSError | None) -> None:
            if self.cleaning == group:
                self.cleaning_ended.wait().add_done_callback(lambda _: deleted(error))
                return
            self.deleting.remove(group)
            self._events.on_change()
            if self._is_closed:
                return
            if group in self.hosted:
                self._open_soon(group)
            elif error is not None:
                log.warning("cannot delete %s, retrying in %d s: %s", path, retry_ms // 1000, error)
                next_ms = min(2 * retry_ms, LAST_RETRY_MS)
                self._scheduler.call_later(retry_ms, self._delete_files, group, next_ms)

        self.deleting.add(group)
        start_delete_files(self._disk, path, deleted)

    # Queries and shutdown.

    def active(self) -> list[HostedReplica]:
        """Return the replicas that take part in their Raft groups."""
        return [hosted for hosted in self.hosted.values() if hosted.stage is Stage.HERE]

    def faulty(self) -> list[HostedReplica]:
        """Return the replicas that have failed or are damaged, without visiting idle ones."""
        self._faulty = {
            group
            for group in self._faulty.union(self._changed())
            if group in self.hosted and self.hosted[group].is_faulty
        }
        return [self.hosted[group] for group in sorted(self._faulty)]

    def stored_term(self, group: int) -> int:
        """Return the term in a range's hard state, which is known before its replica is open. 0 if there is none."""
        states = self._hard_states
        return states.state(group).term if group in states and not states.has_left(group) else 0

    def led(self) -> list[HostedReplica]:
        """Return the replicas that this node leads."""
        return [hosted for hosted in self.hosted.values() if self.leads(hosted)]

    def leads(self, hosted: HostedReplica) -> bool:
        return hosted.stage is Stage.HERE and hosted.range is not None and hosted.range.leads

    def close(self) -> None:
        """Flush and close all replicas. Blocks."""
        self._is_closed = True
        self._loader.close()
        self.disk_guard.close()
        for hosted in self.hosted.values():
            hosted.stop_repair()
            self._close_replica(hosted)
        for group in sorted(self.deleting):
            with contextlib.suppress(OSError):  # The next start deletes what is left.
                delete_files(self._disk, directory(group))


def _is_range(group: int) -> bool:
    return group >= FIRST_GROUP
