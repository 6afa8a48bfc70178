"""Brings back replicas that are damaged or that failed on a full disk, while the node's other replicas keep serving.

A damaged replica may have lost entries that it has acknowledged, so it must not vote or acknowledge with what is left.
It is rebuilt outside its Raft group:

1. The replica leaves the group and keeps its term and vote.
2. It asks the leader to roll the active segment. The other replicas commit that roll without it.
3. It copies and verifies all sealed segments up to the roll, and replaces its files with them.
4. It joins the group again.

A majority committed the roll after step 1, so the leader was still current then. Every entry that the replica ever
acknowledged therefore either precedes the roll or can never be committed. A crash before the end of step 3 leaves the
old files.

In a range with two replicas the other one cannot commit a roll alone. There the damaged replica starts over with an
empty log, and `RebuildDriver` brings it back. See docs/operations/disk-full-and-repair.md.
"""

from __future__ import annotations

import contextlib
import errno
import logging
from collections.abc import Callable
from functools import partial
from typing import Final

from broker.metadata.records import directory
from broker.peers.transfer import FetchFailed, RollRequest, RollResponse
from broker.replicas.hosted import HostedReplica, Stage
from broker.replicas.integrity.rebuild import RebuildDriver
from broker.replicas.manager import ReplicaManager
from broker.replicas.view import RangesView
from raftish.net.rpc import Respond, Retry, RpcEndpoint, RpcFailed
from raftish.tasks import TaskScope, completion, sleep
from storage.io.clock import Paced, Scheduler
from storage.io.disk import Disk
from storage.io.disk_guard import NO_SPACE
from storage.log.replicated.install_snapshot import SnapshotStaging
from storage.segment.format import CorruptLog

log = logging.getLogger("sealog")

CHECK_INTERVAL_MS: Final = 500
POLL_MS: Final = 20
ROLL_RETRY: Final = Retry(first_ms=1_000, max_ms=1_000, max_attempts=5)
FIRST_BACKOFF_MS: Final = 1_000
MAX_BACKOFF_MS: Final = 60_000


