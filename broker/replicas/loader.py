"""Creates or opens the files of a replica, and connects the replica to its Raft group."""

from __future__ import annotations

import errno
import logging
from collections.abc import Callable, Iterable
from functools import partial
from typing import Final, Protocol

from broker.metadata.data_directory import make_dir_durable
from broker.metadata.fatal import Fatal
from broker.metadata.records import RangeRecord, directory, first_segment
from broker.peers.transfer import FetchFailed
from broker.replicas.child_bootstrap import ChildBootstrap, new_range
from broker.replicas.hosted import HostedReplica, HostedReplicas, Stage
from broker.replicas.raft.hard_states import HardStateTable
from broker.replicas.raft.range_group import RangeGroup
from broker.replicas.raft.refill import Refills
from raftish.core.messages import SnapshotRequest
from raftish.host.host import Host
from raftish.host.interfaces import Done
from raftish.tasks import TaskScope
from storage.io.clock import Scheduler
from storage.io.disk import Disk
from storage.io.disk_guard import NO_SPACE, DiskGuard
from storage.log.replicated import ancestry
from storage.log.replicated.ancestry import Ancestry, is_whole
from storage.log.replicated.install_snapshot import is_taking_over
from storage.log.replicated.log_start import SegmentDeleter
from storage.log.replicated.replica import RangeReplica
from storage.log.replicated.replica_child import complete_child
from storage.recovery.replica_recovery import create_replica, open_replica
from storage.segment.cache import SegmentCache
from storage.segment.files import delete_files
from storage.segment.format import CorruptLog, UnknownFormat
from storage.segment.layout import LogConfig, RangeHooks
from wire.errors import KafkaError

log = logging.getLogger("sealog")

CAMPAIGN_DELAYS_MS: Final = (0, 40, 120, 300)
"""When the preferred leader of a new range campaigns. It repeats, because the other replicas may not exist yet."""
CREATE_AGAIN_MS: Final = 1_000
PREFERRED_LEADER_TIMEOUTS: Final = 3
"""The other replicas of a new topic wait this many more election timeouts, since that node may have many to create."""


class ReplicaEvents(Protocol):
    """What the replicas report to the rest of the node, and what they ask of it."""

    def on_open(self, group: int) -> None:
        """The replica can serve. Called again after a snapshot has replaced it."""

    def on_gone(self, group: int) -> None:
        """The replica has moved to another node or is being repaired. The range still exists."""

    def on_progress(self, group: int, partitions: Iterable[int]) -> None:
        """The high watermarks of these partitions have moved."""

    def on_sealed(self, group: int) -> None:
        """A segment has been sealed."""

    def on_leader(self, group: int) -> None:
        """The leader or the term has changed."""

    def on_end(self, group: int) -> None:
        """A split or merge has ended the range's log."""

    def on_change(self) -> None:
        """`ReplicaManager.has_started` or `leads_all` may have changed."""

    def while_disk_is_full(self) -> None:
        """See `DiskGuard.while_full`."""

    def on_fault(self) -> None:
        """A replica may have been added to `ReplicaManager.faulty`."""

    def find_gap(self, record: RangeRecord, replica: RangeReplica) -> str | None:
        """Describe a replica's oldest records if they are gone although the known log start has not passed them."""


class ReplicaOwner(Protocol):
    """What the loader needs from the `ReplicaManager`."""

    hosted: HostedReplicas
    cache: SegmentCache
    disk_guard: DiskGuard
    repairs_damage: bool
    max_replicas: int

    def record(self, group: int) -> RangeRecord | None: ...

    def remove(self, hosted: HostedReplica) -> None: ...

    def leave(self, hosted: HostedReplica) -> None: ...

    def create_again(self, hosted: HostedReplica) -> None: ...

    def update_candidacy(self, hosted: HostedReplica) -> None: ...


