"""The follower's side of replication: handles appends, heartbeats, barriers and snapshot requests.

Invariants:

- A committed entry is never truncated.
- An acknowledgement covers only entries that are durable and were matched against the leader's log in this term.
- The log accepts no entries while a snapshot is being fetched.
"""

from __future__ import annotations

from collections.abc import Iterable, Sequence

from raftish.core import membership as members
from raftish.core.entries import KIND, Entry, Kind
from raftish.core.membership import Membership, Memberships
from raftish.core.messages import (
    NO_ROUND,
    AppendRequest,
    AppendResponse,
    BarrierResponse,
    Heartbeat,
    HeartbeatResponse,
    SnapshotRequest,
)
from raftish.core.quiescence import FollowerQuiescence
from raftish.core.replica import ReplicaState


class Following:
    def __init__(self, raft: ReplicaState) -> None:
        self._raft = raft
        self._log = raft.log
        self._outbox = raft.outbox
        self._verified_index = 0
        """The log is known to match the current leader's up to this index."""
        self._acked_index = 0
        self._ack_due = False
        self._barrier: tuple[int, int] | None = None
        """(round, index) of the leader's latest barrier request, until the log is written up to that index."""
        self._reported_written = -1
        self.restoring: SnapshotRequest | None = None
        self.quiescence = FollowerQuiescence(raft)

    def term_began(self) -> None:
        self._verified_index = self._acked_index = 0
        self._ack_due = False
        self._barrier = None

    def on_append_request(self, message: AppendRequest) -> None:
        if self.restoring is not None:
            return
        raft, log, prev_index = self._raft, self._log, message.prev_index
        entries = message.entries
        if prev_index < raft.commit:
            # Committed entries match the leader's, so skip them.
            entries = entries[raft.commit - prev_index :]
            prev_index = raft.commit
        elif log.term_at(prev_index) != message.prev_term:
            hint = log.last_index_within(prev_index, message.prev_term)
            term_there = log.term_at(hint) or 0
            self._outbox.send_when_durable(
                AppendResponse(raft.node_id, message.source, raft.term, False, prev_index, hint, term_there)
            )
            return
        for position, entry in enumerate(entries):
            if entry.index > log.last_index or log.term_at(entry.index) != entry.term:
                self._write(entries[position:])
                break
        last = prev_index + len(entries)
        self._verify(last)
        if message.flush:
            self._outbox.output.flush = True
        raft.commit_to(min(message.commit, last))

    def _write(self, entries: Sequence[Entry]) -> None:
        self.quiescence.end()
        first = entries[0].index
        if first <= self._log.last_index:
            self._truncate(first)
        self._log.append(entries)
        for entry in filter(KIND, entries):
            if entry.kind is Kind.MEMBERSHIP:
                self._raft.memberships.append(entry.index, members.decode(entry.payload))

    def _truncate(self, first: int) -> None:
        if first <= self._raft.commit:
            raise AssertionError(f"entry {first} is committed and would be truncated")
        self._log.truncate(first)
        self._raft.memberships.truncate(first)

    def on_heartbeat(self, message: Heartbeat) -> None:
        raft = self._raft
        # The leader sends a commit index no higher than this node acknowledged in this term, possibly before a
        # restart, so those entries match and are durable. In an idle group, this is how a restarted node learns the
        # commit index.
        limit = self._durable_index()
        if self._outbox.hard_state.rebuilding:
            # The acknowledgement may have been for the log that was lost.
            limit = min(limit, self._verified_index)
        raft.commit_to(min(message.commit, limit))
        if message.round != NO_ROUND:
            if self.restoring is None:
                self.quiescence.on_heartbeat(message)
            quiescent = self.quiescence.is_quiescent
            self._outbox.send_when_durable(
                HeartbeatResponse(raft.node_id, message.source, raft.term, message.round, quiescent)
            )

    def lacks_acknowledged_entries(self, message: Heartbeat) -> bool:
        """Whether the heartbeat proves that this log has lost durable entries, unless that is already known."""
        return message.commit > self._log.last_index and not self._outbox.hard_state.rebuilding

    def on_barrier_request(self, barrier_round: int, index: int) -> None:
        if self._barrier is None or barrier_round >= self._barrier[0]:
            self._barrier = barrier_round, index
            self._reported_written = -1

    def answer_barrier(self) -> None:
        """Answer a new barrier request at once, and again whenever the log grows towards its index."""
        if self._barrier is None:
            return
        raft, written = self._raft, self._verified_index
        if written <= self._reported_written or raft.leader is None or not self._outbox.hard_state_is_durable:
            return
        barrier_round, index = self._barrier
        self._reported_written = written
        self._outbox.send(BarrierResponse(raft.node_id, raft.leader, raft.term, barrier_round, written))
        if written >= index:
            self._barrier = None

    # Acknowledgements.

    def _verify(self, index: int) -> None:
        self._verified_index = max(self._verified_index, index)
        self._ack_due = True

    # fault point: raft.follower-durable-index
    def _durable_index(self) -> int:
        return self._log.durable_index

    def acknowledge(self) -> None:
        """Tell the leader how far this log is durable, if a response is due and that index has advanced."""
        raft = self._raft
        if not self._ack_due or raft.leader in (None, raft.node_id) or not self._outbox.hard_state_is_durable:
            return
        assert raft.leader is not None
        index = min(self._verified_index, self._durable_index())
        if index == self._verified_index:
            self._ack_due = False
        elif index <= self._acked_index:
            return
        self._acked_index = index
        self._outbox.send(AppendResponse(raft.node_id, raft.leader, raft.term, True, index, 0, 0))

    # Snapshots.

    def on_snapshot_request(self, message: SnapshotRequest) -> None:
        if self.restoring is not None:
            return
        raft = self._raft
        if message.index <= raft.commit:
            self._verify(raft.commit)
        elif self._log.term_at(message.index) == message.index_term:
            self._verify(message.index)
            self._outbox.output.flush = True
            raft.commit_to(message.index)
        else:
            self.restoring = message
            self.quiescence.end()
            self._outbox.output.restore = message

    def installed(self, known_members: Iterable[tuple[int, Membership]] | None) -> None:
        request, self.restoring = self.restoring, None
        if request is None:
            raise AssertionError("no snapshot was requested")
        raft = self._raft
        self._log.restart()
        index = self._log.last_index
        if index < request.index:
            raise AssertionError(
                f"the restored log ends at {index}, before the snapshot index {request.index}"
            )
        raft.memberships = Memberships(known_members or [(request.index, request.membership)])
        raft.memberships.forget_before(index)
        raft.commit = index
        if raft.leader is not None:
            # Committed entries are in the log of every later leader.
            self._verify(index)
