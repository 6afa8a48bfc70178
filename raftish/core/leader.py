"""The leader's side of Raft: replication, commitment, barriers and leadership transfer.

Invariants:

- The commit index advances only to an entry of the leader's term that is durable on a majority of the voters (Raft
  paper, 5.4.2). The leader counts towards that majority only after its own flush.
- Safety does not depend on a clock. Timers only trigger heartbeats, retransmissions and step-downs.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Sequence
from itertools import count, repeat
from typing import Any

from raftish.core import membership as members
from raftish.core.barriers import PendingBarriers
from raftish.core.entries import PAYLOAD, Entry, Kind
from raftish.core.membership import Change, ChangeRefused, Step
from raftish.core.messages import (
    NO_ROUND,
    AppendRequest,
    AppendResponse,
    BarrierRequest,
    BarrierResponse,
    CatchUpRequest,
    CatchUpResponse,
    Heartbeat,
    HeartbeatResponse,
    SnapshotRequest,
    TimeoutNow,
)
from raftish.core.progress import PROBE, REPLICATE, Progress
from raftish.core.quiescence import LeaderQuiescence
from raftish.core.replica import ReplicaState

NEVER = float("-inf")


class NotNow(Exception):
    """The leader is at a limit or is transferring its leadership. The request had no effect and may be retried."""


class Leadership:
    """The state of a leader during one term."""

    def __init__(self, raft: ReplicaState) -> None:
        self._raft = raft
        self._log = raft.log
        self._outbox = raft.outbox
        self._config = raft.config
        self._id = raft.node_id
        self._term = raft.term
        self.progress: dict[int, Progress] = {}
        self.barriers = PendingBarriers()
        self.quiescence = LeaderQuiescence(raft, self.progress)
        self.transfer_target: int | None = None
        self._transfer_deadline_ms = 0.0
        self._quorum_until_ms = NEVER
        self._round = 0
        self._round_wanted = True
        self._barrier_round = 0
        self._barrier_round_wanted = False
        self._spared: set[int] = set()
        """The followers that barriers leave out until the next heartbeat, because a majority has answered first."""
        self._barrier_round_at_tick = 0
        self._flush_index = 0
        """All replicas are to flush the log up to here. Later entries may stay in the page cache for now."""
        self._last_beat = raft.now_ms // raft.config.heartbeat_ms
        self._uncommitted: deque[tuple[int, int]] = deque()
        self._uncommitted_bytes = 0
        self._nearly_full_bytes = raft.config.max_uncommitted_bytes * 15 // 16
        self.members_changed(raft.now_ms)
        self.append(Kind.NOOP, [b""])

    # The log.

    @property
    def is_nearly_full(self) -> bool:
        """Whether the uncommitted bytes exceed 15/16 of their limit, so that the next proposal may be refused."""
        return self._uncommitted_bytes > self._nearly_full_bytes

    def append(self, kind: Kind, payloads: Sequence[bytes], *, flush: bool = True) -> tuple[int, int]:
        """Append entries and return their first and last index. Raises `NotNow` if too much is uncommitted."""
        size = sum(map(len, payloads))
        is_full = self._uncommitted_bytes + size > self._config.max_uncommitted_bytes
        if is_full and self._uncommitted and kind is Kind.NORMAL:
            raise NotNow(f"{self._uncommitted_bytes} bytes wait to be committed")
        self.quiescence.end()
        self._raft.is_alone = False
        first = self._log.last_index + 1
        self._log.append(list(map(Entry, repeat(self._term), count(first), repeat(kind), payloads)))
        self._uncommitted.append((self._log.last_index, size))
        self._uncommitted_bytes += size
        if flush:
            self.flush()
        return first, self._log.last_index

    def flush(self) -> bool:
        """Ask all replicas to flush the whole log. Returns False if they have been asked already."""
        if self._flush_index == self._log.last_index:
            return False
        self._flush_index = self._log.last_index
        self._outbox.output.flush = True
        return True

    def propose(self, payloads: Sequence[bytes], *, flush: bool = True) -> tuple[int, int]:
        if self.transfer_target is not None:
            raise NotNow(f"leadership is being transferred to node {self.transfer_target}")
        return self.append(Kind.NORMAL, payloads, flush=flush)

    def change_members(self, change: Change) -> tuple[int, int]:
        raft = self._raft
        if self.transfer_target is not None:
            raise NotNow(f"leadership is being transferred to node {self.transfer_target}")
        if not self._has_committed_in_term():
            raise NotNow("nothing of this term is committed yet")
        if self._change_is_pending():
            raise NotNow(f"the change of members at {raft.memberships.index} is not committed yet")
        changed = raft.membership.changed(change)
        if change.step is Step.PROMOTE:
            progress = self.progress[change.node]
            lag = self._log.last_index - progress.match
            if lag > self._config.promote_lag:
                raise ChangeRefused(f"node {change.node} is {lag} entries behind")
            if progress.stage is not REPLICATE:
                # In a short log, even an unreachable node is within `promote_lag`.
                raise ChangeRefused(f"node {change.node} does not answer")
        first, last = self.append(Kind.MEMBERSHIP, [members.encode(changed)])
        raft.memberships.append(first, changed)
        self.members_changed(raft.now_ms)
        return first, last

    # fault point: raft.membership-change-is-pending
    def _change_is_pending(self) -> bool:
        return self._raft.memberships.index > self._raft.commit

    # fault point: raft.has-committed-in-term
    def _has_committed_in_term(self) -> bool:
        return self._log.term_at(self._raft.commit) == self._raft.term

    def is_alone(self) -> bool:
        """Whether this node is the only member, for good: it has committed that configuration, and in its own term."""
        return not self.progress and not self._change_is_pending() and self._has_committed_in_term()

    def members_changed(self, now_ms: float) -> None:
        self._quorum_until_ms = NEVER
        self._include_spared()
        wanted = [node for node in self._raft.membership if node != self._id]
        for node in wanted:
            if node not in self.progress:
                self.progress[node] = Progress(self._config, self._log.last_index + 1, now_ms)
        for node in set(self.progress).difference(wanted):
            del self.progress[node]
            if node == self.transfer_target:
                self.transfer_target = None

    def responding(self) -> set[int]:
        """Return this leader and the members that have responded recently."""
        now_ms = self._raft.now_ms
        return {self._id, *(node for node, one in self.progress.items() if one.is_responsive(now_ms))}

    def intact(self, index: int = 0) -> set[int]:
        """Return those of `responding` that have caught up with this leader, and have flushed the log up to `index`."""
        behind = {node for node, one in self.progress.items() if one.match < max(index, one.caught_up_index)}
        return self.responding() - behind

    def forget_progress(self, node: int) -> None:
        """Stop counting what `node` has acknowledged, because it has lost its log."""
        if node in self.progress:
            self.quiescence.end()
            last_contact_ms = self.progress[node].last_contact_ms
            self.progress[node] = Progress(self._config, self._log.last_index + 1, self._raft.now_ms)
            self.progress[node].last_contact_ms = last_contact_ms

    # fault point: raft.leader-match-index
    def _own_match(self) -> int:
        return self._log.durable_index

    def advance_commit(self) -> None:
        """Advance the commit index if a majority allows it."""
        matches = {node: progress.match for node, progress in self.progress.items()}
        matches[self._id] = self._own_match()
        memberships = self._raft.memberships
        index = memberships.current.majority_of(matches, 0)
        if index <= self._raft.commit or not self._may_count(index):
            return
        if index < memberships.index and memberships.current.voters > memberships.committed(index).voters:
            return  # The majority may include a new voter that still takes itself for a learner. See `bounds_from`.
        self._raft.commit_to(index)
        while self._uncommitted and self._uncommitted[0][0] <= index:
            self._uncommitted_bytes -= self._uncommitted.popleft()[1]

    # fault point: raft.may-commit-by-counting
    def _may_count(self, index: int) -> bool:
        return self._log.term_at(index) == self._raft.term

    # Responses from followers.

    def on_append_response(self, message: AppendResponse) -> None:
        progress = self.progress.get(message.source)
        if progress is None:
            return
        now_ms = self._raft.now_ms
        progress.last_contact_ms = now_ms
        if message.success:
            if message.index > self._log.last_index:
                raise AssertionError(f"node {message.source} has {message.index}, which was never sent")
            if progress.acknowledged(message.index, now_ms):
                if message.index > self._raft.commit:
                    self.advance_commit()
                self._transfer_if_ready()
        elif progress.stage is PROBE and message.index == progress.match == progress.next - 1:
            # The follower lacks an entry that it had acknowledged. If this response is merely late, a probe is wasted.
            self.forget_progress(message.source)
        else:
            common = self._log.last_index_within(message.hint_index, message.hint_term)
            progress.refused(message.index, common + 1, now_ms)

    def on_heartbeat_response(self, message: HeartbeatResponse) -> None:
        progress = self.progress.get(message.source)
        if progress is not None:
            progress.last_contact_ms = self._raft.now_ms
            self.quiescence.on_heartbeat_response(message)

    def on_barrier_response(self, message: BarrierResponse) -> None:
        progress = self.progress.get(message.source)
        if progress is not None:
            progress.barrier_round = max(progress.barrier_round, message.round)
            progress.written = max(progress.written, message.written)
            if not self._spared and self.barriers and not self._barrier_round_wanted:
                self._spare_slower_followers()

    def on_catch_up_request(self, message: CatchUpRequest) -> None:
        last_index = self._log.last_index
        self._outbox.send(
            CatchUpResponse(self._id, message.source, self._term, message.incarnation, last_index)
        )

    # Check-quorum and barriers.

    def has_quorum(self) -> bool:
        """Whether a majority has responded within the election timeout."""
        now_ms = self._raft.now_ms
        if now_ms < self._quorum_until_ms:
            # Responses received since the last computation can only extend this deadline.
            return True
        contacts = {node: self.quiescence.last_contact_ms(node) for node in self.progress}
        contacts[self._id] = now_ms
        last_contact_ms = self._raft.memberships.current.majority_of(contacts, NEVER)
        self._quorum_until_ms = last_contact_ms + self._config.election_timeout_ms
        return now_ms < self._quorum_until_ms

    def barrier(self, context: Any) -> None:
        """Start a barrier at the end of the log. Raises `NotNow` if too many are pending."""
        if len(self.barriers) >= self._config.max_pending_barriers:
            raise NotNow(f"{len(self.barriers)} barriers are pending")
        self.barriers.append((context, self._log.last_index, self._barrier_round + 1))
        self._barrier_round_wanted = True

    def _spare_slower_followers(self) -> None:
        """If a majority has satisfied the latest round, use only that majority for the next rounds."""
        if self.quiescence.is_quiescent:
            return  # No heartbeat would follow.
        index = self.barriers.last_index
        answered = {
            node
            for node, progress in self.progress.items()
            if progress.barrier_round == self._barrier_round and progress.written >= index
        }
        if self._raft.membership.is_majority({self._id, *answered}):
            self._spared = self.progress.keys() - answered

    def _include_spared(self) -> None:
        """Send barrier rounds to all followers again, and start a new round if a barrier is pending.

        A follower in the majority that answered first may have failed or slowed down since.
        """
        if self._spared:
            self._spared.clear()
            self._barrier_round_wanted |= bool(self.barriers)

    def _send_barrier_round(self) -> None:
        """Send the current round to the voters that have not got it with an append."""
        raft = self._raft
        for node, progress in self.progress.items():
            if (
                progress.sent_barrier_round < self._barrier_round
                and node not in self._spared
                and node in raft.membership.voters
            ):
                self._outbox.send(
                    BarrierRequest(self._id, node, raft.term, self._barrier_round, self.barriers.last_index)
                )

    def _complete_barriers(self) -> None:
        confirmed_round = self._confirmed_round()
        if confirmed_round >= self.barriers.first_round and self._has_committed_in_term():
            self._outbox.output.barriers += self.barriers.complete(self._replicated_index(), confirmed_round)

    # fault point: raft.barrier-replicated-index
    def _replicated_index(self) -> int:
        written = {node: max(progress.written, progress.match) for node, progress in self.progress.items()}
        # The driver writes this node's entries before it reports the barriers of the same output.
        written[self._id] = self._log.last_index
        return self._raft.memberships.current.majority_of(written, 0)

    # fault point: raft.barrier-confirmed-round
    def _confirmed_round(self) -> int:
        rounds = {node: progress.barrier_round for node, progress in self.progress.items()}
        rounds[self._id] = self._barrier_round
        return self._raft.memberships.current.majority_of(rounds, 0)

    # Leadership transfer.

    def transfer(self, target: int) -> None:
        if target not in self._raft.membership.voters or target == self._id:
            raise ChangeRefused(f"node {target} is not another voter")
        if self.transfer_target is not None:
            raise NotNow(f"leadership is being transferred to node {self.transfer_target}")
        self.flush()
        self.quiescence.end()
        self.transfer_target = target
        self._transfer_deadline_ms = self._raft.now_ms + self._config.election_timeout_ms
        self._transfer_if_ready()

    def _transfer_if_ready(self) -> None:
        target = self.transfer_target
        if (
            target is not None
            and self._raft.is_leader
            and self.progress[target].match == self._log.last_index
        ):
            self._outbox.send(TimeoutNow(self._id, target, self._raft.term))

    def leave(self) -> None:
        """Announce that this leader's removal is committed, and make the most up-to-date voter campaign."""
        self.send_all()
        voters = sorted(self._raft.membership.voters)
        best = max(voters, key=lambda voter: self.progress[voter].match)
        self._outbox.send(TimeoutNow(self._id, best, self._raft.term))

    # Timers and outgoing messages.

    def tick(self) -> bool:
        """Advance the timers. Returns whether there is something to send."""
        now_ms = self._raft.now_ms
        if self.transfer_target is not None and now_ms >= self._transfer_deadline_ms:
            self.transfer_target = None
            self._round_wanted = True  # The driver learns of it from the next output.
        # Heartbeats are aligned to the clock, so that all groups of a node send theirs in the same tick.
        beat = now_ms // self._config.heartbeat_ms
        if beat != self._last_beat:
            self._last_beat = beat
            self._round_wanted = True
            # A BarrierRequest or its response may have been lost.
            self._barrier_round_wanted |= bool(self.barriers)
        if self._round_wanted or (self.barriers and self.barriers.first_round <= self._barrier_round_at_tick):
            self._include_spared()
        self._barrier_round_at_tick = self._barrier_round
        again = self._barrier_round_wanted and bool(self.barriers)
        for progress in self.progress.values():
            again |= progress.tick(now_ms)
        return again or self._round_wanted

    def send_all(self) -> None:
        """Send all pending messages. Runs once per output, which batches the work of an event-loop iteration."""
        new_round = NO_ROUND
        if self._barrier_round_wanted and self.barriers:
            self._barrier_round_wanted = False
            new_round = self._barrier_round = self._barrier_round + 1
        for node, progress in self.progress.items():
            self._send_appends(node, progress, new_round)
        if self._round_wanted:
            self._round_wanted = False
            self._send_round()
        if new_round:
            self._send_barrier_round()
        if self.barriers:
            self._complete_barriers()

    # fault point: raft.send-heartbeats
    def _send_round(self) -> None:
        raft = self._raft
        self._round += 1
        is_idle = raft.commit == self._log.last_index and self.transfer_target is None
        self.quiescence.begin_round(self._round, is_idle=is_idle)
        for node, progress in self.progress.items():
            if not progress.is_quiescent:
                commit = min(progress.match, raft.commit)
                quiesce = self.quiescence.offers(node, self._round)
                raft.has_offered_quiescence |= quiesce
                self._outbox.send(Heartbeat(self._id, node, raft.term, self._round, commit, quiesce))

    def _send_appends(self, node: int, progress: Progress, barrier_round: int) -> None:
        """Send what the follower lacks. The append that reaches the end of the log carries `barrier_round`."""
        raft, log = self._raft, self._log
        due_index = self._flush_index if node in self._spared else log.last_index
        while (progress.next <= due_index or progress.stage is PROBE) and progress.may_send:
            first = progress.next
            prev_term = log.term_at(first - 1)
            if prev_term is None or not log.can_read(first):
                self._send_snapshot(node, progress)
                return
            entries: tuple[Entry, ...] = ()
            if first <= log.last_index:
                entries = log.entries(first, log.last_index, self._config.max_message_bytes)
                if not entries:
                    break  # They are being loaded from the device. The driver takes another output after that.
            last = first - 1 + len(entries)
            carried = barrier_round if last == log.last_index else NO_ROUND
            self._send_append(node, progress, first - 1, prev_term, entries, carried)
            progress.sent(last, sum(map(len, map(PAYLOAD, entries))), raft.now_ms)
            progress.sent_commit = max(progress.sent_commit, min(raft.commit, last))
        if (
            progress.flush_requested < self._flush_index < progress.next
            and progress.match < self._flush_index
        ):
            # The entries are out already, so an empty append asks for their flush.
            prev_term = log.term_at(self._flush_index)
            if prev_term is not None:
                self._send_append(node, progress, self._flush_index, prev_term, (), NO_ROUND)
        # A follower that is flushing is told after its response, unless an append has carried the index by then.
        if raft.announces_commits and progress.match >= self._flush_index:
            commit = min(progress.match, raft.commit)
            if commit > progress.sent_commit:
                # No append carries the new commit index. If this message is lost, the next heartbeat repeats it.
                progress.sent_commit = commit
                self._outbox.send(Heartbeat(self._id, node, raft.term, NO_ROUND, commit))

    def _send_append(
        self,
        node: int,
        progress: Progress,
        prev_index: int,
        prev_term: int,
        entries: tuple[Entry, ...],
        barrier_round: int,
    ) -> None:
        raft = self._raft
        # A probe is answered only when it is durable, and until then no other append goes to that follower.
        # Entries that merely follow a requested flush must not start another one.
        requested = max(progress.match, min(progress.flush_requested, prev_index))
        flush = self._flush_index > requested or progress.stage is PROBE
        if flush:
            progress.flush_requested = prev_index + len(entries)
        if barrier_round:
            progress.sent_barrier_round = barrier_round
        state = self._outbox.hard_state
        self._outbox.send(
            AppendRequest(
                self._id,
                node,
                state.term,
                prev_index,
                prev_term,
                raft.commit,
                entries,
                state.loss_term,
                flush,
                barrier_round,
            )
        )

    def _send_snapshot(self, node: int, progress: Progress) -> None:
        raft = self._raft
        index = self._log.first_index - 1
        term = self._log.term_at(index)
        assert term is not None
        progress.needs_snapshot(raft.now_ms)
        known = raft.memberships.committed(raft.commit)
        self._outbox.send(SnapshotRequest(self._id, node, raft.term, index, term, known, raft.loss_term))
