"""Drives the groups of one node: time, persistence and messages of all of them, once per turn of the loop.

Guarantees: everything that came in one turn is handed out together, so proposals share appends, appends share flushes,
and the hard states of all groups share one; `Raft.persisted` is called in order, after both the hard state and the log
of an output are durable; a proposal is reported once: committed, lost for certain, or in doubt. A failed read, write or
flush is final: that group takes part no more, and the others go on. Clock, storage, network and randomness are handed
in.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Iterable, Sequence
from typing import Any, Protocol

from raftish.core.config import Config
from raftish.core.entries import Entry, HardState
from raftish.core.log import LogView
from raftish.core.membership import Change, Membership
from raftish.core.messages import Heartbeat, HeartbeatResponse, Message, SnapshotRequest
from raftish.core.outbox import Output
from raftish.core.raft import NotLeader, NotNow, Proposed, Raft
from raftish.host.detector import Detector
from raftish.net.datagram import Beat

Done = Callable[[Exception | None], None]

LINGER_MS = 100
"""So long what nobody waits for waits for company."""
MAX_LINGERING_BYTES = 256 << 10
"""Far below what `Leadership.is_nearly_full` leaves free, so that what was given an index is never refused."""


class Scheduler(Protocol):
    """An event loop's deferred calls; `storage.io.clock.Scheduler` is one."""

    def monotonic_ms(self) -> int: ...

    def call_soon(self, callback: Callable[..., Any], *args: Any) -> None: ...

    def call_later(self, delay_ms: float, callback: Callable[..., Any], *args: Any) -> Any: ...


class GroupLog(LogView, Protocol):
    """A group's log. Callbacks never come from within the call that handed them in. `entries` raises OSError, also
    for what is damaged."""

    def write(self, truncate_from: int | None, entries: Sequence[Entry]) -> None:
        """Cut off the end, then append. Raises OSError."""
        ...

    def when_all_durable(self, callback: Done) -> None:
        """When the device has everything written so far."""
        ...


class HardStates(Protocol):
    """Of all groups of a node, in one place."""

    def write(self, group: int, hard_state: HardState) -> None:
        """Write the state to the page cache. A failure is reported by `when_all_durable`."""
        ...

    def when_all_durable(self, callback: Done) -> None: ...


class Network(Protocol):
    """Sends or drops, and never waits."""

    def send(self, peer: int, messages: Sequence[tuple[int, Message]]) -> None: ...

    def send_beats(self, peer: int, beats: Sequence[Beat]) -> None: ...


class Machine(Protocol):
    """What a group is for. Called from the host's turns; must not raise."""

    def committed(self, entries: Sequence[Entry]) -> None:
        """The next entries, in order, once each in a life of the process."""
        ...

    def led_by(self, leader: int | None, term: int) -> None:
        """Who leads, as of now; all entries that the log has are written."""
        ...

    def restore(self, request: SnapshotRequest, done: Done) -> None:
        """Replace the log and the state by those as of `request.index`, durably."""
        ...


class LogMachine(Protocol):
    """A machine whose state is its log: it needs no entry handed back that it has written. As `Machine` otherwise."""

    def committed_to(self, index: int) -> None:
        """Everything up to `index` is committed."""
        ...

    def led_by(self, leader: int | None, term: int) -> None: ...

    def restore(self, request: SnapshotRequest, done: Done) -> None:
        """Replace the log by one of committed entries that goes up to `request.index` or farther, durably."""
        ...

    def known_members(self) -> Iterable[tuple[int, Membership]]:
        """Of the log that was restored, as `Host.add` takes it."""
        ...


class Lost(Exception):
    """The proposal will never be committed."""


class InDoubt(Exception):
    """The proposal may have been committed: this node took a newer state, in which it cannot be told."""


class GroupFailed(Exception):
    """The group's storage failed; this node takes no part in it any more."""


