"""Brings back replicas that are damaged or that failed on a full disk, while the node's other replicas keep serving.

A damaged replica of a range starts over with an empty log, and `RebuildDriver` brings it back like a wiped one. The
metadata needs no copy, because the node has all of it in memory: a new snapshot makes the damaged segment obsolete.
See docs/raft.md, "Refilling a replica", and docs/operations/disk-full-and-repair.md.
"""

from __future__ import annotations

import errno
import logging
from collections.abc import Callable
from functools import partial
from typing import Final

from broker.metadata.records import directory
from broker.peers.transfer import MetadataSnapshotWanted
from broker.replicas.hosted import HostedReplica, Stage
from broker.replicas.integrity.rebuild import RebuildDriver
from broker.replicas.manager import ReplicaManager
from broker.replicas.raft.metadata_group import MetadataGroup, Role
from raftish.net.rpc import RpcEndpoint
from raftish.tasks import TaskScope, completion, sleep
from storage.io.clock import Paced, Scheduler
from storage.io.disk_guard import NO_SPACE
from storage.segment.format import CorruptLog

log = logging.getLogger("sealog")

CHECK_INTERVAL_MS: Final = 500
"""A repair waits for free disk space and for the states of other nodes. No event reports either."""
RETRY_MS: Final = 1_000
_SHORTAGES: Final = NO_SPACE | {errno.EMFILE, errno.ENFILE, errno.ENOMEM}


class ReplicaRepair:
    """Watches this node's replicas and repairs them.

    Args:
        transfer_leadership: Called with a Raft group and a callback for the end of the attempt.
    """

    def __init__(
        self,
        scheduler: Scheduler,
        rpc: RpcEndpoint,
        replica_manager: ReplicaManager,
        metadata: MetadataGroup,
        rebuilds: RebuildDriver,
        transfer_leadership: Callable[[int, Callable[[], None]], None],
    ) -> None:
        self._scheduler = scheduler
        self._rpc = rpc
        self._manager = replica_manager
        self._metadata = metadata
        self._rebuilds = rebuilds
        self._transfer_leadership = transfer_leadership
        self._checks = Paced(scheduler, CHECK_INTERVAL_MS, self._check)
        rpc.on(MetadataSnapshotWanted, self._on_snapshot_wanted)

    def check_soon(self) -> None:
        """Look for replicas that have failed or are damaged."""
        self._checks.wake()

    def close(self) -> None:
        self._checks.close()

    def _check(self) -> None:
        for hosted in self._manager.faulty():
            self._checks.wake()
            replica = hosted.replica
            cause = replica.failure.__cause__ if replica is not None and replica.failure is not None else None
            code = cause.errno if isinstance(cause, OSError) else None
            if hosted.damage is None and replica is not None:
                # The Raft log reports a damaged entry as EBADMSG.
                damage = cause if code == errno.EBADMSG else replica.damage
                if damage is not None:
                    hosted.mark_damaged(damage)
            if hosted.repair is None and hosted.stage in (Stage.HERE, Stage.FAILED):
                if hosted.damage is not None and self._manager.repairs_damage:
                    hosted.repair = TaskScope()
                    hosted.repair.spawn(self._start_over_when_safe(hosted))
                elif code in NO_SPACE and not self._manager.disk_guard.is_full:
                    hosted.repair = TaskScope()
                    hosted.repair.spawn(self._recover_from_full_disk(hosted))

    # After a full disk.

    async def _recover_from_full_disk(self, hosted: HostedReplica) -> None:
        """The files are as after a crash, so normal recovery is enough."""
        await self._take_offline(hosted)
        if hosted.damage is None:
            await self._reopen(hosted)
        hosted.repair = None

    async def _take_offline(self, hosted: HostedReplica) -> None:
        while self._manager.cleaning == hosted.number:
            await self._manager.cleaning_ended.wait()
        self._manager.take_offline(hosted)

    async def _reopen(self, hosted: HostedReplica) -> None:
        """Return when the replica has rejoined its Raft group, or has turned out to be too damaged to open."""
        while True:
            try:
                await self._manager.reopen(hosted)
            except CorruptLog as damage:
                hosted.mark_damaged(damage)
                return
            except OSError as error:
                self._manager.disk_guard.note_error(error)
                log.warning("Cannot reopen the replica in %s yet: %s", directory(hosted.number), error)
                if hosted.damage is not None and error.errno not in _SHORTAGES:
                    return
                await sleep(self._scheduler, RETRY_MS)
            else:
                log.warning("The replica in %s has rejoined its Raft group", directory(hosted.number))
                return

    # After damage.

    async def _start_over_when_safe(self, hosted: HostedReplica) -> None:
        while not await self._try_to_start_over(hosted):
            await sleep(self._scheduler, CHECK_INTERVAL_MS)
        log.warning("The replica of range %s starts over, and is rebuilt from its peers", hosted.name)
        hosted.repair = None

    async def _try_to_start_over(self, hosted: HostedReplica) -> bool:
        if hosted.record.becomes and not hosted.has_failed:
            return False  # The split or merge goes on, and its children are repaired instead.
        if self._manager.disk_guard.is_full or await self._rebuilds.bounds_without(hosted) is None:
            return False
        if not self._rebuilds.reserve_room(hosted):
            return False
        if self._manager.leads(hosted) and (group := hosted.raft_group) is not None:
            await completion(partial(self._transfer_leadership, hosted.number))
            # The successor may need this replica's vote, which is sent when it is durable.
            while group.failure is None and not group.raft.outbox.hard_state_is_durable:
                await group.changed()
        was_serving = hosted.stage is Stage.HERE
        await self._take_offline(hosted)
        try:
            if await self._rebuilds.start_over(hosted):
                return True
        except OSError as error:
            log.warning("Cannot rebuild the replica in %s yet: %s", directory(hosted.number), error)
            return False
        if was_serving:
            await self._reopen(hosted)  # A peer has failed meanwhile.
        return False

    # After damage in the metadata log.

    async def watch_metadata(self, *, is_enabled: bool) -> None:
        """Log damage in the metadata log and, if `is_enabled`, repair it. Runs until it is cancelled."""
        metadata_log = self._metadata.log
        while True:
            while (damage := metadata_log.replica.damage) is None:
                await metadata_log.damaged.wait()
            log.error("The cluster metadata on this node is damaged: %s", damage)
            if not is_enabled:
                return
            while metadata_log.replica.damage is not None:
                await sleep(self._scheduler, RETRY_MS)
                leader = metadata_log.group.leader if metadata_log.group is not None else None
                if leader is not None and metadata_log.awaits_snapshot:
                    self._rpc.send(leader, MetadataSnapshotWanted(metadata_log.replica.active.segment_id))
            log.warning("A new snapshot has replaced the damaged cluster metadata")
            self._rebuilds.note_repair(f"its cluster metadata: {damage}")

    def _on_snapshot_wanted(self, peer: int, message: MetadataSnapshotWanted) -> None:
        metadata = self._metadata
        is_current = metadata.log.replica.active.segment_id == message.active_segment_id
        if metadata.role is Role.LEADING and is_current and metadata.log.has_room_to_roll():
            metadata.snapshot()
