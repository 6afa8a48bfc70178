"""Drives all Raft groups of one node: their timers, writes and messages.

The host collects each group's output once per event-loop iteration. Proposals therefore share appends, appends
share flushes, and the hard states of all groups share one flush. The clock, storage, network and randomness are
passed in.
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
"""The longest time that a lazy proposal waits to be batched with others."""
MAX_LINGERING_BYTES = 256 << 10
"""Far below the headroom of `Leadership.is_nearly_full`, so that a proposal with an index is never refused."""


class Scheduler(Protocol):
    """The clock and deferred calls of an event loop. `storage.io.clock.Scheduler` implements it."""

    def monotonic_ms(self) -> int: ...

    def call_soon(self, callback: Callable[..., Any], *args: Any) -> None: ...

    def call_later(self, delay_ms: float, callback: Callable[..., Any], *args: Any) -> Any: ...


class GroupLog(LogView, Protocol):
    """A group's log. Callbacks never run synchronously. `entries` raises OSError if a read fails or finds damage."""

    def write(self, truncate_from: int | None, entries: Sequence[Entry]) -> None:
        """Truncate the log if requested, then append. Raises OSError."""
        ...

    def when_all_durable(self, callback: Done) -> None:
        """Call `callback` when everything written so far is flushed."""
        ...


class HardStates(Protocol):
    """The store for the hard states of all groups of a node."""

    def write(self, group: int, hard_state: HardState) -> None:
        """Write the state to the page cache. A failure is reported by `when_all_durable`."""
        ...

    def when_all_durable(self, callback: Done) -> None: ...


class Network(Protocol):
    """The transport to other nodes. It never blocks, and may drop messages."""

    def send(self, peer: int, messages: Sequence[tuple[int, Message]]) -> None: ...

    def send_beats(self, peer: int, beats: Sequence[Beat]) -> None: ...


class Machine(Protocol):
    """The application's state machine. The host calls these methods, which must not raise."""

    def committed(self, entries: Sequence[Entry]) -> None:
        """Apply the next committed entries. Each is delivered once per process lifetime, in order."""
        ...

    def led_by(self, leader: int | None, term: int) -> None:
        """Report a change of leader or term. All entries of the log have been written at this point."""
        ...

    def restore(self, request: SnapshotRequest, done: Done) -> None:
        """Durably replace the log and the state with a snapshot as of `request.index`."""
        ...


class LogMachine(Protocol):
    """Like `Machine`, for an application whose state is the log itself, so that entries need not be read back."""

    def committed_to(self, index: int) -> None:
        """Report that all entries up to `index` are committed."""
        ...

    def led_by(self, leader: int | None, term: int) -> None: ...

    def restore(self, request: SnapshotRequest, done: Done) -> None:
        """Durably replace the log with committed entries that reach at least `request.index`."""
        ...

    def known_members(self) -> Iterable[tuple[int, Membership]]:
        """Return the configurations in the restored log, in the form that `Host.add` takes."""
        ...


class Lost(Exception):
    """The proposal will never be committed."""


class InDoubt(Exception):
    """The outcome of the proposal is unknown, because this node replaced its log with a snapshot."""


class GroupFailed(Exception):
    """The replica has failed or was removed, and no longer takes part in its group."""


class Group:
    """This node's replica of one Raft group. Create it with `Host.add`."""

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

    # Application interface.

    @property
    def leader(self) -> int | None:
        return self.raft.leader

    def propose(self, payloads: Sequence[bytes], done: Done) -> Proposed:
        """Append entries to the log.

        Args:
            done: Gets None once all entries are committed and applied on this node; otherwise `Lost`, `InDoubt` or
                `GroupFailed`. The outcome stays open while the group has no leader, so callers need their own
                timeout.

        Raises:
            NotLeader: This node is not the leader.
            NotNow: Too much is uncommitted, or a leadership transfer is in progress.
            GroupFailed: The replica has failed.
        """
        self._check()
        self.hurry()
        proposed = self.raft.propose(payloads, self._host.now_ms())
        self._proposals.append((proposed, done))
        self._host.wake(self)
        return proposed

    @property
    def next_index(self) -> int:
        """The index that this leader's next proposal will get."""
        return self.raft.log.last_index + len(self._lingering) + 1

    def propose_lazily(self, payload: bytes, done: Done) -> int:
        """Queue an entry and return the index that it will get.

        The entry is proposed with the next proposal or barrier, on `hurry`, or after `LINGER_MS`. Call this only
        when `propose` would be accepted. `done` is as for `propose`.
        """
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
        """Fail the lazy proposals if the leadership that accepted them has ended."""
        if self._lingering and (self.raft.leadership is None or self.raft.term != self._lingering_term):
            self._lose_lingering()

    def _lose_lingering(self) -> None:
        for _, done in self._lingering:
            self._host.scheduler.call_soon(done, Lost())
        self._lingering, self._lingering_bytes = [], 0

    def change_members(self, change: Change, done: Done) -> Proposed:
        """Propose a membership change. Like `propose`, but may also raise `ChangeRefused`."""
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
        """Start a pre-vote now, unless a leader is known."""
        self._check()
        self.raft.stand(self._host.now_ms())
        self._host.wake(self)

    def _check(self) -> None:
        if self.failure is not None:
            raise GroupFailed(str(self.failure)) from self.failure

    # Called by the host.

    def step(self, message: Message, now_ms: float) -> None:
        self.raft.step(message, now_ms)

    def turn(self) -> Output | None:
        """Take the core's output, write it and apply committed entries. The host sends the returned messages."""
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
            # Apply and send nothing: the commit index may cover the entries that could not be written. The output
            # is put back so that `fail` reports its barriers.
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
        """Stop taking part in the group, and fail all proposals and barriers. Only the first error is kept."""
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
        may_stand: bool = True,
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