class ReplicaRepair:
    """Watches this node's replicas and repairs them. It also serves the `RollRequest` of other nodes.

    Args:
        transfer_leadership: Called with a Raft group and a callback for the end of the attempt.
    """

    def __init__(
        self,
        disk: Disk,
        scheduler: Scheduler,
        rpc: RpcEndpoint,
        replica_manager: ReplicaManager,
        view: RangesView,
        rebuilds: RebuildDriver,
        transfer_leadership: Callable[[int, Callable[[], None]], None],
    ) -> None:
        self._disk = disk
        self._scheduler = scheduler
        self._rpc = rpc
        self._manager = replica_manager
        self._view = view
        self._rebuilds = rebuilds
        self._transfer_leadership = transfer_leadership
        self._tasks = TaskScope()
        self._checks = Paced(scheduler, CHECK_INTERVAL_MS, self._check)
        replica_manager.on_fault = self._checks.wake
        rpc.serve(RollRequest, lambda peer, request, respond: self._tasks.spawn(self._roll(request, respond)))

    def close(self) -> None:
        self._checks.close()
        self._tasks.close()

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
                    hosted.repair.spawn(self._rebuild_until_done(hosted))
                elif code in NO_SPACE and not self._manager.disk_guard.is_full:
                    hosted.repair = TaskScope()
                    hosted.repair.spawn(self._reopen_until_done(hosted))

    # After a full disk.

    async def _reopen_until_done(self, hosted: HostedReplica) -> None:
        """The files are as after a crash, so normal recovery is enough."""
        await self._take_offline(hosted)
        while hosted.damage is None and not await self._reopen(hosted):
            await sleep(self._scheduler, FIRST_BACKOFF_MS)
        hosted.repair = None

    async def _take_offline(self, hosted: HostedReplica) -> None:
        while self._manager.cleaning == hosted.number:
            await sleep(self._scheduler, POLL_MS)
        self._manager.take_offline(hosted)

    async def _reopen(self, hosted: HostedReplica) -> bool:
        try:
            await self._manager.reopen(hosted)
        except CorruptLog as damage:
            hosted.mark_damaged(damage)
        except OSError as error:
            self._manager.disk_guard.note_error(error)
            log.warning("Cannot reopen the replica in %s yet: %s", directory(hosted.number), error)
        else:
            log.warning("The replica in %s has rejoined its Raft group", directory(hosted.number))
            return True
        return False

    # After damage.

    async def _rebuild_until_done(self, hosted: HostedReplica) -> None:
        backoff_ms = FIRST_BACKOFF_MS
        while True:
            while not self._may_rebuild(hosted):
                if await self._try_to_start_over(hosted):
                    hosted.repair = None
                    return
                await sleep(self._scheduler, CHECK_INTERVAL_MS)
            if await self._manager.refills.in_turn(partial(self._try_to_rebuild, hosted)):
                break
            # The node id keeps two damaged replicas of one range from retrying at the same time for ever.
            await sleep(self._scheduler, backoff_ms * (1 + self._rpc.node_id % 7))
            backoff_ms = min(2 * backoff_ms, MAX_BACKOFF_MS)
        hosted.repair = None

    async def _try_to_start_over(self, hosted: HostedReplica) -> bool:
        record = hosted.record
        # Only a leader completes a move, a split or a merge, and two voters elect none without this replica.
        may_have_two_voters = 2 in (len(record.replicas), len(record.goal), len(record.holders))
        if not may_have_two_voters or self._manager.disk_guard.is_full:
            return False
        if record.becomes and not hosted.has_failed:
            return False  # The split or merge goes on, and its children are repaired instead.
        if not await self._rebuilds.has_undamaged_peers(hosted.number, record):
            return False
        await self._take_offline(hosted)
        try:
            await self._manager.start_over(hosted)
        except OSError as error:
            log.warning("Cannot rebuild the replica in %s yet: %s", directory(hosted.number), error)
            return False
        return True

    def _may_rebuild(self, hosted: HostedReplica) -> bool:
        """A replica that still works leaves its group only if the others keep a majority without it."""
        status = self._view.leader_status(hosted.number)
        if status is None or hosted.record.becomes:
            return False
        others = set(status.in_sync).difference([self._rpc.node_id], self._view.down_nodes())
        return len(others) > len(status.voters) // 2 and not self._manager.disk_guard.is_full

    async def _try_to_rebuild(self, hosted: HostedReplica) -> bool:
        if not self._may_rebuild(hosted):
            return False  # A peer has failed while this replica waited for its turn.
        was_serving = hosted.stage is Stage.HERE
        if self._manager.leads(hosted):
            await completion(partial(self._transfer_leadership, hosted.number))
        await self._take_offline(hosted)
        try:
            await self._replace_files(hosted)
        except (FetchFailed, RpcFailed, OSError) as error:
            log.warning("Cannot rebuild the replica in %s yet: %s", directory(hosted.number), error)
            if was_serving:
                await self._reopen(hosted)
            return False
        self._rebuilds.note_repair(f"its replica of range {hosted.name} from its peers: {hosted.damage}")
        hosted.damage = None
        if not await self._reopen(hosted):
            return False
        log.warning("The replica of range %s has been rebuilt from its peers", hosted.name)
        return True

    async def _replace_files(self, hosted: HostedReplica) -> None:
        group, record = hosted.number, hosted.record
        roll = await self._rpc.call(partial(self._view.leader_of, group), RollRequest(group), ROLL_RETRY)
        staging = SnapshotStaging(self._disk, directory(group), record.id, *record.log_span)
        try:
            await self._manager.refills.copy(group, staging, record.replicas, roll.index)
            # If the copy reaches into a later leader's term, assume that this leader has lost entries.
            loss_term = roll.loss_term if staging.last_term <= roll.term else staging.last_term
            await self._manager.prepare_for_copy(group, staging.last_term, loss_term)
        except OSError:
            with contextlib.suppress(OSError):  # The next attempt or restart removes what is left.
                staging.discard()
            raise
        await completion(staging.name)

    # At the leader.

    async def _roll(self, request: RollRequest, respond: Respond[RollResponse]) -> None:
        hosted = self._manager.hosted.get(request.group)
        replica = hosted.replica if hosted is not None else None
        asked_at = replica.last_index if replica is not None else 0
        while replica is not None and replica.leads and not replica.is_retiring:
            for segment in replica.chain.own_segments:
                numbering = segment.numbering
                if segment.state == "SEALED" and numbering.last_index > asked_at:
                    respond(
                        RollResponse(
                            numbering.last_index, replica.term, self._view.own_loss_term(request.group)
                        )
                    )
                    return
            if replica.active.numbering.first_index <= asked_at + 1:
                replica.roll()
            await sleep(self._scheduler, POLL_MS)
        respond(None)
