"""Tests the features of the Raft dissertation beyond figure 2, by section, and the additions in docs/raft.md."""

from __future__ import annotations

from dataclasses import replace

import pytest

from raftish.core import membership as members
from raftish.core.entries import Entry, HardState, Kind
from raftish.core.membership import Change, ChangeRefused, Membership, Step
from raftish.core.messages import (
    AppendRequest,
    AppendResponse,
    Heartbeat,
    HeartbeatResponse,
    PreVoteRequest,
    PreVoteResponse,
    SnapshotRequest,
    TimeoutNow,
    VoteRequest,
    VoteResponse,
)
from raftish.core.progress import Stage
from raftish.core.raft import NotNow, Role
from tests.unit.raftish.core.rig import CONFIG, Rig, entries
from tests.unit.raftish.core.test_figure_2 import only


def sent(messages, kind, target):
    return [message for message in messages if isinstance(message, kind) and message.target == target]


# 3.10: leadership transfer


def test_transfer_blocks_proposals_and_sends_timeout_now_once_the_target_has_caught_up():
    rig = Rig().elect()
    rig.use("propose", [b"x"])
    rig.use("transfer", 2)
    with pytest.raises(NotNow):
        rig.use("propose", [b"y"])
    assert not sent(rig.sent, TimeoutNow, 2)
    assert sent(rig.acknowledge(2), TimeoutNow, 2)


def test_a_transfer_to_a_node_that_never_catches_up_is_cancelled():
    rig = Rig().elect()
    rig.use("propose", [b"x"])
    rig.use("transfer", 2)
    for _ in range(11):
        rig.wait(10)
        rig.step(HeartbeatResponse, 3, rig.raft.term, 0)
    assert not sent(rig.sent, TimeoutNow, 2)
    assert rig.use("propose", [b"y"])


def test_leader_accepts_proposals_again_when_timeout_now_has_no_effect():
    rig = Rig().elect()
    rig.use("transfer", 2)
    assert sent(rig.sent, TimeoutNow, 2)
    for _ in range(11):
        rig.wait(10)
        rig.answer_all()
    assert rig.use("propose", [b"x"])


def test_transfer_only_to_another_voter_and_one_at_a_time():
    rig = Rig(learners=(4,)).elect()
    for target in (1, 4, 9):
        with pytest.raises(ChangeRefused):
            rig.use("transfer", target)
    rig.use("transfer", 2)
    with pytest.raises(NotNow):
        rig.use("transfer", 3)


def test_timeout_now_starts_an_election_that_overrides_leader_stickiness():
    rig = Rig(term=1)
    rig.step(Heartbeat, 2, 1, 1, 0)
    rig.step(TimeoutNow, 2, 1)
    assert rig.raft.role is Role.CANDIDATE
    assert all(message.transfer for message in rig.flush() if isinstance(message, VoteRequest))
    other = Rig(term=1)
    other.step(Heartbeat, 2, 1, 1, 0)
    other.step(VoteRequest, 3, 2, 0, 0, True)
    assert only(other.flush(), VoteResponse).granted


# 4.1: one membership change at a time, effective when appended


def test_membership_change_takes_effect_when_appended():
    rig = Rig().elect()
    rig.use("change_members", Change(Step.ADD_LEARNER, 4))
    assert 4 in rig.raft.membership.learners
    follower = Rig(term=1)
    grown = Membership(frozenset((1, 2, 3)), frozenset((4,)))
    follower.append(2, 1, 0, 0, Entry(1, 1, Kind.MEMBERSHIP, members.encode(grown)))
    assert follower.raft.membership == grown


def test_membership_change_is_rolled_back_with_its_entry():
    follower = Rig(term=1)
    grown = Membership(frozenset((1, 2, 3)), frozenset((4,)))
    follower.append(2, 1, 0, 0, Entry(1, 1, Kind.MEMBERSHIP, members.encode(grown)))
    follower.append(3, 2, 0, 0, *entries(2))
    assert follower.raft.membership == follower.members


