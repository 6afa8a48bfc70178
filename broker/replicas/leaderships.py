"""Announces which ranges this node leads, and transfers leaderships on request or at shutdown."""

from __future__ import annotations

import contextlib
import logging
from collections.abc import Callable, Collection, Iterable
from functools import partial
from typing import Final

from broker.metadata.leaders import Leaders
from broker.peers.ranges import AllLeaders, LeaderChanges, LeaderStatus, TransferLeadership
from broker.replicas.changes import NodeChanges
from broker.replicas.manager import ReplicaManager
from broker.replicas.raft.metadata_group import METADATA_GROUP
from broker.replicas.view import RangesView
from raftish.core.membership import ChangeRefused
from raftish.core.raft import NotLeader, NotNow, Role
from raftish.host.group import Group, GroupFailed
from raftish.host.host import Host
from raftish.net.rpc import RpcEndpoint
from raftish.tasks import TaskScope, TimedOut, completion, gather, sleep, timeout
from storage.io.clock import Paced, Scheduler

log = logging.getLogger("sealog")

RETRY_MS: Final = 20
"""The pause before a stopping node repeats the transfers that have failed."""
STOP_TIMEOUT_MS: Final = 5_000
"""How long a stopping node tries to transfer its leaderships. A group that it still leads then needs an election."""

ANNOUNCE_MS: Final = 10
"""The minimum interval between `LeaderChanges` messages, so that many new ranges share one message."""
GROUPS_PER_ANNOUNCEMENT: Final = 500


def best_target(group: Group, excluded: Collection[int] = ()) -> int | None:
    """Return the voter outside `excluded` with the longest log, or None if there is none or this node does not lead."""
    leadership, voters = group.raft.leadership, group.raft.membership.voters
    if leadership is None:
        return None
    others = [
        (progress.match, node)
        for node, progress in leadership.progress.items()
        if node in voters and node not in excluded
    ]
    return max(others)[1] if others else None


