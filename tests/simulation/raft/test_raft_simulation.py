"""Simulates the Raft core under random faults. For more seeds of each kind, set SEALOG_RAFT_SEEDS=10000."""

from __future__ import annotations

from dataclasses import replace

import pytest

from tests.simulation.detection import must_be_found
from tests.simulation.raft.core import CONFIG, CoreSimulation
from tests.simulation.raft.mutants import FAULTS, MUTANTS, POWER, STALE
from tests.support.campaigns import campaign_size
from tests.support.coverage import without_tracing

CHUNK = 100
FAULTS_MS = 1500
STALE_MS = 1000


def chunks(seeds, soak):
    return range(0, campaign_size("SEALOG_RAFT_SEEDS", seeds, soak=soak), CHUNK)


@without_tracing()
def live_through_faults(seed, voters):
    world = CoreSimulation(seed, voters)
    world.live_through(FAULTS_MS)
    return world.checker


@without_tracing()
def live_with_stale_leaders(seed):
    world = CoreSimulation(seed, 3, spare=0, jitter=0.05)
    world.live_with_stale_leaders(STALE_MS)
    return world.checker


@without_tracing()
def live_with_power_cuts(seed):
    world = CoreSimulation(seed, 3, spare=0, config=replace(CONFIG, suspect_timeouts=1))
    world.live_with_power_cuts(FAULTS_MS)
    return world.checker


def run_chunk(first, live, *args):
    committed = reads = elections = 0
    for seed in range(first, first + CHUNK):
        try:
            checker = live(seed, *args)
        except AssertionError as error:
            error.add_note(f"seed {seed}")
            raise
        committed += len(checker.committed)
        reads += checker.reads_answered
        elections += len(checker.leaders)
    # Guard against runs that pass because nothing happens.
    assert committed > 20 * CHUNK
    assert reads > 5 * CHUNK
    assert elections > 2 * CHUNK


@pytest.mark.parametrize("first", chunks(400, soak=1400))
def test_three_nodes_and_a_spare_survive_faults(first):
    run_chunk(first, live_through_faults, 3)


@pytest.mark.parametrize("first", chunks(100, soak=400))
def test_five_nodes_and_a_spare_survive_faults(first):
    run_chunk(first, live_through_faults, 5)


@pytest.mark.parametrize("first", chunks(100, soak=300))
def test_no_stale_leader_answers_a_read(first):
    run_chunk(first, live_with_stale_leaders)


@pytest.mark.parametrize("first", chunks(100, soak=2000))
def test_every_loss_of_replicated_entries_is_detected(first):
    checkers = [live_with_power_cuts(seed) for seed in range(first, first + CHUNK)]
    assert sum(len(checker.losses) for checker in checkers) >= 3, "the seeds must provoke losses"


@pytest.mark.parametrize("voters", [3, 5])
def test_power_cut_of_one_node_at_a_time_is_no_loss(voters):
    for seed in range(10):
        world = CoreSimulation(seed, voters, spare=0)
        for _ in range(6):
            world.run(1200)
            (leader,) = world.leaders()
            world.propose(leader)
            world.run(world.rng.random() * 5)
            name = leader.name if world.rng.random() < 0.5 else world.rng.choice(list(world.nodes))
            world.crash(name, power_cut=True)
            world.start(name)
        world.run(1200)
        assert {node.raft.loss_term for node in world.nodes.values()} == {0}, seed
        assert not any(disk.hard_state.suspect for disk in world.disks.values()), seed


@pytest.mark.parametrize("mutant", MUTANTS, ids=lambda mutant: mutant.__name__)
def test_a_planted_fault_is_found(mutant):
    kind, seeds = MUTANTS[mutant]
    runs = {
        FAULTS: lambda seed: live_through_faults(seed, 3 if seed % 2 else 5),
        POWER: live_with_power_cuts,
        STALE: live_with_stale_leaders,
    }
    must_be_found(runs[kind], mutant, 0, seeds)


def test_a_seed_is_reproducible():
    def said(seed):
        world = CoreSimulation(seed, 3)
        messages = []
        world.trace = messages.append
        world.live_through(300)
        return messages

    assert said(7) == said(7)
    assert said(7) != said(8)