def test_no_change_before_the_last_one_is_committed():
    rig = Rig().elect()
    rig.use("change_members", Change(Step.ADD_LEARNER, 4))
    with pytest.raises(NotNow, match="not committed"):
        rig.use("change_members", Change(Step.REMOVE, 3))
    rig.flush()
    rig.acknowledge(2)
    rig.use("change_members", Change(Step.REMOVE, 3))


def test_no_change_before_the_term_has_a_commit():
    """The fault in the dissertation's 4.1, found after it was published (raft-dev, July 2015)."""
    rig = Rig().elect(answer=False)
    with pytest.raises(NotNow, match="this term"):
        rig.use("change_members", Change(Step.REMOVE, 3))


def test_a_learner_has_no_vote_and_becomes_a_voter_when_it_has_caught_up():
    rig = Rig(learners=(4,)).elect()
    rig.use("propose", [b"x"] * 10)
    rig.flush()
    rig.acknowledge(4)
    assert rig.raft.commit == 1
    rig.acknowledge(2)
    assert rig.raft.commit == 11
    rig.use("propose", [b"x"] * 10)
    with pytest.raises(ChangeRefused, match="10 entries behind"):
        rig.use("change_members", Change(Step.PROMOTE, 4))
    rig.acknowledge(4)
    rig.use("change_members", Change(Step.PROMOTE, 4))
    assert 4 in rig.raft.membership.voters


def test_no_commit_depends_on_a_voter_that_does_not_know_of_its_promotion():
    """A rebuilding replica ignores the logs of learners."""
    rig = Rig(voters=(1, 2), learners=(3,)).elect()
    rig.use("propose", [b"x"])
    rig.acknowledge(3)
    rig.use("change_members", Change(Step.PROMOTE, 3))
    rig.flush()
    assert rig.raft.commit == 1
    rig.acknowledge(3)
    assert rig.raft.commit == 3


def test_a_node_with_an_outdated_commit_index_may_be_a_voter_until_its_demotion_is_committed():
    leader, rig = Rig(voters=(1, 2), learners=(3,)).elect(), Rig(voters=(1, 2), learners=(3,), node=3)
    for step in (Step.PROMOTE, Step.DEMOTE):
        leader.answer_all()
        leader.use("change_members", Change(step, 3))
        leader.flush()
    rig.append(1, 1, 0, 0, *leader.disk.entries)
    rig.flush()
    assert rig.raft.may_be_voter
    rig.append(1, 1, 3, 1, commit=3)
    assert not rig.raft.may_be_voter


def test_a_learner_that_never_answered_is_not_made_a_voter():
    """Promoting it would enlarge the quorum without adding a reachable voter."""
    rig = Rig().elect()
    rig.use("change_members", Change(Step.ADD_LEARNER, 4))
    rig.flush()
    rig.acknowledge(2)
    with pytest.raises(ChangeRefused, match="does not answer"):
        rig.use("change_members", Change(Step.PROMOTE, 4))
    rig.acknowledge(4)
    rig.use("change_members", Change(Step.PROMOTE, 4))


def test_learner_does_not_campaign():
    rig = Rig(voters=(2, 3), learners=(1,))
    assert rig.wait(500) == []
    rig.step(TimeoutNow, 2, 0)
    assert rig.raft.role is Role.FOLLOWER


@pytest.mark.parametrize(
    ("change", "word"),
    [
        (Change(Step.ADD_LEARNER, 2), "member already"),
        (Change(Step.PROMOTE, 2), "not a learner"),
        (Change(Step.REMOVE, 9), "not a member"),
    ],
)
def test_invalid_membership_changes_are_refused(change, word):
    rig = Rig().elect()
    with pytest.raises(ChangeRefused, match=word):
        rig.use("change_members", change)


def test_the_last_voter_is_not_removed():
    with pytest.raises(ChangeRefused, match="last voter"):
        Membership(frozenset((1,)), frozenset((2,))).changed(Change(Step.REMOVE, 1))


# 4.2.2: a leader that is removed


