"""Drives the replicas that lost durable state back into their Raft groups, and answers other nodes that do so.

`raftish.core.rebuild` has the rules. This module finds out who the other members of a group are and collects their
states. Raft then copies the log as it does for any follower. See docs/raft.md, "Rebuilding lost state".
"""

from __future__ import annotations

import logging
from collections import defaultdict
from collections.abc import Awaitable, Callable, Collection, Iterable, Mapping, Sequence
from typing import Final

from broker.metadata.moves import removal_obstacle
from broker.metadata.records import RangeRecord, directory
from broker.peers.transfer import ReplicaState, ReplicaStatesRequest, ReplicaStatesResponse
from broker.replicas.hosted import HostedReplica
from broker.replicas.manager import ReplicaManager
from broker.replicas.raft.damaged_files import delete_damaged_files, directory_bytes
from broker.replicas.raft.hard_states import HardStateTable
from broker.replicas.raft.metadata_group import METADATA_GROUP
from broker.replicas.raft.peer_directory import PeerDirectory
from raftish.core.entries import HardState
from raftish.core.rebuild import Bounds, PeerState, bounds_from
from raftish.host.group import Group
from raftish.host.host import Host
from raftish.net.rpc import Respond, Retry, RpcEndpoint, RpcFailed
from raftish.tasks import Signal, TaskScope, TimedOut, gather, sleep, timeout
from storage.io.disk import Disk

log = logging.getLogger("sealog")

PASS_INTERVAL_MS: Final = 200
"""A rebuild waits for the states of other nodes, which it learns only by asking again."""
CATCH_UP_TIMEOUT_MS: Final = 2_000
GROUPS_PER_REQUEST: Final = 500
MEASURE_AGAIN_MS: Final = 60_000
"""Retention may shrink a replica whose repair waits for disk space. Measuring it opens all its files."""
REPORT_REPAIR_MS: Final = 24 * 3_600_000
"""A repair can be over between two scrapes, so it is reported for this long afterwards."""
_RETRY: Final = Retry(first_ms=200, max_ms=800, max_attempts=3)
_UNKNOWN_CAUSE: Final = "missing, outdated or damaged data from its peers; its log has the details"

_States = dict[int, dict[int, ReplicaState]]
"""By Raft group and then by node."""


