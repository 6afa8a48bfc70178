"""Simulates a Raft group that quiesces between faults. For more seeds, set SEALOG_RAFT_SEEDS=10000."""

from __future__ import annotations

from unittest.mock import patch

import pytest

from raftish.core.liveness import NodeLiveness
from raftish.core.quiescence import FollowerQuiescence, LeaderQuiescence
from tests.simulation.detection import must_be_found
from tests.simulation.raft.core import CONFIG, TICK_MS, CoreSimulation
from tests.simulation.raft.idle import IdleSimulation
from tests.support.campaigns import campaign_size
from tests.support.coverage import without_tracing

CHUNK = 50
TIMEOUT_MS = CONFIG.election_timeout_ms


@without_tracing()
def live_with_idle_periods(seed):
    world = IdleSimulation(seed, 5 if seed % 4 == 3 else 3)
    world.live_with_idle_periods(1500)
    return world


@pytest.mark.parametrize("first", range(0, campaign_size("SEALOG_RAFT_SEEDS", 100, soak=1000), CHUNK))
def test_idle_group_lives_through_faults(first):
    faults_while_quiescent = 0
    for seed in range(first, first + CHUNK):
        try:
            faults_while_quiescent += live_with_idle_periods(seed).faults_while_quiescent
        except AssertionError as error:
            error.add_note(f"seed {seed}")
            raise
    assert faults_while_quiescent > CHUNK, "the faults must hit quiescent groups"


def restart_goes_unnoticed():
    """Neither the new incarnation nor the pre-votes of the restarted replica wake the others."""
    return patch.multiple(
        "raftish.core.raft.Raft", node_restarted=lambda *_: None, _wake_for_candidate=lambda *_: None
    )


def dead_node_goes_unnoticed():
    return patch.object(NodeLiveness, "expire", lambda self, now_ms: [])


def suspect_follower_quiesces():
    return patch.object(FollowerQuiescence, "_may_accept", lambda self, offer: True)


def write_wakes_no_follower():
    return patch.object(LeaderQuiescence, "end", lambda self: None)


@pytest.mark.parametrize(
    "mutant",
    [restart_goes_unnoticed, dead_node_goes_unnoticed, suspect_follower_quiesces, write_wakes_no_follower],
    ids=lambda mutant: mutant.__name__,
)
def test_planted_fault_is_found(mutant):
    must_be_found(live_with_idle_periods, mutant, 0, 200)


def quiescent(seed, voters=3):
    """Return a quiescent group, its leader and its followers."""
    world = IdleSimulation(seed, voters, spare=0)
    leader = world.settle()
    return world, leader, [node for node in world.nodes.values() if node is not leader]


def messages_during(world, duration_ms):
    sent = []
    world.trace = sent.append
    world.run(duration_ms)
    world.trace = None
    return sent


@pytest.mark.parametrize("voters", [1, 3, 5])
def test_quiescent_group_sends_nothing_and_keeps_its_leader(voters):
    world, leader, _ = quiescent(0, voters)
    assert messages_during(world, 30 * TIMEOUT_MS) == []
    assert world.leaders() == [leader]


def test_write_and_barrier_wake_the_group():
    world, leader, _ = quiescent(0)
    world.read(leader)
    assert not leader.raft.is_quiescent
    assert world.run(10, lambda: world.checker.reads_answered)
    commit = leader.raft.commit
    world.use(leader, "propose", [b"x"])
    assert world.run(20, lambda: leader.raft.commit > commit)
    assert world.settle() is leader


def failover_ms(world):
    world.run(1000 + world.rng.random() * CONFIG.heartbeat_ms)
    (leader,) = world.leaders()
    world.crash(leader.name)
    began = world.now
    assert world.run(20 * TIMEOUT_MS, world.leaders)
    return world.now - began


@without_tracing()
def test_failover_is_as_fast_as_with_heartbeats():
    seeds = range(60)
    awake = sorted(failover_ms(CoreSimulation(seed, 3, spare=0)) for seed in seeds)
    asleep = sorted(failover_ms(IdleSimulation(seed, 3, spare=0)) for seed in seeds)
    assert asleep[30] <= awake[30] + 2 * TICK_MS


def test_group_quiesces_without_a_dead_follower_and_catches_it_up_later():
    world, leader, (follower, _) = quiescent(0)
    world.crash(follower.name, power_cut=True)
    world.use(leader, "propose", [b"x"])
    assert world.settle() is leader
    assert not leader.raft.leadership.progress[follower.name].is_responsive(leader.raft.now_ms)
    assert messages_during(world, 5 * TIMEOUT_MS) == []
    world.start(follower.name)
    assert world.settle() is leader


def test_leader_stays_awake_while_a_reachable_follower_is_behind():
    world, leader, (follower, _) = quiescent(0)
    world.starved.add(follower.name)
    world.use(leader, "propose", [b"x"])
    assert not world.run(10 * TIMEOUT_MS, lambda: leader.raft.is_quiescent)
    world.starved.clear()
    assert world.settle() is leader


@pytest.mark.parametrize("seed", range(5))
def test_follower_that_is_cut_off_from_the_leader_causes_no_election(seed):
    world, leader, (follower, _) = quiescent(seed)
    term = leader.raft.term
    world.cut = {(leader.name, follower.name), (follower.name, leader.name)}
    world.run(20 * TIMEOUT_MS)
    world.cut.clear()
    world.run(TIMEOUT_MS)
    assert (world.settle(), leader.raft.term) == (leader, term)


@pytest.mark.parametrize("may_campaign", [True, False])
def test_leader_that_hears_nobody_is_replaced_although_its_node_heartbeats_arrive(may_campaign):
    world, leader, followers = quiescent(0)
    leader.raft.may_campaign = may_campaign
    # Only node heartbeats leave until the leader has stepped down.
    with patch.object(world, "_send"):
        world.cut = {(one.name, leader.name) for one in followers}
        assert world.run(2 * TIMEOUT_MS, lambda: not leader.raft.is_leader)
    assert world.run(20 * TIMEOUT_MS, world.leaders)


def test_follower_that_may_not_campaign_quiesces_again_after_missing_its_leader():
    """It sends no pre-vote, so only its request for heartbeats tells the leader that it is awake."""
    world, leader, (follower, _) = quiescent(0)
    follower.raft.may_campaign = False
    world.cut.add((leader.name, follower.name))
    world.run(5 * TIMEOUT_MS)
    assert not follower.raft.is_quiescent
    world.cut.clear()
    assert world.settle() is leader