def test_a_leader_leads_until_its_removal_is_committed_and_does_not_count_itself():
    rig = Rig().elect()
    rig.use("change_members", Change(Step.REMOVE, 1))
    rig.flush()
    rig.acknowledge(2)
    assert rig.raft.is_leader, "one of the two remaining voters is not a majority"
    messages = rig.acknowledge(3)
    assert rig.raft.role is Role.FOLLOWER
    assert len([m for m in messages if isinstance(m, TimeoutNow)]) == 1
    assert rig.wait(500) == []


# 4.2.3 and 6.2: disruptive servers; a leader without a majority


def test_no_vote_while_the_leader_is_active_whatever_the_term():
    rig = Rig(term=1)
    rig.wait(90)
    rig.step(Heartbeat, 2, 1, 1, 0)
    rig.flush()
    assert rig.step(VoteRequest, 3, 7, 9, 9, False) == []
    assert rig.raft.term == 1
    rig.wait(95)
    assert rig.step(VoteRequest, 3, 7, 9, 9, False) == []
    rig.jitter = 0.9
    rig.step(Heartbeat, 2, 1, 2, 0)
    rig.wait(100)
    rig.step(VoteRequest, 3, 7, 9, 9, False)
    assert only(rig.flush(), VoteResponse).granted


def test_no_vote_within_a_timeout_after_a_start():
    """The node may have acknowledged a leader just before the restart."""
    rig = Rig(term=1)
    rig.wait(95)
    assert rig.step(VoteRequest, 3, 2, 0, 0, False) == []


def test_leader_steps_down_without_responses_from_a_majority():
    rig = Rig(voters=(1, 2, 3, 4, 5)).elect()
    for _ in range(20):
        rig.wait(10)
        rig.step(HeartbeatResponse, 2, 1, 1)
        rig.step(HeartbeatResponse, 3, 1, 1)
    assert rig.raft.is_leader
    for _ in range(11):
        rig.wait(10)
        rig.step(HeartbeatResponse, 2, 1, 1)
    assert (rig.raft.role, rig.raft.leader) == (Role.FOLLOWER, None)


def test_learner_does_not_count_for_check_quorum():
    rig = Rig(learners=(4,)).elect()
    for _ in range(11):
        rig.wait(10)
        rig.step(HeartbeatResponse, 4, 1, 1)
    assert rig.raft.role is Role.FOLLOWER


# 9.6: pre-vote


def test_a_pre_vote_changes_nothing_at_the_voter():
    rig = Rig(term=1)
    rig.wait(95)
    rig.jitter = 0.9
    rig.step(Heartbeat, 2, 1, 1, 0)
    rig.flush()
    rig.wait(100)
    answer = only(rig.step(PreVoteRequest, 3, 2, 0, 0), PreVoteResponse)
    assert (answer.granted, answer.term) == (True, 2)
    assert (rig.raft.term, rig.disk.pending) == (1, [])


def test_pre_vote_is_refused_for_an_active_leader_a_shorter_log_or_an_old_term():
    rig = Rig(terms=(1, 1), term=1)
    assert not only(rig.step(PreVoteRequest, 3, 2, 2, 1), PreVoteResponse).granted
    rig.jitter = 0.9
    rig.wait(95)
    rig.step(Heartbeat, 2, 1, 1, 0)
    rig.wait(100)
    assert not only(rig.step(PreVoteRequest, 3, 2, 1, 1), PreVoteResponse).granted
    assert not only(rig.step(PreVoteRequest, 3, 1, 2, 1), PreVoteResponse).granted
    assert only(rig.step(PreVoteRequest, 3, 2, 2, 1), PreVoteResponse).granted


def test_a_pre_candidate_learns_of_a_higher_term():
    rig = Rig()
    rig.wait(100)
    rig.step(PreVoteResponse, 2, 5, False)
    assert (rig.raft.role, rig.raft.term) == (Role.FOLLOWER, 5)


