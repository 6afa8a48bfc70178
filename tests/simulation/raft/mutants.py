"""Faults planted in the Raft core. Each patches one method, and the simulation must detect it."""

from __future__ import annotations

from contextlib import ExitStack, contextmanager
from unittest.mock import patch

from raftish.core.barriers import BarrierResult
from raftish.core.entries import HardState
from raftish.core.follower import Following
from raftish.core.leader import Leadership
from raftish.core.log import RaftLog
from raftish.core.membership import Membership
from raftish.core.messages import Heartbeat, VoteRequest
from raftish.core.outbox import Outbox
from raftish.core.progress import Progress
from raftish.core.raft import Raft
from tests.support.fault_points import fault_point


def vote_not_persisted():
    """A vote is sent without being stored, so a crash forgets it."""
    set_hard_state = Outbox.set_hard_state

    def store_only_the_term(self, hard_state):
        if hard_state.term == self.hard_state.term and hard_state.vote != self.hard_state.vote:
            self.hard_state = hard_state
        else:
            set_hard_state(self, hard_state)

    return patch.object(Outbox, "set_hard_state", store_only_the_term)


def sends_before_its_term_is_durable():
    return patch.object(Outbox, "send_when_durable", lambda self, message: self.send(message))


def votes_twice():
    def forget(self, message):
        self.outbox.hard_state = self.outbox.hard_state._replace(vote=None)
        on_vote_request(self, message)

    on_vote_request = fault_point("raft.vote-request").function
    return patch.dict(Raft._HANDLERS, {VoteRequest: forget})


def votes_for_a_shorter_log():
    return patch.object(RaftLog, "is_up_to_date", lambda self, last_index, last_term: True)


def votes_by_length_alone():
    return patch.object(
        RaftLog, "is_up_to_date", lambda self, last_index, last_term: last_index >= self.last_index
    )


def commits_an_old_term_by_counting():
    """Figure 8 of the raft paper."""
    return patch.object(*fault_point("raft.may-commit-by-counting"), lambda self, index: True)


def leader_counts_itself_unflushed():
    return patch.object(*fault_point("raft.leader-match-index"), lambda self: self._log.last_index)


def follower_acknowledges_before_the_flush():
    return patch.object(*fault_point("raft.follower-durable-index"), lambda self: self._log.last_index)