class Group:
    """One group on this node; `Host.add` makes it."""

    def __init__(
        self, host: Host, number: int, raft: Raft, log: GroupLog, machine: Machine | LogMachine
    ) -> None:
        self.number = number
        self.raft = raft
        self.failure: Exception | None = None
        self.on_progress: Callable[[], None] | None = None
        """Called after the group has processed its input, when the followers' progress may have changed."""
        self._host = host
        self._log = log
        self._machine = machine
        self._committed: Callable[[Sequence[Entry]], None] | None = getattr(machine, "committed", None)
        self._committed_to: Callable[[int], None] | None = getattr(machine, "committed_to", None)
        self._applied = raft.commit
        self._proposals: deque[tuple[Proposed, Done]] = deque()
        self._lingering: list[tuple[bytes, Done]] = []
        self._lingering_bytes = 0
        self._lingering_term = 0
        self._linger_is_timed = False
        self._writes: deque[list[int]] = deque()
        """[seq, flushes awaited], oldest first."""
        self._unflushed_seq = 0
        """The last output that is written and whose flush has not been requested; 0 if there is none."""
        self._log_is_dirty = False
        self._told: tuple[int | None, int] = (None, -1)
        self._applying_bytes = raft.config.max_message_bytes

    # Users.

    @property
    def leader(self) -> int | None:
        return self.raft.leader

    def propose(self, payloads: Sequence[bytes], done: Done) -> Proposed:
        """`done(None)` when all of them are committed and applied here; `done(Lost())` when they cannot be any more.

        Whether they will be may stay open for as long as no leader is elected: who waits sets itself a limit.
        Raises `NotLeader`, `NotNow`, `GroupFailed`.
        """
        self._check()
        self.hurry()
        proposed = self.raft.propose(payloads, self._host.now_ms())
        self._proposals.append((proposed, done))
        self._host.wake(self)
        return proposed

    @property
    def next_index(self) -> int:
        """Of what this leader proposes next."""
        return self.raft.log.last_index + len(self._lingering) + 1

    def propose_lazily(self, payload: bytes, done: Done) -> int:
        """The index that it will have. It is proposed with what comes next, by `hurry`, or after `LINGER_MS`. `done`
        and errors as for `propose`; to be called where `propose` would be taken."""
        self._check()
        raft = self.raft
        if raft.leadership is None:
            raise NotLeader(raft.leader)
        self._drop_stale()
        index = self.next_index
        self._lingering.append((payload, done))
        self._lingering_bytes += len(payload)
        self._lingering_term = raft.term
        if self._lingering_bytes > MAX_LINGERING_BYTES:
            self.hurry()
        elif not self._linger_is_timed:
            self._linger_is_timed = True
            self._host.scheduler.call_later(LINGER_MS, self._lingered)
        return index

    def _lingered(self) -> None:
        self._linger_is_timed = False
        self.hurry()

    def hurry(self) -> None:
        """Commit the lazy proposals now."""
        self._propose_lingering()
        leadership = self.raft.leadership
        if leadership is not None and leadership.flush():
            self._host.wake(self)

    def _propose_lingering(self) -> None:
        """Replicate the lazy proposals. Their flush waits for `hurry`, so that a commit finds none in progress."""
        self._drop_stale()
        if not self._lingering:
            return
        lingering, self._lingering, self._lingering_bytes = self._lingering, [], 0
        proposed = self.raft.propose([payload for payload, _ in lingering], self._host.now_ms(), flush=False)
        for index, (_, done) in enumerate(lingering, proposed.first):
            self._proposals.append((Proposed(proposed.term, index, index), done))
        self._host.wake(self)

    def _drop_stale(self) -> None:
        """What lingers is of one leadership, and lost with it."""
        if self._lingering and (self.raft.leadership is None or self.raft.term != self._lingering_term):
            self._lose_lingering()

    def _lose_lingering(self) -> None:
        for _, done in self._lingering:
            self._host.scheduler.call_soon(done, Lost())
        self._lingering, self._lingering_bytes = [], 0

    def change_members(self, change: Change, done: Done) -> Proposed:
        """As `propose`; raises `ChangeRefused` as well."""
        self._check()
        self.hurry()
        proposed = self.raft.change_members(change, self._host.now_ms())
        self._proposals.append((proposed, done))
        self._host.wake(self)
        return proposed

    def barrier(self, done: Done, term: int) -> None:
        """Call `done(None)` once everything proposed so far is replicated and a majority has confirmed this leader.

        No flush is awaited; see `raftish.core.barriers`. `done` is always called, in a later event-loop iteration. It
        gets `NotLeader` unless this node leads in `term` throughout, `GroupFailed`, or `NotNow` at the limit of
        pending barriers.
        """
        try:
            self._check()
            if self.raft.term != term:
                raise NotLeader(self.raft.leader)
            self._propose_lingering()
            self.raft.barrier(done, self._host.now_ms())
        except (NotLeader, NotNow, GroupFailed) as error:
            self._host.scheduler.call_soon(done, error)
        else:
            self._host.wake(self)

    def transfer(self, target: int) -> None:
        self._check()
        self.hurry()
        self.raft.transfer(target, self._host.now_ms())
        self._host.wake(self)

    def stand(self) -> None:
        """Stand for election now, where no leader is known."""
        self._check()
        self.raft.stand(self._host.now_ms())
        self._host.wake(self)

    def _check(self) -> None:
        if self.failure is not None:
            raise GroupFailed(str(self.failure)) from self.failure

    # The host.

    def step(self, message: Message, now_ms: float) -> None:
        self.raft.step(message, now_ms)

    def turn(self) -> Output | None:
        """Hand out, write, apply; the messages are the host's to send."""
        if self.failure is not None:
            return None
        output = self.raft.outbox.output
        try:
            output = self.raft.take_output()
            if output.seq:
                self._write(output)
            if self._unflushed_seq and (output.flush or output.restore is not None):
                self._flush(hard_state=output.hard_state is not None)
            if output.restore is not None:
                self._machine.restore(output.restore, self._restored)
            self._apply(output.commit)
        except OSError as error:
            # Nothing more of it happens: what is committed may be what could not be written. Its barriers fail.
            self.raft.outbox.output = output
            self.fail(error)
            return None
        self._drop_stale()
        told = (self.raft.leader, self.raft.term)
        if told != self._told:
            self._told = told
            self._machine.led_by(*told)
        for result in output.barriers:
            result.context(None if result.index is not None else NotLeader(self.raft.leader))
        if self.on_progress is not None:
            self.on_progress()
        return output

    def _write(self, output: Output) -> None:
        self._unflushed_seq = output.seq
        if output.truncate_from is not None or output.entries:
            if output.truncate_from is not None:
                self._give_up(Lost, output.truncate_from)
            self._log.write(output.truncate_from, output.entries)
            self._log_is_dirty = True
        if output.hard_state is not None:
            self._host.hard_states.write(self.number, output.hard_state)

    def _flush(self, *, hard_state: bool) -> None:
        """Flush all outputs that are written, and report them to the core in order."""
        write = [self._unflushed_seq, self._log_is_dirty + hard_state]
        self._writes.append(write)

        def durable(error: Exception | None) -> None:
            if self.failure is not None:
                return
            if error is not None:
                self.fail(error)
                return
            write[1] -= 1
            seq = 0
            while self._writes and self._writes[0][1] == 0:
                seq = self._writes.popleft()[0]
            if seq:
                self.raft.persisted(seq, self._host.now_ms())
                self._host.wake(self)

        if self._log_is_dirty:
            self._log.when_all_durable(durable)
        if hard_state:
            self._host.hard_states.when_all_durable(durable)
        self._unflushed_seq, self._log_is_dirty = 0, False

    def _give_up(self, error: type[Exception], first: int = 0) -> None:
        while self._proposals and self._proposals[-1][0].last >= first:
            _, done = self._proposals.pop()
            self._host.scheduler.call_soon(done, error())

    def _apply(self, commit: int) -> None:
        if self._committed_to is not None:
            if commit > self._applied:
                self._applied = commit
                self._committed_to(commit)
                while self._proposals and self._proposals[0][0].last <= commit:
                    proposed, done = self._proposals.popleft()
                    done(None if self.raft.log.term_at(proposed.last) == proposed.term else Lost())
            return
        while self._applied < commit:
            entries = self.raft.log.entries(self._applied + 1, commit, self._applying_bytes)
            assert self._committed is not None
            self._committed(entries)
            self._applied = entries[-1].index
            while self._proposals and self._proposals[0][0].last <= self._applied:
                proposed, done = self._proposals.popleft()
                kept = entries[proposed.last - entries[0].index].term == proposed.term
                done(None if kept else Lost())

    def _restored(self, error: Exception | None) -> None:
        if self.failure is not None:
            return
        now_ms = self._host.now_ms()
        if error is not None:
            self.raft.snapshot_failed(now_ms)
        else:
            self.raft.snapshot_installed(now_ms, self._members_of_log())
            self._give_up(InDoubt)
            self._applied = self.raft.commit
        self._host.wake(self)

    def _members_of_log(self) -> Iterable[tuple[int, Membership]] | None:
        known: Callable[[], Iterable[tuple[int, Membership]]] | None
        known = getattr(self._machine, "known_members", None) if self._committed_to is not None else None
        return known() if known is not None else None

    def fail(self, error: Exception) -> None:
        """This node takes no part in it any more; the first reason stands."""
        if self.failure is not None:
            return
        self.failure = error
        self._lose_lingering()
        self._give_up(GroupFailed)
        if isinstance(error, OSError):
            # After a failed write or flush, the kernel may drop pages that this node has reported as written.
            self._host.hard_states.write(self.number, self.raft.outbox.hard_state.marked_suspect())
        barriers = self.raft.outbox.output.barriers
        if self.raft.leadership is not None:
            barriers += self.raft.leadership.barriers.fail_all()
        for result in barriers:
            self._host.scheduler.call_soon(result.context, GroupFailed(str(error)))
        self._machine.led_by(None, self.raft.term)
        if self.on_progress is not None:
            self.on_progress()