def test_stale_leader_is_told_the_new_term():
    """Otherwise a node with a higher term would ignore a leader that the other nodes keep following."""
    rig = Rig(term=5)
    assert only(rig.step(Heartbeat, 2, 4, 1, 0), HeartbeatResponse).term == 5
    assert only(rig.append(2, 4, 0, 0), HeartbeatResponse).term == 5


# 10.2.1: the leader writes to disk in parallel with its followers


def test_a_leader_sends_before_its_own_flush_and_counts_itself_after_it():
    rig = Rig().elect()
    rig.use("propose", [b"x"])
    assert sent(rig.sent, AppendRequest, 2)
    rig.acknowledge(2)
    assert rig.raft.commit == 1
    rig.flush()
    assert rig.raft.commit == 2


def test_a_majority_of_followers_commits_without_the_leaders_disk():
    rig = Rig().elect()
    rig.use("propose", [b"x"])
    rig.acknowledge(2)
    rig.acknowledge(3)
    assert rig.raft.commit == 2


# 10.2.2: batching and pipelining, and their bounds


def test_proposals_of_one_iteration_are_batched_and_later_ones_are_pipelined():
    rig = Rig().elect()
    rig.raft.propose([b"a"], rig.now)
    rig.raft.propose([b"b"], rig.now)
    assert [len(m.entries) for m in sent(rig.take(), AppendRequest, 2)] == [2]
    rig.raft.propose([b"c"], rig.now)
    assert [m.prev_index for m in sent(rig.take(), AppendRequest, 2)] == [3]


def test_append_size_is_limited():
    rig = Rig().elect()
    rig.raft.propose([b"x" * 40] * 5 + [b"y" * 500], rig.now)
    assert [len(m.entries) for m in sent(rig.take(), AppendRequest, 2)] == [2, 2, 1, 1]


def test_in_flight_appends_are_limited_in_number():
    rig = Rig(config=replace(CONFIG, max_inflight_messages=2)).elect()
    for text in (b"a", b"b", b"c", b"d"):
        rig.use("propose", [text])
    assert len(sent(rig.sent, AppendRequest, 2)) == 2
    messages = rig.acknowledge(2, 2)
    assert [[entry.payload for entry in m.entries] for m in sent(messages, AppendRequest, 2)] == [
        [b"c", b"d"]
    ]


def test_in_flight_appends_are_limited_in_bytes():
    rig = Rig(config=replace(CONFIG, max_inflight_bytes=100)).elect()
    for _ in range(4):
        rig.use("propose", [b"x" * 60])
    assert len(sent(rig.sent, AppendRequest, 2)) == 2
    assert rig.raft.leadership.progress[2].inflight_bytes == 120


def test_uncommitted_entries_are_limited():
    rig = Rig(config=replace(CONFIG, max_uncommitted_bytes=100)).elect()
    rig.use("propose", [b"x" * 80])
    with pytest.raises(NotNow):
        rig.use("propose", [b"x" * 30])
    rig.acknowledge(2)
    rig.acknowledge(3)
    rig.use("propose", [b"x" * 30])


def test_lost_appends_are_resent_from_the_match_index():
    rig = Rig().elect()
    rig.use("propose", [b"a"])
    rig.use("propose", [b"b"])
    rig.sent.clear()
    for _ in range(7):
        rig.wait(10)
        rig.step(HeartbeatResponse, 2, 1, 1)
    (again,) = sent(rig.sent, AppendRequest, 2)
    assert (again.prev_index, len(again.entries)) == (1, 2)
    assert rig.raft.leadership.progress[2].stage is Stage.PROBE


def test_silent_follower_is_not_sent_the_whole_log():
    rig = Rig(terms=(1,) * 9).elect(answer=False)
    for _ in range(30):
        rig.wait(10)
        rig.step(HeartbeatResponse, 2, 2, 1)
        rig.step(HeartbeatResponse, 3, 2, 1)
    again = sent(rig.sent, AppendRequest, 3)
    assert len(again) >= 3
    assert {m.prev_index for m in again} == {9}