def a_minority_is_enough():
    def half(self, values, absent):
        ordered = sorted([values.get(voter, absent) for voter in self.voters], reverse=True)
        return ordered[(len(ordered) - 1) // 2]

    return patch.object(Membership, "majority_of", half)


def grants_pre_votes_beside_a_fresh_leader():
    on_pre_vote_request = fault_point("raft.pre-vote-request").function

    def grant(self, message):
        with patch.object(*fault_point("raft.leader-stickiness"), lambda self: False):
            on_pre_vote_request(self, message)

    return patch.object(*fault_point("raft.pre-vote-request"), grant)


def changes_members_before_the_last_change_is_committed():
    return patch.object(*fault_point("raft.membership-change-is-pending"), lambda self: False)


def truncates_after_every_append():
    """A delayed append truncates entries that were acknowledged after it was sent."""
    on_append_request = Following.on_append_request

    def truncate(self, message):
        on_append_request(self, message)
        last = message.prev_index + len(message.entries)
        if message.entries and last < self._log.last_index and self._log.term_at(last):
            self._log.truncate(last + 1)
            self._raft.memberships.truncate(last + 1)

    return patch.object(Following, "on_append_request", truncate)


def skips_the_consistency_check():
    on_append_request = Following.on_append_request

    def accept(self, message):
        there = self._log.term_at(message.prev_index)
        if there is not None and there != message.prev_term:
            message = type(message)(
                message.source,
                message.target,
                message.term,
                message.prev_index,
                there,
                message.commit,
                message.entries,
            )
        on_append_request(self, message)

    return patch.object(Following, "on_append_request", accept)


def follows_the_commit_index_unverified():
    def follow(self, message):
        self._raft.commit_to(min(message.commit, self._log.last_index))
        on_heartbeat(self, message)

    def send(self):
        self._round += 1
        for node in self.progress:
            self._outbox.send(Heartbeat(self._id, node, self._raft.term, self._round, self._raft.commit))

    on_heartbeat = Following.on_heartbeat
    return _both(
        patch.object(Following, "on_heartbeat", follow),
        patch.object(*fault_point("raft.send-heartbeats"), send),
    )


def restart_forgets_leader_stickiness():
    init = Raft.__init__

    def start(self, *args, **more):
        init(self, *args, **more)
        self._leader_contact_ms = float("-inf")

    return patch.object(Raft, "__init__", start)


def barrier_does_not_ask_a_majority():
    def barrier(self, context):
        self._raft.outbox.output.barriers.append(BarrierResult(context, self._log.last_index))

    return patch.object(Leadership, "barrier", barrier)


def barrier_accepts_an_earlier_round():
    return patch.object(*fault_point("raft.barrier-confirmed-round"), lambda self: self._barrier_round)


def barrier_does_not_wait_for_replication():
    return patch.object(*fault_point("raft.barrier-replicated-index"), lambda self: self._log.last_index)


def power_cut_sets_no_suspect_mark():
    return patch.object(HardState, "marked_suspect", lambda self: self)


def suspect_mark_is_cleared_before_catching_up():
    return patch.object(*fault_point("raft.suspect-has-caught-up"), lambda self, target: True)


def suspect_mark_is_cleared_for_an_earlier_incarnation():
    """It takes two power cuts and a delayed response, so only a scripted test plants it."""
    return patch.object(*fault_point("raft.catch-up-is-current"), lambda self, message: True)


def candidate_ignores_its_own_suspect_mark():
    loss_term_of_election = fault_point("raft.loss-term-of-election").function

    def trusting(self):
        with patch.object(self.outbox, "hard_state", self.outbox.hard_state._replace(suspect=False)):
            return loss_term_of_election(self)

    return patch.object(*fault_point("raft.loss-term-of-election"), trusting)


def follower_does_not_store_the_loss_term():
    return patch.object(*fault_point("raft.store-loss-term"), lambda self, message: True)


def reads_before_its_term_has_a_commit():
    return patch.object(*fault_point("raft.has-committed-in-term"), lambda self: True)


def counts_a_flush_from_before_a_truncation():
    """A flush counts for entries that were truncated and written again after it began."""
    truncate = RaftLog.truncate

    def keep_marks(self, first):
        marks = [list(write) for write in self._writes]
        truncate(self, first)
        for write, mark in zip(self._writes, marks, strict=True):
            write[1] = mark[1]

    def persisted(self, seq):
        while self._writes and self._writes[0][0] <= seq:
            self.durable_index = max(self.durable_index, min(self._writes.popleft()[1], self.last_index))
        # The written entries stay in the tail, so that only the acknowledgement is wrong.

    return _both(patch.object(RaftLog, "truncate", keep_marks), patch.object(RaftLog, "persisted", persisted))


def never_retransmits():
    return patch.object(Progress, "tick", lambda self, now_ms: False)


def never_steps_down_without_a_majority():
    return patch.object(Leadership, "has_quorum", lambda self: True)


@contextmanager
def _both(*patches):
    with ExitStack() as stack:
        for one in patches:
            stack.enter_context(one)
        yield


FAULTS, STALE, POWER = "faults", "stale leaders", "power cuts"

MUTANTS = {
    vote_not_persisted: (FAULTS, 20),
    sends_before_its_term_is_durable: (FAULTS, 10),
    votes_twice: (FAULTS, 30),
    votes_for_a_shorter_log: (FAULTS, 50),
    votes_by_length_alone: (FAULTS, 200),
    leader_counts_itself_unflushed: (FAULTS, 10),
    follower_acknowledges_before_the_flush: (FAULTS, 10),
    a_minority_is_enough: (FAULTS, 10),
    grants_pre_votes_beside_a_fresh_leader: (FAULTS, 10),
    changes_members_before_the_last_change_is_committed: (FAULTS, 30),
    truncates_after_every_append: (FAULTS, 20),
    skips_the_consistency_check: (FAULTS, 200),
    follows_the_commit_index_unverified: (FAULTS, 30),
    restart_forgets_leader_stickiness: (STALE, 10),
    barrier_does_not_ask_a_majority: (FAULTS, 20),
    barrier_accepts_an_earlier_round: (STALE, 300),
    barrier_does_not_wait_for_replication: (POWER, 300),
    power_cut_sets_no_suspect_mark: (POWER, 300),
    suspect_mark_is_cleared_before_catching_up: (POWER, 300),
    candidate_ignores_its_own_suspect_mark: (POWER, 300),
    follower_does_not_store_the_loss_term: (POWER, 300),
    reads_before_its_term_has_a_commit: (FAULTS, 30),
    counts_a_flush_from_before_a_truncation: (FAULTS, 400),
    never_retransmits: (FAULTS, 300),
    never_steps_down_without_a_majority: (FAULTS, 20),
}
"""For each fault: the kind of run, and the number of seeds within which it must be detected."""
