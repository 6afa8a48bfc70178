"""Barriers, deferred flushes, suspect marks and loss terms, one message at a time."""

from __future__ import annotations

from dataclasses import replace

import pytest

from raftish.core.messages import (
    AppendRequest,
    AppendResponse,
    BarrierRequest,
    BarrierResponse,
    CatchUpRequest,
    CatchUpResponse,
    Heartbeat,
    PreVoteRequest,
    PreVoteResponse,
    VoteRequest,
    VoteResponse,
)
from raftish.core.raft import NotNow
from tests.unit.raftish.core.rig import CONFIG, Rig, entries
from tests.unit.raftish.core.test_dissertation import sent
from tests.unit.raftish.core.test_figure_2 import only


def completed(rig):
    return [(result.context, result.index) for result in rig.barriers]


def after_power_cut(**options):
    rig = Rig(**options)
    rig.disk.hard_state = rig.disk.hard_state.marked_suspect()
    rig.restart()
    return rig


def test_barrier_waits_for_the_first_commit_of_the_term():
    rig = Rig(terms=(1, 1)).elect(answer=False)
    rig.use("barrier", "b")
    rig.step(BarrierResponse, 2, 2, 1, 3)
    assert completed(rig) == []
    rig.acknowledge(2)
    assert completed(rig) == [("b", 3)]


def test_barrier_needs_a_response_to_a_later_round():
    rig = Rig().elect()
    rig.use("barrier", "first")
    rig.use("barrier", "second")
    rig.step(BarrierResponse, 2, 1, 1, 1)
    assert completed(rig) == [("first", 1)]
    rig.step(BarrierResponse, 3, 1, 2, 1)
    assert completed(rig) == [("first", 1), ("second", 1)]


def test_barrier_waits_for_replication_but_not_for_a_flush():
    rig = Rig().elect()
    rig.raft.propose([b"a"], rig.now, flush=False)
    rig.use("barrier", "b")
    assert not only(sent(rig.sent, AppendRequest, 2), AppendRequest).flush
    rig.step(BarrierResponse, 2, 1, 1, 1)
    assert completed(rig) == []
    rig.step(BarrierResponse, 2, 1, 1, 2)
    assert (completed(rig), rig.raft.commit) == ([("b", 2)], 1)


def write_with_barrier(rig, name):
    """Return the followers that get a message."""
    rig.raft.propose([name.encode()], rig.now, flush=False)
    rig.raft.barrier(name, rig.now)
    return {message.target for message in rig.take()}


def after_first_round(voters, *first_to_answer):
    rig = Rig(voters).elect()
    assert write_with_barrier(rig, "a") == set(rig.others())
    for node in (*first_to_answer, *rig.others()):
        rig.step(BarrierResponse, node, 1, 1, 2)
    return rig


@pytest.mark.parametrize(("voters", "fastest"), [((1, 2, 3), {3}), ((1, 2, 3, 4, 5), {3, 5})])
def test_later_barriers_go_to_the_majority_that_answered_first(voters, fastest):
    rig = after_first_round(voters, *fastest)
    assert write_with_barrier(rig, "b") == fastest
    for node in fastest:
        assert completed(rig) == [("a", 2)]
        rig.step(BarrierResponse, node, 1, 2, 3)
    assert completed(rig) == [("a", 2), ("b", 3)]
    rig.raft.leadership.flush()
    (request,) = sent(rig.take(), AppendRequest, 2)
    assert ([entry.payload for entry in request.entries], request.flush) == ([b"b"], True)


def test_barrier_turns_to_the_spared_follower_within_two_ticks():
    rig = after_first_round((1, 2, 3), 3)
    assert write_with_barrier(rig, "b") == {3}
    (request,) = sent(rig.wait(10), AppendRequest, 2)
    rig.step(BarrierResponse, 2, 1, request.barrier_round, 3)
    assert completed(rig)[-1] == ("b", 3)
    assert write_with_barrier(rig, "c") == {2}


def test_majority_is_chosen_again_after_each_heartbeat():
    rig = after_first_round((1, 2, 3), 3)
    rig.wait(CONFIG.heartbeat_ms)
    assert write_with_barrier(rig, "b") == {2, 3}


def test_follower_that_answers_first_but_lacks_entries_is_not_chosen():
    rig = Rig().elect()
    write_with_barrier(rig, "a")
    rig.step(BarrierResponse, 2, 1, 1, 1)
    rig.step(BarrierResponse, 3, 1, 1, 2)
    assert write_with_barrier(rig, "b") == {3}


@pytest.mark.parametrize(("silent_ms", "campaigns"), [(50, False), (100, True)])
def test_follower_with_the_longer_log_does_not_wait_for_its_own_timeout(silent_ms, campaigns):
    rig = Rig(terms=(1, 1))
    rig.jitter = 0.9
    rig.step(Heartbeat, 2, 1, 1, 0)
    rig.wait(silent_ms)
    assert not only(rig.step(PreVoteRequest, 3, 2, 1, 1), PreVoteResponse).granted
    assert bool(sent(rig.wait(CONFIG.heartbeat_ms), PreVoteRequest, 3)) == campaigns


def test_deferred_flush_is_requested_by_an_empty_append():
    rig = Rig().elect()
    rig.raft.propose([b"a"], rig.now, flush=False)
    rig.take()
    assert rig.raft.leadership.flush()
    (request,) = sent(rig.take(), AppendRequest, 2)
    assert (request.prev_index, request.entries, request.flush) == (2, (), True)
    assert not rig.raft.leadership.flush()