def test_accepted_append_is_not_sent_twice():
    rig = Rig(terms=(1, 1)).elect(answer=False)
    messages = rig.acknowledge(2, 2)
    assert not [m for m in messages if isinstance(m, AppendRequest) and m.entries]
    rig.acknowledge(2, 3)
    assert rig.raft.commit == 3


def test_heartbeats_of_all_groups_of_a_node_fall_into_the_same_tick():
    rigs = [Rig().elect() for _ in range(2)]
    rigs[1].now += 5
    ticks = []
    for rig in rigs:
        for now in range(rig.now + 1, 260):
            rig.now = now
            rig.raft.tick(now)
            if any(isinstance(m, Heartbeat) for m in rig.take()):
                ticks.append((rig, now))
            rig.step(HeartbeatResponse, 2, 1, 1)
    first, second = ([now for rig, now in ticks if rig is one] for one in rigs)
    assert first == second
    assert len(first) > 4


# Durability (docs/raft.md)


def test_follower_acknowledges_only_durable_entries():
    rig = Rig(term=1)
    rig.append(2, 1, 0, 0, *entries(1, 1))
    rig.append(2, 1, 2, 1, *entries(1, first=3))
    assert [m.index for m in rig.flush(1)] == [2]
    assert [m.index for m in rig.flush(1)] == [3]


def test_a_write_that_was_truncated_since_does_not_count():
    rig = Rig(term=1)
    rig.append(2, 1, 0, 0, *entries(1, 1))
    rig.append(3, 2, 0, 0, *entries(2, 2))
    rig.append(2, 3, 0, 0, *entries(1, 1))
    assert rig.flush(1) == []
    assert rig.flush(1) == []
    assert rig.raft.log.durable_index == 0
    assert only(rig.flush(1), AppendResponse).index == 2


def test_a_leaders_unflushed_tail_is_gone_with_its_crash():
    rig = Rig().elect()
    rig.use("propose", [b"x"])
    rig.restart()
    assert rig.terms() == [1]
    assert rig.raft.role is Role.FOLLOWER


def test_sole_voter_that_never_had_peers_leads_at_once():
    rig = Rig(voters=(1,), terms=(3,))
    rig.flush()
    assert (rig.raft.is_leader, rig.raft.term) == (True, 4)
    rig.flush()
    assert rig.raft.commit == 2


def test_sole_voter_that_had_peers_campaigns_at_once():
    """There are no leases: a former peer that still leads can neither commit nor pass a barrier."""
    rig = Rig(voters=(1,))
    alone = Membership(frozenset((1,)))
    rig.disk.entries = [Entry(1, 1, Kind.MEMBERSHIP, members.encode(alone))]
    rig.disk.hard_state = HardState(1, None)
    rig.restart()
    assert rig.raft.role is Role.CANDIDATE
    rig.flush()
    assert rig.raft.is_leader


# 5: snapshots


def snapshot(rig, source=2, term=1, index=5, index_term=1):
    return rig.step(SnapshotRequest, source, term, index, index_term, rig.members)


def test_follower_behind_the_log_start_is_told_to_fetch_a_snapshot():
    rig = Rig(terms=(1, 1, 1)).elect(answer=False)
    rig.acknowledge(2)
    rig.disk.compact(4)
    request = only(rig.step(AppendResponse, 3, 2, False, 3, 0, 0), SnapshotRequest)
    assert (request.target, request.index, request.index_term) == (3, 4, 2)
    assert request.membership == rig.members


def test_nothing_is_appended_while_a_snapshot_is_fetched():
    rig = Rig(term=1)
    snapshot(rig)
    assert [request.index for request in rig.restores] == [5]
    assert rig.append(2, 1, 0, 0, *entries(1)) == []
    assert not rig.disk.pending
    snapshot(rig, index=7)
    assert len(rig.restores) == 1


def test_installed_snapshot_is_acknowledged_and_replication_resumes():
    rig = Rig(terms=(1, 1), term=1)
    snapshot(rig)
    rig.disk.install(rig.restores[0])
    rig.raft.snapshot_installed(rig.now)
    assert only(rig.take(), AppendResponse).index == 5
    assert rig.raft.commit == 5
    rig.append(2, 1, 5, 1, *entries(1, first=6))
    assert only(rig.flush(), AppendResponse).index == 6


