"""One Raft group on a node: connects the core to the group's log and state machine.

Invariants:

- `Raft.persisted` is called in order, and only when both the hard state and the entries of an output are durable.
- The outcome of a barrier is reported exactly once.
- A failed read, write or flush is final for this replica. The node's other groups are not affected.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Sequence
from functools import partial
from typing import Protocol

from raftish.core.entries import HardState
from raftish.core.membership import Change
from raftish.core.outbox import Output
from raftish.core.raft import NotLeader, NotNow, Proposed, Raft
from raftish.core.rebuild import Bounds
from raftish.host.held_outputs import HeldOutputs, PendingWrite
from raftish.host.interfaces import Done, GroupLog, HardStates, Machine
from raftish.tasks import Future, Scheduler, Signal

LINGER_MS = 100
"""The longest time that the flush of a proposal is deferred."""
MAX_LINGERING_BYTES = 256 << 10
"""A flush is not deferred for more than this many bytes of proposals."""


class GroupFailed(Exception):
    """The replica has failed or was removed, and no longer takes part in its group."""


class GroupHost(Protocol):
    """What a `Group` needs from the `Host` that drives it."""

    scheduler: Scheduler
    hard_states: HardStates
    on_activity: Callable[[int], None]
    now_ms: Callable[[], float]
    """The node's monotonic clock."""

    def wake(self, group: Group) -> None:
        """Call `group.process_output` soon. Several calls in one event-loop iteration cause one call."""

    def replica_stopped(self, group: Group, *, wake_peers: bool) -> None:
        """Note that the replica has failed or was removed, so that node heartbeats no longer stand in for it."""


