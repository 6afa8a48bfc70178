"""Simulates the metadata Raft group under random faults. For more seeds, set SEALOG_METADATA_SEEDS=5000."""

from __future__ import annotations

from collections import Counter

import pytest

from tests.simulation.detection import must_be_found
from tests.simulation.raft.metadata import MetadataSimulation
from tests.simulation.raft.metadata_mutants import MUTANTS
from tests.support.campaigns import campaign_size
from tests.support.coverage import without_tracing

CHUNK = 20
FAULTS_MS = 700
SEARCH_SEEDS = 30
"""Some planted faults show in only one seed of four, and any change of timing changes which ones."""


def chunks(first, seeds, soak):
    return range(first, first + campaign_size("SEALOG_METADATA_SEEDS", seeds, soak=soak), CHUNK)


@without_tracing()
def live_through_faults(seed, voters):
    world = MetadataSimulation(seed, voters)
    world.live_through(FAULTS_MS)
    return world.checker.counts


def run_chunk(first, voters):
    counts = Counter()
    for seed in range(first, first + CHUNK):
        try:
            counts.update(live_through_faults(seed, voters))
        except Exception as error:
            error.add_note(f"seed {seed}")
            raise
    # Guard against runs that pass because nothing happens.
    for what, least in (("durable", 20), ("unknown", 3), ("rolled back", 3), ("reads", 2), ("events", 50)):
        assert counts[what] >= least * CHUNK, (what, counts)
    for what in ("restores", "snapshots"):
        assert counts[what] > CHUNK // 10, (what, counts)


@pytest.mark.parametrize("first", chunks(0, 40, soak=200))
def test_three_nodes_and_a_spare_survive_faults(first):
    run_chunk(first, 3)


@pytest.mark.parametrize("first", chunks(100_000, 20, soak=60))
def test_five_nodes_and_a_spare_survive_faults(first):
    run_chunk(first, 5)


@pytest.mark.parametrize("mutant", MUTANTS, ids=lambda mutant: mutant.__name__)
def test_a_planted_fault_is_found(mutant):
    def run(seed):
        live_through_faults(seed, 3 if seed % 2 else 5)

    seed = must_be_found(run, mutant, 0, SEARCH_SEEDS)
    run(seed)  # The same seed passes without the fault.


def test_a_seed_is_reproducible():
    def told(seed):
        world = MetadataSimulation(seed, 3)
        world.live_through(300)
        return world.checker.entries, world.checker.counts

    assert told(7) == told(7)
    assert told(7) != told(8)