def test_snapshot_newer_than_requested_is_committed_to_its_end():
    rig = Rig(terms=(1, 1), term=1)
    snapshot(rig)
    changed = Membership(frozenset({1, 2, 3}), frozenset({7}))
    rig.disk.install(rig.restores[0])
    rig.disk.entries = list(entries(1, 1, 1, first=6))
    rig.raft.snapshot_installed(rig.now, [(5, rig.members), (7, changed)])
    assert only(rig.take(), AppendResponse).index == 8
    assert rig.raft.commit == rig.raft.log.last_index == 8
    assert rig.raft.membership == changed
    rig.append(2, 1, 8, 1, *entries(1, first=9))
    assert only(rig.flush(), AppendResponse).index == 9


def test_snapshot_older_than_requested_is_refused():
    rig = Rig(terms=(1, 1), term=1)
    snapshot(rig)
    with pytest.raises(AssertionError, match="before the snapshot index 5"):
        rig.raft.snapshot_installed(rig.now)


def test_no_snapshot_is_fetched_for_entries_already_present():
    rig = Rig(terms=(1,) * 5, term=1)
    assert only(snapshot(rig), AppendResponse).index == 5
    assert rig.restores == []
    assert rig.raft.commit == 5


def test_node_does_not_campaign_while_fetching_a_snapshot():
    rig = Rig(term=1)
    snapshot(rig)
    rig.flush()
    assert rig.wait(500) == []
    rig.raft.snapshot_failed(rig.now)
    rig.wait(200)
    assert rig.raft.role is Role.PRE_CANDIDATE


def test_snapshot_of_a_later_term_is_not_acknowledged_to_the_leader_of_an_earlier_one():
    """The source of the snapshot followed a new leader during the transfer."""
    rig = Rig(terms=(1, 1), term=1)
    snapshot(rig)
    rig.disk.install(rig.restores[0])
    rig.disk.entries = list(entries(1, 3, first=6))
    rig.raft.snapshot_installed(rig.now)
    assert rig.take() + rig.flush() == []
    assert (rig.raft.term, rig.raft.leader) == (3, None)


def test_log_behind_the_snapshot_can_be_truncated():
    """A crash between storing a snapshot and replacing the log leaves a configuration beyond the log's end."""
    rig = Rig(terms=(1, 1), term=1)
    rig.raft.memberships = members.Memberships([(9, rig.members)])
    rig.append(2, 2, 1, 1, *entries(2, first=2))
    assert only(rig.flush(), AppendResponse).index == 2
    assert rig.raft.membership == rig.members


def test_demoted_voter_campaigns_until_its_demotion_is_committed():
    """Without leader 2, nodes 3 and 4 need this node's vote, which their shorter logs cannot get."""
    rig = Rig(voters=(1, 2, 3, 4), terms=(1,))
    demoted = Membership(frozenset({2, 3, 4}), frozenset({1}))
    rig.append(2, 1, 1, 1, Entry(1, 2, Kind.MEMBERSHIP, members.encode(demoted)), commit=1)
    rig.flush()
    rig.elect(answer=False)
    rig.acknowledge(3)
    assert only(rig.acknowledge(4), TimeoutNow)
    assert rig.wait(500) == []


def test_restart_after_a_snapshot_of_a_later_term_takes_that_term():
    """The power fails after the snapshot is installed and before its term is in the hard state."""
    rig = Rig(terms=(1, 1), term=1)
    snapshot(rig)
    rig.disk.install(rig.restores[0])
    rig.disk.base_term = 3
    rig.restart()
    rig.raft.step(AppendRequest(3, rig.node, 2, 2, 1, 2, entries(2, 2, 2, first=3)), rig.now)
    assert not [one for one in rig.take() + rig.flush() if isinstance(one, AppendResponse)]
    assert (rig.raft.term, rig.raft.leader) == (3, None)
