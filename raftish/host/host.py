"""Drives all Raft groups of one node: their timers, writes and messages.

The host collects each group's output once per event-loop iteration. Proposals therefore share appends, appends
share flushes, and the hard states of all groups share one flush. The clock, storage, network and randomness are
passed in.

The host also exchanges node heartbeats with its peers. They stand in for the heartbeats of quiescent groups, which get
no ticks. See docs/raft.md, "Quiescence".
"""

from __future__ import annotations

import math
from collections.abc import Callable, Iterable, Iterator, Sequence
from itertools import islice
from typing import Final

from raftish.core.config import Config
from raftish.core.entries import HardState
from raftish.core.liveness import NodeLiveness
from raftish.core.membership import Membership
from raftish.core.messages import (
    NO_ROUND,
    Heartbeat,
    HeartbeatResponse,
    Message,
    PreVoteRequest,
)
from raftish.core.raft import Raft
from raftish.host.elections import ElectionQueue
from raftish.host.group import Group, GroupFailed
from raftish.host.interfaces import GroupLog, HardStates, Machine, Network
from raftish.net.datagram import Beat
from raftish.tasks import Scheduler, Timer

MAX_GROUPS_PER_ITERATION: Final = 500
"""Keeps the event loop turning, and node heartbeats on time, when thousands of groups wake up together."""
MAX_RECHECKS_PER_HEARTBEAT: Final = 100
"""How many quiescent leaders may contact their missing followers in one heartbeat interval."""