class Group:
    """This node's replica of one Raft group. Create it with `Host.add`."""

    def __init__(self, host: GroupHost, number: int, raft: Raft, log: GroupLog, machine: Machine) -> None:
        self.number = number
        self.raft = raft
        self.failure: Exception | None = None
        self.on_progress: Callable[[], None] | None = None
        """Called after the group has processed its input, when the followers' progress may have changed."""
        self._changed = Signal()
        self._host = host
        self._log = log
        self._machine = machine
        self._await_write: Callable[[Done], bool] | None = getattr(log, "await_write", None)
        self._finish_writes: Callable[[], None] | None = getattr(log, "finish_writes", None)
        self._held = HeldOutputs()
        self._is_stored_as_suspect = raft.outbox.hard_state.suspect
        self._applied = raft.commit
        self._linger_is_timed = False
        self._hurry_at_ms: float | None = None
        """When the oldest proposal whose flush is deferred has waited long enough."""
        self._deferred_bytes = self._deferred_appends = 0
        self._writes: deque[list[int]] = deque()
        """[seq, flushes awaited], oldest first."""
        self._unflushed_seq = 0
        """The last output that is written and whose flush has not been requested; 0 if there is none."""
        self._log_is_dirty = False
        self._has_own_write = False
        """Whether the log has entries from `propose_written` that no output has covered yet."""
        self._reported_leader: tuple[int | None, int] = (None, -1)

    # Application interface.

    @property
    def leader(self) -> int | None:
        return self.raft.leader

    def changed(self) -> Future[None]:
        """Return a future that completes after the group's next output, flush or failure, outside the host's work."""
        return self._changed.wait()

    def propose(self, payloads: Sequence[bytes]) -> Proposed:
        """Append entries to the log, and ask for their flush. The machine learns of them if they are committed.

        A truncation on this node does not decide that: another node may have the entries and become the leader.

        Raises:
            NotLeader: This node is not the leader.
            NotNow: Too much is uncommitted, or a leadership transfer is in progress.
            GroupFailed: The replica has failed.
        """
        self._check()
        proposed = self.raft.propose(payloads, self._host.now_ms(), flush=False)
        self._host.wake(self)
        self.flush_now()
        return proposed

    def propose_written(self, payloads: Sequence[bytes], linger_ms: float) -> None:
        """Like `propose`, for a machine that writes these entries to its log itself, as soon as this returns.

        That spares it from decoding what it has just encoded. If that write fails, the next `GroupLog.write` must
        raise OSError.

        Args:
            linger_ms: The entries are replicated at once, but their flush, and with it their commit, may wait this
                long for `flush_now`. At most `LINGER_MS` is used.
        """
        self._check()
        self.raft.propose(payloads, self._host.now_ms(), flush=False)
        self.raft.log.take_for_driver()
        self._has_own_write = True
        self._host.wake(self)
        if linger_ms:
            self._defer_flush(sum(map(len, payloads)), min(linger_ms, LINGER_MS))
        else:
            self.flush_now()

    def append_alone(self, count: int) -> bool:
        """Like `propose_written` for `count` entries, if this node is the only member. Returns False if it is not.

        Nothing is replicated, so the core only counts the entries. The log flushes them and calls `commit_alone`.
        """
        if not self.raft.is_alone:
            return False
        self.raft.log.extend(count)
        return True

    def commit_alone(self, index: int) -> bool:
        """Report a flush up to `index`. Returns whether that commits the entries, which the caller then applies.

        If the group has grown since, they are committed with its membership entry instead.
        """
        if not self.raft.is_alone:
            return False
        self.raft.persisted_alone(index)
        self._host.on_activity(self.number)
        if self._changed.waiters:
            self._changed.notify_soon(self._host.scheduler)
        return True

    @property
    def next_index(self) -> int:
        """The index that this leader's next proposal will get."""
        return self.raft.log.last_index + 1

    def _defer_flush(self, size_bytes: int, linger_ms: float) -> None:
        # An append counts as in flight until it is flushed, so flush well before flow control would stop the next.
        self._deferred_bytes += size_bytes
        self._deferred_appends += 1
        config = self.raft.config
        if (
            self._deferred_bytes > min(MAX_LINGERING_BYTES, config.max_inflight_bytes // 4)
            or self._deferred_appends > config.max_inflight_messages // 4
        ):
            self.flush_now()
        elif self._hurry_at_ms is None:
            self._hurry_at_ms = self._host.now_ms() + linger_ms
            if not self._linger_is_timed:
                self._linger_is_timed = True
                self._host.scheduler.call_later(linger_ms, self._lingered, self._hurry_at_ms)

    def _lingered(self, due_ms: float) -> None:
        """Flush, unless the proposals that set this timer were flushed and the present ones may wait longer."""
        if self._hurry_at_ms is not None and self._hurry_at_ms > due_ms:
            self._host.scheduler.call_later(self._hurry_at_ms - due_ms, self._lingered, self._hurry_at_ms)
        else:
            self._linger_is_timed = False
            self.flush_now()

    def flush_now(self) -> None:
        """Commit all proposals now, including those whose flush is deferred."""
        self._hurry_at_ms = None
        self._deferred_bytes = self._deferred_appends = 0
        leadership = self.raft.leadership
        if leadership is not None and leadership.flush():
            self._host.wake(self)

    def change_members(self, change: Change) -> None:
        """Propose a membership change. Like `propose`, but may also raise `ChangeRefused`."""
        self._check()
        self.flush_now()
        self.raft.change_members(change, self._host.now_ms())
        self._host.wake(self)
        self._has_own_write = True
        try:
            # The entry must be in the log before any that `propose_written` adds.
            self._log.write(None, self.raft.log.take_for_driver())
        except OSError as error:
            self.fail(error)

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
            self.raft.barrier(done, self._host.now_ms())
        except (NotLeader, NotNow, GroupFailed) as error:
            self._host.scheduler.call_soon(done, error)
        else:
            self._host.wake(self)

    def transfer(self, target: int) -> None:
        self._check()
        self.flush_now()
        self.raft.transfer(target, self._host.now_ms())
        self._host.wake(self)

    def campaign(self) -> None:
        """Start a pre-vote now, unless a leader is known."""
        self._check()
        self.raft.campaign(self._host.now_ms())
        self._host.wake(self)

    def set_candidacy(
        self, *, may_campaign: bool, may_lead_alone: bool, required_peers: frozenset[int] | None
    ) -> None:
        """See `Raft.set_candidacy`."""
        role = self.raft.role
        self.raft.set_candidacy(
            self._host.now_ms(),
            may_campaign=may_campaign,
            may_lead_alone=may_lead_alone,
            required_peers=required_peers,
        )
        if self.raft.role is not role:
            self._host.wake(self)

    def step_down(self, term: int) -> None:
        """End this node's leadership in `term`, if it still has it, and campaign for the next term."""
        if self.failure is None and self.raft.is_leader and self.raft.term == term:
            self.raft.step_down(self._host.now_ms())
            self.campaign()

    def begin_rebuild(self) -> None:
        """See `Raft.begin_rebuild`."""
        self.raft.begin_rebuild()
        self._host.wake(self)

    def resume_rebuild(self, bounds: Bounds) -> None:
        """See `Raft.resume_rebuild`."""
        self.raft.resume_rebuild(bounds)
        self._host.wake(self)

    def forget_progress(self, node: int) -> None:
        """Replicate to `node` from scratch, because it has lost its log, and flush this leader's own log."""
        assert self.raft.leadership is not None
        self.raft.leadership.forget_progress(node)
        self.flush_now()
        self._host.wake(self)

    def _check(self) -> None:
        if self.failure is not None:
            raise GroupFailed(str(self.failure)) from self.failure

    # Called by the host.

    def process_output(self) -> Output | None:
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
        current = (self.raft.leader, self.raft.term)
        if current != self._reported_leader:
            self._reported_leader = current
            self._machine.led_by(*current)
        if self._held:
            self._held.exchange(output, self.raft.term, is_leader=self.raft.is_leader)
        for result in output.barriers:
            result.context(None if result.index is not None else NotLeader(self.raft.leader))
        if self.on_progress is not None:
            self.on_progress()
        if self._changed.waiters:
            self._changed.notify_soon(self._host.scheduler)
        return output

    def _write(self, output: Output) -> None:
        self._unflushed_seq = output.seq
        if self._has_own_write or output.truncate_from is not None or output.entries:
            self._has_own_write = False
            self._log.write(output.truncate_from, output.entries)
            self._log_is_dirty = True
            if self._await_write is not None and self._await_write(self._written):
                self._held.append(PendingWrite())
        if output.hard_state is not None:
            self._write_hard_state(output.hard_state)

    def _write_hard_state(self, state: HardState) -> None:
        # A killed process loses the writes in a thread, and its successor is not marked as suspect for that.
        if self._is_stored_as_suspect and not state.suspect and self._finish_writes is not None:
            self._finish_writes()
        self._is_stored_as_suspect = state.suspect
        self._host.hard_states.write(self.number, state)

    def _written(self, error: Exception | None) -> None:
        """The oldest write that was in progress has ended."""
        if error is not None:
            self.fail(error)
        elif self.failure is None:
            next(write for write in self._held if not write.is_done).is_done = True
            self._host.wake(self)

    def entries_loaded(self) -> None:
        """Resume replication after `GroupLog.entries` has returned nothing."""
        if self.failure is None:
            self._host.wake(self)

    def _flush(self, *, hard_state: bool) -> None:
        """Flush all outputs that are written, and report them to the core in order."""
        write = [self._unflushed_seq, self._log_is_dirty + hard_state]
        self._writes.append(write)
        if self._log_is_dirty:
            self._log.when_all_durable(partial(self._flushed, write))
        if hard_state:
            self._host.hard_states.when_all_durable(partial(self._flushed, write))
        self._unflushed_seq, self._log_is_dirty = 0, False

    def _flushed(self, write: list[int], error: Exception | None) -> None:
        if error is not None:
            self.fail(error)
        if self.failure is not None:
            return
        write[1] -= 1
        seq = 0
        while self._writes and self._writes[0][1] == 0:
            seq = self._writes.popleft()[0]
        if seq:
            self.raft.persisted(seq, self._host.now_ms())
            self._host.wake(self)

    # fault point: raft.apply-committed
    def _apply(self, commit: int) -> None:
        if commit > self._applied:
            self._applied = commit
            self._machine.committed_to(commit)

    def _restored(self, error: Exception | None) -> None:
        if self.failure is not None:
            return
        now_ms = self._host.now_ms()
        if error is not None:
            self.raft.snapshot_failed(now_ms)
        else:
            self.raft.snapshot_installed(now_ms, self._machine.members_in_log())
            self._applied = self.raft.commit
        self._host.wake(self)

    def fail(self, error: Exception, *, wake_peers: bool = True) -> None:
        """Stop taking part in the group, and fail all barriers. Only the first error is kept.

        `wake_peers` is as for `Host.remove`.
        """
        if self.failure is not None:
            return
        self.failure = error
        self.raft.is_alone = False
        self._host.replica_stopped(self, wake_peers=wake_peers)
        if isinstance(error, OSError) or isinstance(error.__cause__, OSError):
            # After a failed write or flush, the kernel may drop pages that this node has reported as written.
            self._host.hard_states.write(self.number, self.raft.outbox.hard_state.marked_suspect())
        barriers = self._held.abandon() + self.raft.outbox.output.barriers
        if self.raft.leadership is not None:
            barriers += self.raft.leadership.barriers.fail_all()
        for result in barriers:
            self._host.scheduler.call_soon(result.context, GroupFailed(str(error)))
        self._machine.led_by(None, self.raft.term)
        self._changed.notify_soon(self._host.scheduler)
        if self.on_progress is not None:
            self.on_progress()