class Leaderships:
    """Sends and handles the messages about range leaders."""

    def __init__(
        self,
        host: Host,
        scheduler: Scheduler,
        replica_manager: ReplicaManager,
        view: RangesView,
        leaders: Leaders,
        rpc: RpcEndpoint,
        changes: NodeChanges,
    ) -> None:
        self._groups = host.groups
        self._replica_manager = replica_manager
        self._view = view
        self._leaders = leaders
        self._rpc = rpc
        self._scheduler = scheduler
        self._stop_deadline_ms: int | None = None
        self._full_nodes = view.members.directory.disk_full
        self._changes = changes
        self._announced: dict[int, LeaderStatus] = {}
        """The status last announced for each group that this node leads."""
        self._changed: set[int] = set()
        self._active = replica_manager.changes.reader() if view.has_peers else list[int]
        self._tasks = TaskScope()
        self._announcements = Paced(scheduler, ANNOUNCE_MS, self._announce)
        rpc.on(AllLeaders, self._on_all_leaders)
        rpc.on(LeaderChanges, self._on_leader_changes)
        rpc.on(TransferLeadership, self._on_transfer_request)

    def changed(self, groups: Iterable[int]) -> None:
        """Announce these groups soon, because this node's leadership or their membership may have changed."""
        self._changed.update(groups)
        self._announcements.wake()

    def on_tick(self) -> None:
        """Keep the reports fresh, because the controller decides by them. Idle ranges cost nothing."""
        if led := self._announced.keys() & self._active():
            self.changed(led)
        # A node that has lost its data cannot withdraw the reports of its former self.
        for node in sorted(self._view.members.directory.awaiting_metadata):
            self._reported(self._leaders.apply_all(node, {}))

    def _announce(self) -> None:
        leaders, ended = {}, []
        for group in sorted(self._changed)[:GROUPS_PER_ANNOUNCEMENT]:
            self._changed.remove(group)
            hosted = self._replica_manager.hosted.get(group)
            if hosted is None or not self._replica_manager.leads(hosted):
                if self._announced.pop(group, None) is not None:
                    ended.append(group)
                continue
            led = self._view.led(hosted)
            if self._announced.get(group) != led:
                self._announced[group] = leaders[group] = led
                self._leaders.note_term(group, led.term)
        if self._changed:
            self._announcements.wake()
        if leaders or ended:
            self._changes.wake()
            for node in self._other_members():
                self._rpc.send(node, LeaderChanges(leaders, tuple(ended)))

    def _other_members(self) -> list[int]:
        metadata = self._groups.get(METADATA_GROUP)
        return [node for node in metadata.raft.membership if node != self._rpc.node_id] if metadata else []

    def forget(self, group: int) -> None:
        """Drop a range that no longer exists."""
        self._announced.pop(group, None)
        self._leaders.forget(group)

    def _on_all_leaders(self, peer: int, message: AllLeaders) -> None:
        self._reported(self._leaders.apply_all(peer, message.leaders))

    def _on_leader_changes(self, peer: int, message: LeaderChanges) -> None:
        self._reported(self._leaders.apply_changes(peer, message.leaders, message.resigned))

    def _reported(self, changed: Collection[int]) -> None:
        for group in changed:
            self._replica_manager.changes.note(group)
        if changed:
            self._changes.wake()

    def _on_transfer_request(self, peer: int, message: TransferLeadership) -> None:
        if message.group == METADATA_GROUP or message.target not in self._full_nodes:
            self.transfer_leadership(message.group, message.target)

    def give_up_ranges(self) -> None:
        """This node's disk is full: let replicas with space lead. If there are none, keep serving reads."""
        for number, target in self._successors({*self._view.down_nodes(), *self._full_nodes}).items():
            if number != METADATA_GROUP:
                self.transfer_leadership(number, target)

    def resign(self, number: int, done: Callable[[], None]) -> None:
        """Transfer the leadership of Raft group `number` to the voter with the longest log."""
        self.transfer_leadership(number, None, done)

    def transfer_leadership(
        self, number: int, target: int | None, done: Callable[[], None] = lambda: None
    ) -> None:
        """Transfer the leadership of Raft group `number`, if this node has it.

        Args:
            target: The new leader, or None for the voter with the longest log.
            done: Called when the attempt is over, whether or not it succeeded.
        """
        self._tasks.spawn(self._transfer(number, target)).add_done_callback(lambda _: done())

    async def _transfer(self, number: int, target: int | None) -> None:
        group = self._groups.get(number)
        hosted, held = self._replica_manager.hosted.get(number), self._replica_manager.handed_over
        range_ = hosted.range if hosted is not None else None
        if group is not None and number == METADATA_GROUP:
            await self._transfer_in_raft(group, target)
        elif group is not None and range_ is not None and range_.leads and number not in held:
            # Raft takes no proposals during a transfer, so Produce requests wait instead of failing.
            held.add(number)
            range_.replica.hold()
            await self._transfer_in_raft(group, target)
            held.discard(number)
            if range_.is_held:
                range_.replica.resume()

    async def _transfer_in_raft(self, group: Group, target: int | None) -> None:
        target, leadership = best_target(group) if target is None else target, group.raft.leadership
        if target is None or leadership is None:
            return
        try:
            group.transfer(target)
        except (NotLeader, NotNow, GroupFailed, ChangeRefused) as error:
            log.info(
                "cannot transfer the leadership of Raft group %d to node %d: %s", group.number, target, error
            )
            return
        while (
            group.failure is None
            and group.raft.leadership is leadership
            and leadership.transfer_target is not None
        ):
            await group.changed()

    async def transfer_all_leaderships(self) -> None:
        """Transfer all leaderships because this node is stopping.

        The ranges go first, while this node still coordinates their transactions, and then the metadata. Failed
        transfers are retried. Returns at the latest `STOP_TIMEOUT_MS` after the first call.
        """
        now_ms = self._scheduler.monotonic_ms()
        if self._stop_deadline_ms is None:
            self._stop_deadline_ms = now_ms + STOP_TIMEOUT_MS
        if now_ms < self._stop_deadline_ms:
            # A transfer can wait for a commit that never comes, for example when the other nodes are stopping too.
            with contextlib.suppress(TimedOut):
                await timeout(
                    self._scheduler, self._stop_deadline_ms - now_ms, self._transfer_until_none_is_led()
                )

    async def _transfer_until_none_is_led(self) -> None:
        while True:
            targets = self._successors(self._view.down_nodes())
            if len(targets) > 1:
                targets.pop(METADATA_GROUP, None)
            if not targets and not self._awaits_election():
                return
            await gather(
                completion(partial(self.transfer_leadership, number, target))
                for number, target in targets.items()
            )
            await sleep(self._scheduler, RETRY_MS)

    def _awaits_election(self) -> bool:
        """Return whether this node is a candidate in a Raft group while another node is up.

        If the node stopped now, its raised term would depose the group's leader when it restarts.
        """
        others_run = set(self._other_members()).difference(self._view.down_nodes())
        return bool(others_run) and any(
            one.failure is None and one.raft.role is Role.CANDIDATE for one in self._groups.values()
        )

    def _successors(self, excluded: Collection[int]) -> dict[int, int]:
        """Choose a successor outside `excluded` for each Raft group that this node leads, if there is one."""
        return {
            number: target
            for number, group in self._groups.items()
            if group.failure is None and (target := best_target(group, excluded)) is not None
        }

    def close(self) -> None:
        self._announcements.close()