class ReplicaLoader:
    """Takes replicas from `Stage.MAKING` to `Stage.HERE`, and reopens them after a snapshot installation."""

    def __init__(
        self,
        owner: ReplicaOwner,
        disk: Disk,
        scheduler: Scheduler,
        host: Host,
        hard_states: HardStateTable,
        refills: Refills,
        events: ReplicaEvents,
        *,
        log_config: Callable[[RangeRecord], LogConfig],
        fatal: Callable[[Exception], None],
    ) -> None:
        self._refills = refills
        self._owner = owner
        self._node_id = refills.node_id
        self._disk = disk
        self._scheduler = scheduler
        self._host = host
        self._hard_states = hard_states
        self._events = events
        self._log_config = log_config
        self._fatal = fatal
        self._child_bootstrap = ChildBootstrap(
            disk, scheduler, owner.hosted.get, log_config, self._on_child_created, refills
        )
        self._unverified: dict[HostedReplica, RangeReplica] = {}
        """Open replicas that begin after the known log starts. They wait for `on_caught_up`."""
        self._has_caught_up = self._is_closed = False

    def close(self) -> None:
        self._is_closed = True
        self._child_bootstrap.close()
        while self._unverified:
            self._unverified.popitem()[1].close(flush=False)

    def on_caught_up(self) -> None:
        """Decide on the replicas that waited for current log starts. Raises `Fatal` as `open` does."""
        self._has_caught_up = True
        for hosted in list(self._unverified):
            self._join_if_complete(hosted, self._unverified.pop(hosted))

    def cancel_bootstrap(self, hosted: HostedReplica) -> None:
        """Give up a child replica that is no longer wanted, if it still waits for its data."""
        if self._child_bootstrap.is_waiting(hosted):
            self._give_up(hosted)

    def on_replica_deleted(self) -> None:
        """A child that waited for the deleted replica as its parent must now copy its data from a peer."""
        self._child_bootstrap.check_soon()

    def _is_recorded(self, hosted: HostedReplica) -> bool:
        return self._owner.record(hosted.number) is not None

    def _is_over_limit(self, hosted: HostedReplica) -> bool:
        """Return whether the replica must stay closed, so that those before it have the descriptors that they need."""
        others, limit = self._owner.hosted, self._owner.max_replicas
        if (
            len(others) <= limit
            or hosted.record.holds_shards
            or any(one in others for one in hosted.record.parents)
        ):
            return False
        return [one for one in others.values() if not one.record.holds_shards].index(hosted) >= limit

    def open(self, hosted: HostedReplica) -> None:
        """Start opening or creating a replica whose slot in the hard state table is durable.

        Raises:
            OSError, CorruptLog: The files are unreadable or damaged.
            Fatal: Files are missing although the replica has voted or acknowledged entries, and repair is off.
        """
        group, record = hosted.number, hosted.record
        folder = directory(group)
        if self._is_over_limit(hosted):
            reason = f"this node has room for {self._owner.max_replicas} replicas; raise ulimit -n or delete topics"
            self._on_created(hosted, None, OSError(errno.EMFILE, reason))
            return
        if self._is_new(hosted) or self._hard_states.is_coming(group):
            hosted.ends.clear()
        if record.parents:
            self._open_child(hosted)
            return
        made = [name for name in self._disk.list(folder) if name.endswith(".seg")]
        if not self._is_new(hosted) and not self._hard_states.is_coming(group):
            is_there = bool(made) or is_taking_over(self._disk, folder)
            if not is_there and self._node_id not in record.holders:
                # A restart interrupted the removal of this replica.
                hosted.move(Stage.FAILED)
                self._owner.remove(hosted)
                return
            if is_there:
                self._join_existing(hosted)
            else:
                self._on_files_missing(hosted)
            return
        # The replica is new, or returns to this node. An earlier attempt to create it may have left partial files.
        if record.start_offsets:
            self._create_restored(hosted)
            return
        delete_files(self._disk, folder)
        create_replica(
            self._disk,
            self._scheduler,
            partial(self._on_created, hosted),
            directory=folder,
            topic_id=record.id,
            first=record.log_span[0],
            last=record.log_span[1],
            segment_id=first_segment(group),
            created_ms=record.created_ms,
            members=record.members,
            hooks=self._hooks(hosted),
            config=self._log_config(record),
            cache=self._owner.cache,
        )

    def _create_restored(self, hosted: HostedReplica) -> None:
        """Create a replica whose log does not begin at offset 0.

        It is laid out like a child whose inherited segments are all gone, so its directory records the offsets.
        """
        record = hosted.record
        new = new_range(hosted.number, record)
        before = Ancestry((), dict(enumerate(record.start_offsets, record.first)), ())
        try:
            ancestry.begin(self._disk, new.directory)
            complete_child(
                self._disk, new, before, self._log_config(record), partial(self._on_child_created, hosted)
            )
        except OSError as error:
            self._scheduler.call_soon(self._on_child_created, hosted, error)

    def _open_child(self, hosted: HostedReplica) -> None:
        """Open or bootstrap the child of a split or merge. An incomplete directory is not reused."""
        is_coming = self._hard_states.is_coming(hosted.number)
        if is_whole(self._disk, directory(hosted.number)) and not is_coming:
            self._join_existing(hosted)
        elif not self._is_recorded(hosted) or self._node_id not in hosted.record.holders:
            self._give_up(hosted)
        elif self._is_new(hosted) or is_coming:
            self._child_bootstrap.begin(hosted)
        else:
            self._on_files_missing(hosted)

    def _on_files_missing(self, hosted: HostedReplica) -> None:
        record, folder = hosted.record, directory(hosted.number)
        missing = Fatal(f"the files of {record.topic} {record.first}-{record.last} are gone from {folder}")
        if self._owner.repairs_damage:
            make_dir_durable(self._disk, folder)
        self._on_damage(hosted, missing)

    def _on_damage(self, hosted: HostedReplica, damage: Exception) -> None:
        """Keep a replica out of its Raft group until it is repaired. Raises `damage` if repair is off."""
        if not self._owner.repairs_damage:
            raise damage
        hosted.mark_damaged(damage)
        self._on_created(hosted, None, None)

    def _join_existing(self, hosted: HostedReplica) -> None:
        try:
            replica = self._open_existing(hosted)
        except UnknownFormat:
            raise  # Files of a newer format are not damaged, and must not be replaced.
        except CorruptLog as damage:
            self._on_damage(hosted, damage)
        except OSError as error:
            # The node must start without this replica, so that an operator can delete topics.
            if error.errno not in (*NO_SPACE, errno.EMFILE):
                raise
            self._on_created(hosted, None, error)
        else:
            self._join_if_complete(hosted, replica)

    def _join_if_complete(self, hosted: HostedReplica, replica: RangeReplica) -> None:
        """Join the Raft group, unless the replica may lack its oldest segments.

        Only current metadata tells such a replica from one that retention has trimmed. Until then it must not lead,
        vote, serve reads, or be the source of a snapshot or of a child.
        """
        gap = self._events.find_gap(hosted.record, replica) if self._is_recorded(hosted) else None
        if gap is None:
            self._join(hosted, replica)
        elif not self._has_caught_up:
            self._unverified[hosted] = replica
        else:
            replica.close(flush=False)
            self._on_damage(hosted, Fatal(gap))

    def reopen(self, hosted: HostedReplica) -> None:
        """Open a replica that was taken offline, and join its Raft group again. Raises OSError or CorruptLog."""
        replica = self._open_existing(hosted)
        hosted.move(Stage.MAKING)
        self._join(hosted, replica)

    def _is_new(self, hosted: HostedReplica) -> bool:
        """Return whether the replica has never voted or left its initial term."""
        return self._hard_states.state(hosted.number).is_initial(hosted.record.base_term)

    def _on_child_created(self, hosted: HostedReplica, error: OSError | None) -> None:
        if self._is_closed:
            return
        replica = None
        if error is None and self._is_recorded(hosted):
            try:
                replica = self._open_existing(hosted, is_flushed=True)
            except CorruptLog as damage:
                self._on_child_damaged(hosted, damage)
                return
            except OSError as failure:
                self._fatal(failure)
                return
        self._on_created(hosted, replica, error)

    def _on_child_damaged(self, hosted: HostedReplica, damage: CorruptLog) -> None:
        """A child links its parents' files, and so inherits any damage in them that has not been repaired yet."""
        record = hosted.record
        if isinstance(damage, UnknownFormat) or not (self._owner.repairs_damage and record.parents):
            self._fatal(damage)
        elif self._node_id not in record.holders:
            self._give_up(hosted)
        elif record.replicas == (self._node_id,):
            hosted.mark_damaged(damage)
            self._on_created(hosted, None, None)
        else:
            log.error(
                "The new range %s inherits a damaged file and is copied from a peer: %s", hosted.name, damage
            )
            self._child_bootstrap.begin(hosted, from_peer=True)

    def _give_up(self, hosted: HostedReplica) -> None:
        """Drop a child replica that has no data yet. Its term and vote from an earlier stay on this node are kept."""
        self._child_bootstrap.forget(hosted)
        hosted.move(Stage.FAILED)
        if self._is_new(hosted) or not self._is_recorded(hosted):
            self._owner.remove(hosted)
        else:
            self._owner.leave(hosted)

    def _open_existing(self, hosted: HostedReplica, *, is_flushed: bool = False) -> RangeReplica:
        """Open and recover the replica's files. Raises OSError or CorruptLog."""
        record = hosted.record
        replica, report = open_replica(
            self._disk,
            self._scheduler,
            directory=directory(hosted.number),
            topic_id=record.id,
            first=record.log_span[0],
            last=record.log_span[1],
            hooks=self._hooks(hosted),
            config=self._log_config(record),
            cache=self._owner.cache,
            is_flushed=is_flushed,
        )
        for tail in report.cuts:
            log.warning("%s: a torn tail of %d bytes was cut at %d", tail.path, tail.dropped, tail.position)
        return replica

    def _on_created(self, hosted: HostedReplica, replica: RangeReplica | None, error: OSError | None) -> None:
        if replica is None:
            if error is not None:
                log.error("cannot open the replica in %s, will retry: %s", directory(hosted.number), error)
                self._owner.disk_guard.note_error(error)
                self._scheduler.call_later(CREATE_AGAIN_MS, self._owner.create_again, hosted)
            hosted.move(Stage.FAILED)
            self._child_bootstrap.check_soon()  # A child that waited for this parent must now copy from a peer.
            if not self._is_recorded(hosted):
                self._owner.remove(hosted)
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

        # From now on a restart must keep this directory, because the replica may acknowledge entries.
        self._hard_states.came_back(hosted.number)
        self._hard_states.when_all_durable(durable)

    def _join(self, hosted: HostedReplica, replica: RangeReplica) -> None:
        group = hosted.number
        hosted.range = RangeGroup(
            self._node_id, replica, partial(self._restore, hosted), lambda: self._led(hosted)
        )
        self._attach(hosted, replica)
        hosted.move(Stage.HERE)
        if not self._is_recorded(hosted):
            self._owner.remove(hosted)
            return
        is_new = self._is_new(hosted)
        joined = hosted.range.join(
            self._host,
            group,
            self._hard_states.state(group),
            is_new=is_new,
            may_campaign=False,
        )
        self._owner.update_candidacy(hosted)
        joined.raft.announces_commits = not hosted.record.holds_shards
        self._events.on_open(group)
        self._child_bootstrap.check_soon()
        if is_new and hosted.record.replicas[0] == self._node_id:
            for delay_ms in CAMPAIGN_DELAYS_MS:
                self._scheduler.call_later(delay_ms, self._campaign, hosted)
        elif is_new and not hosted.record.parents:
            joined.raft.postpone_election(PREFERRED_LEADER_TIMEOUTS * joined.raft.config.election_timeout_ms)
        assert joined is hosted.range.group

    def _attach(self, hosted: HostedReplica, replica: RangeReplica) -> None:
        # The topic's settings may have changed while the files were being written.
        replica.reconfigure(self._log_config(hosted.record))
        replica.on_damage = hosted.note_change
        hosted.deleter = SegmentDeleter(self._disk, self._scheduler, replica)
        self._refills.replicas[hosted.number] = replica

    def _restore(self, hosted: HostedReplica, request: SnapshotRequest, done: Done) -> None:
        """Queue a snapshot installation, because the leader no longer has the entries that this replica needs."""
        hosted.snapshot_install = TaskScope()
        hosted.snapshot_install.spawn(self._install_snapshot(hosted, request, done))

    async def _install_snapshot(self, hosted: HostedReplica, request: SnapshotRequest, done: Done) -> None:
        assert hosted.range is not None
        assert hosted.deleter is not None
        refills = self._refills
        try:
            await refills.in_turn(partial(refills.install_snapshot, hosted.number, hosted.deleter, request))
            replica = self._open_existing(hosted)
        except FetchFailed as error:
            done(error)
        except (OSError, CorruptLog) as error:
            log.error("cannot install a snapshot in %s: %s", directory(hosted.number), error)
            failure = error if isinstance(error, OSError) else OSError(errno.EIO, str(error))
            hosted.range.replica.fail(failure)
            if hosted.stage is Stage.HERE:
                hosted.move(Stage.FAILED)
            if hosted.raft_group is not None:
                hosted.raft_group.fail(failure)
        else:
            hosted.range.replaced(replica)
            self._attach(hosted, replica)
            self._events.on_open(hosted.number)
            self._child_bootstrap.check_soon()
            done(None)
        hosted.snapshot_install = None

    def _led(self, hosted: HostedReplica) -> None:
        hosted.leader_since_ms = self._scheduler.now_ms()
        hosted.leader_since_monotonic_ms = self._scheduler.monotonic_ms()
        self._events.on_leader(hosted.number)

    def _campaign(self, hosted: HostedReplica) -> None:
        group = hosted.range.group if hosted.range is not None else None
        if hosted.stage is Stage.HERE and group is not None and group.failure is None:
            group.campaign()

    def _hooks(self, hosted: HostedReplica) -> RangeHooks:
        def allocate_segment_id() -> int:
            # Ids are consecutive. A roll that was truncated leaves no file, so its id is free again.
            replica = hosted.replica
            assert replica is not None
            return replica.active.segment_id + 1

        def failed(error: KafkaError) -> None:
            log.error("%s; this replica takes no more writes", error.message)
            if hosted.stage is Stage.HERE:
                hosted.move(Stage.FAILED)
            if hosted.range is not None and hosted.range.group is not None:
                # Otherwise its heartbeats would keep the others from electing a leader that can write.
                self._scheduler.call_soon(hosted.range.group.fail, error)

        def sealed(segment_id: int, ends: dict[int, int]) -> None:
            hosted.note_change()
            self._child_bootstrap.check_soon()
            self._events.on_sealed(hosted.number)

        return RangeHooks(
            allocate_segment_id,
            # No reader waits for a coordinator shard's log.
            on_progress=None
            if hosted.record.holds_shards
            else partial(self._events.on_progress, hosted.number),
            on_failed=failed,
            ends=hosted.ends,
            disk_guard=self._owner.disk_guard,
            on_sealed=sealed,
            on_committed_in_term=self._events.on_change,
            on_rolled=lambda: self._scheduler.call_soon(self._rolled, hosted),
        )

    def _rolled(self, hosted: HostedReplica) -> None:
        if hosted.replica is not None and hosted.replica.is_retired:
            hosted.note_change()
            self._events.on_end(hosted.number)