class Host:
    """The Raft groups of one node. `jitter` is as for `Raft`; `tick_ms` must be well below the election timeout."""

    def __init__(
        self,
        node: int,
        config: Config,
        scheduler: Scheduler,
        hard_states: HardStates,
        network: Network,
        jitter: Callable[[], float],
        *,
        tick_ms: float = 50,
    ) -> None:
        self.node = node
        self.scheduler = scheduler
        self.now_ms: Callable[[], float] = scheduler.monotonic_ms
        self.hard_states = hard_states
        self.groups: dict[int, Group] = {}
        self.groups_added = 0
        """How many replicas have been started, including those that were removed since."""
        self.incarnation = int(jitter() * 2**53)
        """Sent with every node heartbeat. When it changes, the peers wake the groups that they share with this node."""
        self.on_activity: Callable[[int], None] = lambda number: None
        """Called with the number of a group whose state may have changed. Quiescent groups cause no calls."""
        self._config = config
        self._network = network
        self._jitter = jitter
        self._tick_ms = tick_ms
        self._woken: dict[Group, None] = {}
        """The groups that may have output."""
        self._ticking: dict[Group, None] = {}
        """The groups that are neither quiescent nor waiting for their turn to campaign."""
        self._rechecks: dict[Group, None] = {}
        """The quiescent leaders that miss a follower on a reachable node, in the order of their turns."""
        self._elections = ElectionQueue(config.election_timeout_ms / 2)
        self._liveness = NodeLiveness(config.election_timeout_ms)
        self._peers: dict[int, None] = {}
        """The nodes that get node heartbeats."""
        self._early_pre_votes: dict[int, tuple[PreVoteRequest, float]] = {}
        """For groups that are not open yet: the latest request, and the time by which its sender will repeat it."""
        self._last_stop_ms: float = self.now_ms()
        """When a replica last stopped. Those of an earlier process stopped before this one started."""
        self._last_beat = 0.0
        self._node_heartbeat_is_due = False
        self._processing_is_due = False
        self._ticked_ms: float = self.now_ms()
        self._skipped_expiry = False
        self._closed = False
        self._timer: Timer | None = None
        """None while there are neither peers nor groups that need ticks."""

    def add(
        self,
        number: int,
        log: GroupLog,
        hard_state: HardState,
        known_members: Iterable[tuple[int, Membership]],
        machine: Machine,
        *,
        commit: int = 0,
        is_new: bool = False,
        may_campaign: bool = True,
        may_quiesce: bool = True,
    ) -> Group:
        """Start a replica from its flushed `log` and `hard_state`.

        Entries up to `commit` must be committed and already applied. See `Raft` for the other arguments.
        """
        if number in self.groups:
            raise ValueError(f"Raft group {number} already exists on this node")
        raft = Raft(
            self.node,
            self._config,
            log,
            hard_state,
            known_members,
            self._jitter,
            self.now_ms(),
            commit=commit,
            is_new=is_new,
            may_campaign=may_campaign,
            liveness=self._liveness if may_quiesce else None,
            stopped_since_ms=self._last_stop_ms,
        )
        group = self.groups[number] = Group(self, number, raft, log, machine)
        self.groups_added += 1
        early = self._early_pre_votes.pop(number, None)
        # The driver decides when a new group holds its first election.
        if early is not None and not is_new:
            raft.step(early[0], self.now_ms())
        self.wake(group)
        return group

    def remove(self, number: int, *, wake_peers: bool = True) -> None:
        """Stop a replica.

        Args:
            wake_peers: Tell the other replicas, which may be quiescent. That briefly wakes all groups of this node,
                so pass False if the whole group is being deleted or this node is no longer a member.
        """
        group = self.groups.pop(number)
        group.fail(GroupFailed("the group was removed from this node"), wake_peers=wake_peers)

    def replica_stopped(self, group: Group, *, wake_peers: bool) -> None:
        self._last_stop_ms = self.now_ms()
        self._ticking.pop(group, None)
        self._rechecks.pop(group, None)
        self.on_activity(group.number)
        if wake_peers:
            self.incarnation += 1

    @property
    def awake_groups(self) -> int:
        """The number of groups that are not quiescent."""
        return len(self._ticking) + len(self._elections)

    def close(self) -> None:
        self._closed = True
        if self._timer is not None:
            self._timer.cancel()

    # Incoming messages.

    def received(self, number: int, message: Message) -> None:
        group = self.groups.get(number)
        if group is not None and group.failure is None and message.target == self.node:
            group.raft.step(message, self.now_ms())
            if group not in self._woken:
                self.wake(group)
        elif group is None and type(message) is PreVoteRequest and message.target == self.node:
            # The replica may be about to open, and the candidate would not ask again for up to two timeouts.
            self._early_pre_votes[number] = message, self.now_ms() + 2 * self._config.election_timeout_ms

    def received_beats(self, peer: int, incarnation: int, beats: Sequence[Beat]) -> None:
        now_ms = self.now_ms()
        is_back = not self._liveness.is_reachable(peer)
        if self._liveness.has_restarted(peer, incarnation):
            self._tell_groups(peer, Raft.node_restarted)
        self._liveness.on_heartbeat(peer, incarnation, now_ms)
        if is_back:
            self._peers[peer] = None
            self._start_ticks()
            for group in self._groups_with(peer):
                self._schedule(group)
        for number, beat in beats:
            self.received(number, beat)

    # Node heartbeats.

    def is_failing_over(self, peer: int) -> bool:
        """Whether `peer` has missed several node heartbeats, so recently that its groups may yet elect new leaders.

        Their election timers expire within two timeouts. A peer that is silent for longer and still leads is merely
        cut off from this node.
        """
        silent_ms = self.now_ms() - self._liveness.last_contact_ms.get(peer, -math.inf)
        return 0.5 <= silent_ms / self._config.election_timeout_ms < 2.5

    def _groups_with(self, peer: int) -> Iterator[Group]:
        for group in self.groups.values():
            if group.failure is None and (peer in group.raft.membership or peer == group.raft.leader):
                yield group

    def _tell_groups(self, peer: int, event: Callable[[Raft, int, float], None]) -> None:
        now_ms = self.now_ms()
        for group in self._groups_with(peer):
            event(group.raft, peer, now_ms)
            self._schedule(group)

    def _expire_peers(self, now_ms: float) -> None:
        was_paused = now_ms - self._ticked_ms > self._config.election_timeout_ms / 2
        self._ticked_ms = now_ms
        # After a pause of this process, the peers' heartbeats are still in the socket. Give them one tick.
        self._skipped_expiry = was_paused and not self._skipped_expiry
        if not self._skipped_expiry:
            for peer in self._liveness.expire(now_ms):
                self._tell_groups(peer, Raft.node_lost)

    def _begin_heartbeat_interval(self, now_ms: float) -> None:
        for number, (_, until_ms) in list(self._early_pre_votes.items()):
            if until_ms < now_ms:
                del self._early_pre_votes[number]
        for peer in list(self._peers):
            if not self._liveness.is_reachable(peer) and not any(self._groups_with(peer)):
                del self._peers[peer]
        if self._peers:
            self._node_heartbeat_is_due = True
            self._process_soon()
        for group in _take(self._rechecks, MAX_RECHECKS_PER_HEARTBEAT):
            group.raft.tick(now_ms)
            self.wake(group)

    # Scheduling.

    def wake(self, group: Group) -> None:
        """Process the group's output in the next event-loop iteration."""
        self._woken[group] = None
        if not self._processing_is_due:
            self._process_soon()

    def _process_soon(self) -> None:
        if not self._processing_is_due:
            self._processing_is_due = True
            self.scheduler.call_soon(self._process_groups)

    def _schedule(self, group: Group) -> None:
        """Start or stop the group's ticks, depending on whether it is quiescent."""
        self.on_activity(group.number)
        raft = group.raft
        # A leader without followers has no use for timers.
        if (raft.leadership is None or raft.leadership.progress) and not raft.is_quiescent:
            self._ticking[group] = None
            if self._timer is None:
                self._start_ticks()
            return
        self._ticking.pop(group, None)
        if raft.leadership is not None and raft.leadership.quiescence.misses_follower:
            self._rechecks[group] = None

    def _start_ticks(self) -> None:
        if self._timer is None and not self._closed:
            self._ticked_ms = self.now_ms()
            self._timer = self.scheduler.call_later(self._tick_ms, self._tick)

    def _tick(self) -> None:
        if self._closed or not (self._peers or self.awake_groups):
            self._timer = None
            return
        now_ms = self.now_ms()
        self._timer = self.scheduler.call_later(self._tick_ms * self._ticks_until_due(now_ms), self._tick)
        self._expire_peers(now_ms)
        beat = now_ms // self._config.heartbeat_ms
        if beat != self._last_beat:
            self._last_beat = beat
            self._begin_heartbeat_interval(now_ms)
        self._tick_groups(now_ms)

    def _ticks_until_due(self, now_ms: float) -> int:
        """An idle node whose peers are well sleeps until its next heartbeat, because waking up is most of its cost."""
        heartbeat_ms = self._config.heartbeat_ms
        wait_ms = heartbeat_ms - now_ms % heartbeat_ms
        for group in self._ticking:
            if group.raft.liveness is not None or group.raft.is_election_due(now_ms + wait_ms):
                return 1
        if self._elections or self._liveness.silent_nodes(now_ms + wait_ms):
            return 1
        return math.ceil(wait_ms / self._tick_ms)

    def _tick_groups(self, now_ms: float) -> None:
        for group in self._elections.take_admitted(now_ms):
            if group.raft.tick(now_ms):
                self.wake(group)
            self._schedule(group)
        waiting = []
        for group in self._ticking:
            raft = group.raft
            # A group that never quiesces, such as that of the metadata, does not queue behind the others.
            is_limited = raft.liveness is not None and raft.is_election_due(now_ms)
            if is_limited and not self._elections.admit(group, now_ms):
                waiting.append(group)
            elif raft.tick(now_ms):
                self.wake(group)
        for group in waiting:
            del self._ticking[group]

    def _process_groups(self) -> None:
        self._processing_is_due = False
        if self._closed:
            return
        woken = _take(self._woken, MAX_GROUPS_PER_ITERATION)
        if self._woken:
            self._process_soon()
        # A replica may stop below, after it has offered quiescence. The offer must not carry the new incarnation.
        incarnation = self.incarnation
        messages: dict[int, list[tuple[int, Message]]] = {}
        beats: dict[int, list[Beat]] = {}
        if self._node_heartbeat_is_due:
            self._node_heartbeat_is_due = False
            beats = {peer: [] for peer in self._peers}
        for group in woken:
            output = group.process_output()
            if output is None:
                continue
            if group.failure is None:
                self._schedule(group)
            for message in output.messages:
                # A heartbeat that only carries the commit index follows every commit. On the stream it shares a write
                # with other messages, whereas a datagram costs system calls and a signature of its own.
                if type(message) is HeartbeatResponse or (
                    type(message) is Heartbeat and message.round != NO_ROUND
                ):
                    beats.setdefault(message.target, []).append((group.number, message))
                else:
                    messages.setdefault(message.target, []).append((group.number, message))
        for peer, of_peer in messages.items():
            self._network.send(peer, of_peer)
        for peer, beats_of_peer in beats.items():
            self._peers[peer] = None
            self._network.send_beats(peer, incarnation, beats_of_peer)


def _take(queue: dict[Group, None], limit: int) -> list[Group]:
    """Remove and return the first `limit` groups."""
    if len(queue) <= limit:
        taken = list(queue)
        queue.clear()
        return taken
    taken = list(islice(queue, limit))
    for group in taken:
        del queue[group]
    return taken