class Host:
    """`jitter` as `Raft` takes it; `tick_ms` a small part of the election timeout."""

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
        may_stand: bool = True,
    ) -> Group:
        """`log` and `hard_state` are as a start found them, and flushed; `commit` is known to have been committed, and
        applied; `is_new` and `may_stand` as `Raft` takes them."""
        if number in self.groups:
            raise ValueError(f"group {number} is here already")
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
            may_stand=may_stand,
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
        """Whether no heartbeat of this node, for any group, came for unusually long."""
        detector = self._detectors.get(peer)
        return detector is None or detector.suspects(self.now_ms())

    # What comes in.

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

    # Turns.

    def wake(self, group: Group) -> None:
        if not self._woken:
            self.scheduler.call_soon(self._turn)
        self._woken[group] = None

    def _tick(self) -> None:
        if self._closed:
            return
        self._timer = self.scheduler.call_later(self._tick_ms, self._tick)
        now_ms = self.now_ms()
        for group in self.groups.values():
            if group.failure is None and group.raft.tick(now_ms):
                self.wake(group)

    def _turn(self) -> None:
        if self._closed:
            return
        woken, self._woken = self._woken, {}
        messages: dict[int, list[tuple[int, Message]]] = {}
        beats: dict[int, list[Beat]] = {}
        for group in woken:
            output = group.turn()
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
