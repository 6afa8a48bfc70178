"""Scripted Raft scenarios that random seeds reach too rarely."""

from __future__ import annotations

import pytest

from raftish.core.messages import AppendRequest, CatchUpResponse, VoteRequest, VoteResponse
from raftish.core.raft import MAX_SUSPECT_EXTENSIONS
from tests.simulation.raft.checker import Violation
from tests.simulation.raft.core import CONFIG, CoreSimulation
from tests.simulation.raft.mutants import (
    commits_an_old_term_by_counting,
    suspect_mark_is_cleared_for_an_earlier_incarnation,
)


class ScriptedSimulation(CoreSimulation):
    """Three voters whose network loses the messages that `loses` selects."""

    def __init__(self, seed):
        self.loses = lambda message: False
        super().__init__(seed, 3, spare=0)
        self.run(800)

    def _send(self, message):
        if not self.loses(message):
            super()._send(message)

    def wait_for(self, condition):
        assert self.run(3000, condition), self.describe()

    def reboot_leader(self):
        (leader,) = self.leaders()
        self.crash(leader.name, power_cut=True)
        self.start(leader.name)
        return leader


def play_figure_8():
    """Figure 8 of the Raft paper: an entry of an old term reaches a majority and is then overwritten."""
    world = ScriptedSimulation(0)
    (first,) = world.leaders()
    index, term = first.raft.log.last_index + 1, first.raft.term

    # Two leaders in turn append at `index`, and neither replicates. The payload fills a message of its own.
    world.loses = lambda message: isinstance(message, AppendRequest)
    assert world.use(first, "propose", [b"x" * CONFIG.max_message_bytes] * 2)
    world.crash(first.name, power_cut=False)
    world.wait_for(world.leaders)
    (second,) = world.leaders()
    (third,) = (node for node in world.nodes.values() if node not in (first, second))
    world.crash(second.name, power_cut=False)

    # The first leader returns and replicates its old entry, but no entry of its new term.
    def carries_new_entry(message):
        return (
            isinstance(message, AppendRequest)
            and third.raft.log.last_index >= index
            and any(entry.term > term for entry in message.entries)
        )

    world.loses = carries_new_entry
    world.start(first.name)
    world.wait_for(lambda: third.disk.term_at(index) == term)
    world.run(20)
    world.crash(first.name, power_cut=False)

    world.loses = lambda message: False
    world.start(second.name)
    world.wait_for(lambda: second.raft.commit >= index)
    assert third.raft.log.term_at(index) > term


def test_entry_of_an_old_term_is_not_committed_by_counting_replicas():
    play_figure_8()


def test_planted_commit_by_counting_is_found():
    with commits_an_old_term_by_counting(), pytest.raises(Violation, match="leader completeness"):
        play_figure_8()


@pytest.mark.parametrize("failed_elections", [1, 2])
def test_failed_elections_after_one_power_cut_start_no_loss_term(failed_elections):
    for seed in range(10):
        world = ScriptedSimulation(seed)
        last_failed = world.reboot_leader().raft.term + failed_elections
        world.loses = lambda message, last=last_failed: (
            isinstance(message, VoteResponse) and message.term <= last
        )
        world.wait_for(world.leaders)
        assert world.leaders()[0].raft.loss_term == 0, seed


def test_suspect_replica_votes_in_the_end_if_another_voter_never_does():
    world = ScriptedSimulation(0)
    suspect = world.reboot_leader()
    stuck = next(name for name in world.nodes if name != suspect.name)
    # Like a node with a hung disk: it grants pre-votes, which need no flush.
    world.loses = lambda message: message.source == stuck and isinstance(message, VoteRequest | VoteResponse)
    timeouts = (1 + MAX_SUSPECT_EXTENSIONS) * CONFIG.suspect_timeouts + 8
    assert world.run(timeouts * CONFIG.election_timeout_ms, world.leaders)
    (leader,) = world.leaders()
    assert leader.raft.loss_term == leader.raft.term


def play_late_catch_up_response():
    """A follower loses a replicated entry in a second power cut, then gets the response meant for its first."""
    world = ScriptedSimulation(0)
    (leader,) = world.leaders()
    follower, behind = (name for name in world.nodes if name != leader.name)
    held = []

    def holds_responses(message):
        if isinstance(message, CatchUpResponse):
            held.append(message)
            return True
        return isinstance(message, AppendRequest) and message.target == behind

    world.loses = holds_responses
    world.crash(follower, power_cut=True)
    world.start(follower)
    world.wait_for(lambda: held)
    assert world.use(leader, "propose", [b"x"], flush=False)
    world.read(leader)
    term, index = leader.raft.term, leader.raft.log.last_index
    world.wait_for(lambda: world.checker.replicated.get(term) == (index, term))

    world.crash(leader.name, power_cut=False)
    world.disks[follower].pending.clear()
    world.crash(follower, power_cut=True)
    world.start(follower)
    world.loses = lambda message: False
    world._send(held[0])
    world.wait_for(world.leaders)
    assert world.leaders()[0].raft.loss_term > term


def test_catch_up_response_to_an_earlier_incarnation_hides_no_loss():
    play_late_catch_up_response()


def test_planted_clearing_for_an_earlier_incarnation_is_found():
    with suspect_mark_is_cleared_for_an_earlier_incarnation(), pytest.raises(Violation, match="continuity"):
        play_late_catch_up_response()
