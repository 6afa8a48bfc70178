"""Drives all Raft groups of one node: their timers, writes and messages.

The host collects each group's output once per event-loop iteration. Proposals therefore share appends, appends
share flushes, and the hard states of all groups share one flush. The clock, storage, network and randomness are
passed in.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Sequence

from raftish.core.config import Config
from raftish.core.entries import HardState
from raftish.core.membership import Membership
from raftish.core.messages import Heartbeat, HeartbeatResponse, Message
from raftish.core.raft import Raft
from raftish.host.detector import Detector
from raftish.host.group import Group, GroupFailed
from raftish.host.interfaces import GroupLog, HardStates, LogMachine, Machine, Network, Scheduler
from raftish.net.datagram import Beat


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
        self.hard_states = hard_states
        self.groups: dict[int, Group] = {}
        self._config = config
        self._network = network
        self._jitter = jitter
        self._tick_ms = tick_ms
        self._woken: dict[Group, None] = {}
        self._detectors: dict[int, Detector] = {}
        self._closed = False
        self._timer = scheduler.call_later(tick_ms, self._tick)

    def now_ms(self) -> float:
        return self.scheduler.monotonic_ms()

    def add(
        self,
        number: int,
        log: GroupLog,
        hard_state: HardState,
        known_members: Iterable[tuple[int, Membership]],
        machine: Machine | LogMachine,
        *,
        commit: int = 0,
        is_new: bool = False,
        may_campaign: bool = True,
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
        )
        group = self.groups[number] = Group(self, number, raft, log, machine)
        self.wake(group)
        return group

    def remove(self, number: int) -> None:
        group = self.groups.pop(number)
        group.fail(GroupFailed("the group was removed from this node"))

    def close(self) -> None:
        self._closed = True
        self._timer.cancel()

    def suspects(self, peer: int) -> bool:
        """Whether `peer` has sent no heartbeat, for any group, for an unusually long time."""
        detector = self._detectors.get(peer)
        return detector is None or detector.suspects(self.now_ms())

    # Incoming messages.

    def received(self, number: int, message: Message) -> None:
        group = self.groups.get(number)
        if group is not None and group.failure is None and message.target == self.node:
            group.step(message, self.now_ms())
            self.wake(group)

    def received_beats(self, peer: int, beats: Sequence[Beat]) -> None:
        detector = self._detectors.get(peer)
        if detector is None:
            detector = self._detectors[peer] = Detector(self._config.heartbeat_ms)
        detector.heard(self.now_ms())
        for number, beat in beats:
            self.received(number, beat)

    # Scheduling.

    def wake(self, group: Group) -> None:
        if not self._woken:
            self.scheduler.call_soon(self._process_groups)
        self._woken[group] = None

    def _tick(self) -> None:
        if self._closed:
            return
        self._timer = self.scheduler.call_later(self._tick_ms, self._tick)
        now_ms = self.now_ms()
        for group in self.groups.values():
            if group.failure is None and group.raft.tick(now_ms):
                self.wake(group)

    def _process_groups(self) -> None:
        if self._closed:
            return
        woken, self._woken = self._woken, {}
        messages: dict[int, list[tuple[int, Message]]] = {}
        beats: dict[int, list[Beat]] = {}
        for group in woken:
            output = group.process_output()
            if output is None:
                continue
            for message in output.messages:
                if isinstance(message, Heartbeat | HeartbeatResponse):
                    beats.setdefault(message.target, []).append((group.number, message))
                else:
                    messages.setdefault(message.target, []).append((group.number, message))
        for peer, of_peer in messages.items():
            self._network.send(peer, of_peer)
        for peer, beats_of_peer in beats.items():
            self._network.send_beats(peer, beats_of_peer)