def test_entries_behind_a_requested_flush_do_not_ask_for_another():
    rig = Rig().elect()
    rig.raft.propose([b"a"], rig.now)
    assert only(sent(rig.take(), AppendRequest, 2), AppendRequest).flush
    rig.raft.propose([b"b"], rig.now, flush=False)
    assert not only(sent(rig.take(), AppendRequest, 2), AppendRequest).flush
    # The first append was lost, so the one that repeats it has to ask again.
    answer = rig.step(AppendResponse, 2, 1, False, 2, 1, 1)
    assert only(sent(answer, AppendRequest, 2), AppendRequest).flush


def test_follower_answers_a_barrier_again_when_its_log_grows():
    rig = Rig(term=1)
    assert only(rig.step(BarrierRequest, 2, 1, 7, 2), BarrierResponse).written == 0
    response = only(rig.append(2, 1, 0, 0, *entries(1, 1)), BarrierResponse)
    assert (response.round, response.written) == (7, 2)


def test_barriers_of_one_iteration_share_a_request_and_a_lost_one_is_repeated():
    rig = Rig().elect()
    for name in range(5):
        rig.raft.barrier(name, rig.now)
    assert len(sent(rig.take(), BarrierRequest, 2)) == 1
    assert len(sent(rig.wait(25), BarrierRequest, 2)) == 1


def test_barriers_fail_when_the_leadership_ends():
    rig = Rig().elect()
    rig.use("barrier", "b")
    rig.step(Heartbeat, 2, 2, 1, 0)
    assert completed(rig) == [("b", None)]


def test_pending_barriers_are_bounded():
    rig = Rig(config=replace(CONFIG, max_pending_barriers=3)).elect()
    for name in range(3):
        rig.use("barrier", name)
    with pytest.raises(NotNow):
        rig.use("barrier", 3)


def test_suspect_replica_abstains_and_then_votes_as_suspect():
    rig = after_power_cut(term=1)
    assert all(isinstance(message, PreVoteRequest) and message.suspect for message in rig.wait(290))
    rig.step(VoteRequest, 2, 2, 0, 0, False)
    assert not only(rig.flush(), VoteResponse).granted
    rig.now += 310  # The election that it saw has doubled the wait.
    rig.step(VoteRequest, 2, 3, 0, 0, False)
    vote = only(rig.flush(), VoteResponse)
    assert (vote.granted, vote.suspect) == (True, True)


def test_suspect_replica_does_not_wait_when_no_trusted_majority_is_left():
    rig = after_power_cut(term=1)
    rig.wait(100)
    assert not only(rig.step(PreVoteRequest, 2, 2, 0, 0, False), PreVoteResponse).granted
    assert only(rig.step(PreVoteRequest, 3, 2, 0, 0, True), PreVoteResponse).granted


def test_suspect_mark_is_cleared_only_for_the_current_incarnation_and_after_catching_up():
    rig = after_power_cut(terms=(1,))
    assert only(rig.step(Heartbeat, 2, 1, 1, 0), CatchUpRequest).incarnation == 1
    rig.step(CatchUpResponse, 2, 1, 0, 1)
    rig.step(CatchUpResponse, 2, 1, 1, 2)
    rig.flush()
    assert rig.disk.hard_state.suspect
    rig.append(2, 1, 1, 1, *entries(1, first=2))
    rig.step(Heartbeat, 2, 1, 2, 0)
    rig.flush()
    assert not rig.disk.hard_state.suspect


@pytest.mark.parametrize(("suspect", "known", "loss_term"), [(False, 0, 0), (False, 3, 3), (True, 0, 6)])
def test_leader_takes_its_loss_term_from_the_votes_and_stores_it_first(suspect, known, loss_term):
    rig = Rig(term=5)
    rig.wait(100)
    rig.step(PreVoteResponse, 2, 6, True)
    rig.flush()
    rig.step(VoteResponse, 2, 6, True, suspect, known)
    assert rig.raft.is_leader == (loss_term == 0)
    rig.flush()
    assert (rig.raft.is_leader, rig.disk.hard_state.loss_term) == (True, loss_term)


def test_sole_voter_starts_a_loss_term_at_once_after_a_power_cut():
    rig = after_power_cut(voters=(1,), terms=(1,))
    rig.flush()
    rig.flush()
    assert (rig.raft.is_leader, rig.raft.loss_term) == (True, 2)


def test_follower_stores_the_loss_term_before_it_accepts_entries():
    rig = Rig(terms=(1, 1), term=2)
    rig.step(AppendRequest, 2, 2, 1, 1, 0, entries(2, first=2), 2)
    assert rig.terms() == [1, 1]
    rig.flush()
    assert (rig.disk.hard_state.loss_term, rig.terms()) == (2, [1, 2])


def test_barrier_travels_with_the_append_that_it_waits_for():
    rig = Rig().elect(answer=False)
    rig.step(AppendResponse, 2, 1, True, 1, 0, 0)
    rig.raft.propose([b"x"], rig.now)
    rig.raft.barrier("asked", rig.now)
    output = rig.take()
    assert [one.barrier_round for one in sent(output, AppendRequest, 2)] == [1]
    assert not sent(output, BarrierRequest, 2)
    # Node 3 has not answered its probe, so it gets no append.
    assert [one.round for one in sent(output, BarrierRequest, 3)] == [1]


def test_follower_answers_the_barrier_of_an_append_that_it_rejects_without_claiming_its_entries():
    rig = Rig(term=1)
    output = rig.step(AppendRequest, 2, 1, 5, 1, 0, (), 0, False, 2)
    response = only(output, BarrierResponse)
    assert (response.round, response.written) == (2, 0)