class RebuildDriver:
    """Works on the groups in `HardStateTable.rebuilding`, and costs nothing while there are none.

    Args:
        catch_up: Returns once this node has applied all metadata that was committed before the call.
    """

    def __init__(
        self,
        disk: Disk,
        rpc: RpcEndpoint,
        host: Host,
        hard_states: HardStateTable,
        manager: ReplicaManager,
        peers: PeerDirectory,
        catch_up: Callable[[], Awaitable[None]],
    ) -> None:
        self._disk = disk
        self._rpc = rpc
        self._host = host
        self._hard_states = hard_states
        self._manager = manager
        self._peers = peers
        self._catch_up = catch_up
        self._without_source: set[int] = set()
        self._without_room: dict[int, tuple[int, int]] = {}
        """By Raft group, the bytes that `reserve_room` has refused, and when to measure the replica again."""
        self._copy_bytes: dict[int, int] = {}
        """By Raft group, the disk space that `reserve_room` has granted."""
        self._silent: set[int] = set()
        self._last_repair: tuple[int, str] | None = None
        self._known_bounds: dict[int, tuple[HardState, Bounds]] = {}
        """Of the replicas that `start_over` has emptied. A further loss changes the hard state, and so voids them."""
        self._cause = _UNKNOWN_CAUSE
        self._has_resumed = False
        """Tells a rebuild that succeeded from one that ended because its topic was deleted."""
        self._marked = Signal()
        self._tasks = TaskScope()
        hard_states.on_rebuilding = self._marked.notify
        rpc.serve(ReplicaStatesRequest, lambda *arguments: self._tasks.spawn(self._answer(*arguments)))

    def start(self) -> None:
        self._tasks.spawn(self._rebuild_metadata())
        self._tasks.spawn(self._rebuild_ranges())

    def close(self) -> None:
        self._tasks.close()

    @property
    def groups(self) -> Collection[int]:
        """The Raft groups whose replica on this node is being rebuilt."""
        return self._hard_states.rebuilding

    @property
    def awaits_metadata(self) -> bool:
        """Whether this node lost its data and has yet to learn which ranges it had. `groups` may lack those."""
        return self._hard_states.marks_new_slots

    @property
    def without_source(self) -> set[int]:
        """Those of `groups` in which a majority of the replicas has no intact log."""
        return self._without_source.intersection(self.groups)

    @property
    def silent_nodes(self) -> list[int]:
        """The nodes that did not answer when they were last asked."""
        return sorted(self._silent)

    @property
    def recent_repair(self) -> str | None:
        """What this process repaired last, and why, if that ended less than `REPORT_REPAIR_MS` ago."""
        if self._last_repair is None:
            return None
        ended_ms, what = self._last_repair
        return what if self._host.scheduler.monotonic_ms() - ended_ms < REPORT_REPAIR_MS else None

    def note_repair(self, what: str) -> None:
        """Record that a repair has ended, for `recent_repair`."""
        self._last_repair = self._host.scheduler.monotonic_ms(), what

    def _awaiting_bounds(self, number: int) -> Group | None:
        group = self._host.groups.get(number)
        return group if group and group.failure is None and group.raft.rebuild.awaits_bounds else None

    # The metadata group.

    async def _rebuild_metadata(self) -> None:
        """This node's own log may name outdated members, so it takes them from the most up-to-date peer."""
        while True:
            while METADATA_GROUP not in self.groups:
                await self._marked.wait()
            await sleep(self._host.scheduler, PASS_INTERVAL_MS)
            if self._awaiting_bounds(METADATA_GROUP) is None:
                continue
            self._peers.extra_addresses = {**self._peers.hints, **self._peers.extra_addresses}
            nodes = {*self._peers.configured, *self._peers.extra_addresses} - {self._rpc.node_id}
            states = (await self._collect({METADATA_GROUP: nodes}))[METADATA_GROUP]
            intact = [state for state in states.values() if state.last_entry is not None]
            if intact:
                configurations = max(intact, key=lambda state: state.last_entry or (0, 0)).configurations
                voters: set[int] = set().union(*configurations)
                # `--peers` may name removed nodes, and the operator must not be told to start those.
                self._silent -= nodes - voters
                self._resume(METADATA_GROUP, states, voters, configurations)

    # Ranges.

    async def _rebuild_ranges(self) -> None:
        while True:
            if not self.groups:
                self._delete_damaged_files()
                await self._marked.wait()
            while self.groups or self.awaits_metadata:
                await sleep(self._host.scheduler, PASS_INTERVAL_MS)
                waiting = [number for number in sorted(self.groups) if number in self._manager.hosted]
                await self._resume_ranges([number for number in waiting if self._needs_peers(number)])
            self._silent.clear()
            self._without_source.clear()
            self._known_bounds.clear()
            log.warning("No replica on this node is waiting for a rebuild any more")
            if self._has_resumed:
                self._has_resumed = False
                self.note_repair(self._cause)
            self._cause = _UNKNOWN_CAUSE

    def _needs_peers(self, number: int) -> bool:
        # A replica that is not open cannot resume, but the answers show whether it has a source at all.
        return number not in self._host.groups or self._awaiting_bounds(number) is not None

    async def _resume_ranges(self, numbers: Sequence[int]) -> None:
        if not numbers:
            return
        # An outdated record could omit a member that knows more than the others.
        await self._catch_up()
        records = {
            number: record
            for number in numbers
            if (record := self._manager.record(number)) is not None and self._rpc.node_id in record.holders
        }
        states = await self._collect({number: self._others(record) for number, record in records.items()})
        for number, record in records.items():
            self._resume(number, states[number], self._others(record), record.configurations)

    def _others(self, record: RangeRecord) -> set[int]:
        """The other nodes that are members of the range's Raft group, or may still act as members."""
        return {*record.holders, *set(record.left).difference(record.dropped)} - {self._rpc.node_id}

    def _resume(
        self,
        number: int,
        states: Mapping[int, ReplicaState],
        members: set[int],
        configurations: Iterable[Collection[int]],
    ) -> None:
        marked, bounds = self._known_bounds.get(number, (None, None))
        if number not in self._hard_states or marked != self._hard_states.state(number):
            if members - states.keys() - {self._rpc.node_id}:
                return
            bounds = _bounds(states, configurations)
        if bounds is None:
            self._without_source.add(number)
            return
        self._without_source.discard(number)
        group = self._awaiting_bounds(number)
        if group is not None:
            group.resume_rebuild(bounds)
            self._known_bounds.pop(number, None)
            self._has_resumed = True

    def _delete_damaged_files(self) -> None:
        try:
            delete_damaged_files(self._disk)
        except OSError as error:
            log.warning("Cannot delete the files of replicas that have been rebuilt: %s", error)

    # Damaged replicas.

    async def bounds_without(self, hosted: HostedReplica) -> Bounds | None:
        """Return the bounds for rebuilding a damaged replica, or None if it must keep its files for now.

        The result is only a forecast unless the replica is offline. An offline replica reports no log, so of two that
        ask at the same time, at least one sees that it cannot rely on the other.
        """
        try:
            await timeout(self._host.scheduler, CATCH_UP_TIMEOUT_MS, self._catch_up())
        except TimedOut:
            return None
        number, record, node_id = hosted.number, hosted.record, self._rpc.node_id
        others, configurations = self._others(record), record.configurations
        committed = hosted.replica.commit_index if hosted.replica is not None else 0
        states = (await self._collect({number: others}, is_rebuilding=hosted.replica is None))[number]
        own = self._hard_states.state(number)
        has_leader = not own.rebuilding and any(one.leads and one.term >= own.term for one in states.values())
        intact = [node for node, one in states.items() if one.last_entry and one.last_entry[1] >= committed]
        damaged = [node for node in intact if states[node].is_damaged]
        # An offline replica has no commit index. A peer that lags is no source, as it may depend on a damaged one.
        highest = max((one.commit for one in states.values()), default=0)
        lagging = [
            node
            for node, one in states.items()
            if one.last_entry and one.last_entry[1] < highest and not one.leads
        ]
        if (
            not (has_leader or others <= states.keys())
            or any(removal_obstacle(voters, node_id, intact, damaged + lagging) for voters in configurations)
            # Damaged replicas that still work take turns, so that their Raft group keeps a majority.
            or (not hosted.has_failed and any(node < node_id for node in damaged))
        ):
            return None
        return _bounds(states, configurations)

    def reserve_room(self, hosted: HostedReplica) -> bool:
        """Return whether the disk has room for a second copy of the replica, beside the other repairs' copies.

        A rebuild that filled the disk would never end, because the damaged files are deleted only after it.
        """
        number, replicas = hosted.number, self._manager.hosted
        self._copy_bytes = {
            other: size_bytes
            for other, size_bytes in self._copy_bytes.items()
            if other != number and other in replicas and (other in self.groups or replicas[other].repair)
        }
        room_bytes = self._manager.disk_guard.room()[0] - sum(self._copy_bytes.values())
        now_ms = self._host.scheduler.monotonic_ms()
        refused_bytes, measure_at_ms = self._without_room.get(number, (0, now_ms))
        if refused_bytes > room_bytes and now_ms < measure_at_ms:
            return False
        size_bytes = directory_bytes(self._disk, directory(number))
        if size_bytes > room_bytes:
            if number not in self._without_room:
                log.error(
                    "The repair of range %s waits for %d bytes of free disk space", hosted.name, size_bytes
                )
            self._without_room[number] = size_bytes, now_ms + MEASURE_AGAIN_MS
            return False
        self._without_room.pop(number, None)
        self._copy_bytes[number] = size_bytes
        return True

    async def start_over(self, hosted: HostedReplica) -> bool:
        """Replace a damaged, offline replica with an empty one that is to be rebuilt, if `bounds_without` allows it.

        Raises like `ReplicaManager.start_over`.
        """
        if (bounds := await self.bounds_without(hosted)) is None:
            return False
        self._cause = f"its replica of range {hosted.name} from its peers: {hosted.damage}"
        self._known_bounds[hosted.number] = self._hard_states.state(hosted.number).marked_rebuilding(), bounds
        await self._manager.start_over(hosted)
        return True

    # Sending ReplicaStatesRequest.

    async def _collect(
        self, members: Mapping[int, Collection[int]], *, is_rebuilding: bool = True
    ) -> _States:
        """Ask the given nodes about each group. Nodes that do not answer are left out of the result."""
        answered = await self._ask(members, is_rebuilding=is_rebuilding)
        states = await self._ask(answered, is_rebuilding=is_rebuilding)  # `bounds_from` says why.
        silent = {node for number, nodes in members.items() for node in nodes if node not in states[number]}
        self._silent = self._silent.difference(*members.values()) | silent
        return states

    async def _ask(self, members: Mapping[int, Collection[int]], *, is_rebuilding: bool) -> _States:
        groups_of: dict[int, list[int]] = defaultdict(list)
        for number, nodes in members.items():
            for node in sorted(nodes):
                groups_of[node].append(number)
        states: _States = {number: {} for number in members}

        async def ask(node: int, numbers: list[int]) -> None:
            for start in range(0, len(numbers), GROUPS_PER_REQUEST):
                asked = tuple(numbers[start : start + GROUPS_PER_REQUEST])
                try:
                    response = await self._rpc.call(node, ReplicaStatesRequest(asked, is_rebuilding), _RETRY)
                except RpcFailed:
                    return
                self._peers.extra_addresses = {**response.addresses, **self._peers.extra_addresses}
                for number, state in zip(asked, response.states, strict=False):
                    states[number][node] = state

        await gather(ask(node, numbers) for node, numbers in groups_of.items())
        return states

    # Handling ReplicaStatesRequest.

    async def _answer(
        self, peer: int, request: ReplicaStatesRequest, respond: Respond[ReplicaStatesResponse]
    ) -> None:
        led = []
        for number in request.groups if request.is_rebuilding else ():
            group = self._host.groups.get(number)
            if group is not None and group.failure is None and group.raft.is_leader:
                group.forget_progress(peer)
                led.append((group, group.raft.log.last_index))
        # The answer must cover all that the peer may have acknowledged, yet name no entry that a power cut can undo.
        for group, index in led:
            while group.failure is None and group.raft.is_leader and group.raft.log.durable_index < index:
                await group.changed()
        states = tuple(self._state_of(number) for number in request.groups)
        nodes = {node for state in states for voters in state.configurations for node in voters}
        respond(ReplicaStatesResponse(states, self._peers.addresses_of(nodes)))

    def _state_of(self, number: int) -> ReplicaState:
        group = self._host.groups.get(number)
        if group is None or group.failure is not None:
            state = self._hard_states.state(number) if number in self._hard_states else HardState(0, None)
            return ReplicaState(state.term, state.loss_term, None)
        raft = group.raft
        if raft.outbox.hard_state.rebuilding:
            return ReplicaState(raft.term, raft.loss_term, None)
        hosted = self._manager.hosted.get(number)
        memberships = raft.memberships.possible(raft.commit)
        return ReplicaState(
            raft.term,
            raft.loss_term,
            raft.log.last_durable_entry,
            is_damaged=hosted is not None and hosted.is_faulty,
            configurations=() if hosted else tuple(tuple(sorted(one.voters)) for one in memberships),
            leads=raft.is_leader and raft.log.last_durable_entry[0] == raft.term,
            commit=raft.commit,
            may_be_voter=raft.may_be_voter,
        )


def _bounds(states: Mapping[int, ReplicaState], configurations: Iterable[Collection[int]]) -> Bounds | None:
    peers = {
        node: PeerState(one.term, one.loss_term, one.last_entry, one.may_be_voter)
        for node, one in states.items()
    }
    return bounds_from(peers, configurations)
