"""Simulates a single broker for many seeds, and tests the simulator's determinism and shrinking."""

from __future__ import annotations

import os
import subprocess
import sys
from collections import Counter
from pathlib import Path

import pytest

from tests.simulation.actors.actor import decode
from tests.simulation.detection import must_be_found
from tests.simulation.engine.mutants import MUTANTS, NEED_LONG_MODE, planted
from tests.simulation.engine.plan import FAULT_KINDS, Plan, draw_plan
from tests.simulation.engine.profiles import (
    blackout,
    compaction_behind_open_transactions,
    cuts_during_commits,
    lost_responses,
)
from tests.simulation.engine.shrink import shrink
from tests.simulation.engine.simulation import simulate
from tests.support.campaigns import campaign_size, sized
from tests.support.sim.node import batch
from wire.errors import KafkaError
from wire.records.batch import parse_header

ROOT = Path(__file__).resolve().parents[2]
SEEDS = campaign_size("SEALOG_SIMULATION_SEEDS", 110, soak=2_000)
FIRST = 100
AT_ONCE = sized(10, soak=95)
SEARCH_SEEDS = 300
PROFILES = {
    "commit-without-votes": cuts_during_commits,
    "recovery-without-votes": cuts_during_commits,
    "reboot-unnoticed": lambda seed: blackout(seed, 1),
    "no-duplicates-known": lost_responses,
    "compaction-of-undecided": compaction_behind_open_transactions,
}
"""Plans for the planted faults that few random plans find."""


def run_seeds(seeds: range) -> Counter[str]:
    total: Counter[str] = Counter()
    for seed in seeds:
        result = simulate(draw_plan(seed))
        found = "\n".join(result.violations[:10])
        assert not result.failed, f"./run simulate --seeds 1 --first-seed {seed} --nodes 1\n{found}"
        total.update(result.stats)
    return total


@pytest.mark.parametrize("first", range(FIRST, SEEDS, AT_ONCE))
def test_no_seed_finds_a_violation(first: int) -> None:
    """Runs in a subprocess to avoid the overhead of coverage measurement."""
    run = subprocess.run(
        [
            sys.executable,
            "-m",
            "tests.simulation",
            *f"--nodes 1 --no-shrink --seeds {AT_ONCE} --first-seed {first}".split(),
        ],
        env={name: value for name, value in os.environ.items() if not name.startswith("COV_")},
        cwd=ROOT,
        capture_output=True,
        text=True,
        check=False,
    )
    assert run.returncode == 0, run.stdout + run.stderr
    assert f"{AT_ONCE} seeds, " in run.stdout


@pytest.mark.parametrize("seed", [109456, 113113, 117525, 117528, 119827, 121455, 144276])
def test_regression_seeds_pass(seed: int) -> None:
    """Regression seeds from a soak run."""
    result = simulate(draw_plan(seed))
    assert not result.failed, result.violations[:10]


def test_a_simulated_reader_checks_a_batch_before_it_skips_it() -> None:
    """A flipped bit can make a data batch look like a control batch, so the CRC is checked first."""
    good = batch(b"value", producer_id=1, epoch=0, sequence=0, transactional=True)
    assert decode(good, 0) == ([(0, "value")], 1)
    flipped = bytearray(good)
    flipped[22] ^= 0x20
    assert parse_header(flipped).is_control
    with pytest.raises(KafkaError, match="CRC"):
        decode(flipped, 0)


def test_the_seeds_cover_every_fault_and_client_behaviour() -> None:
    """The first seeds pass. Further ones run until every kind of fault and client activity has occurred."""
    seed = sized(40, soak=FIRST)
    total = run_seeds(range(seed))
    wanted = [f"fault: {kind}" for kind in (*sorted(set(FAULT_KINDS)), "damage")]
    wanted += [
        "transactions committed",
        "transactions aborted",
        "multi-producer transactions committed",
        "layout changes",
    ]
    wanted += ["records acknowledged", "records read", "rebalances", "zombies", "topics deleted"]
    wanted += [
        "settings changed",
        "DeleteRecords requests",
        "transactions that continued after a restart",
    ]
    wanted += ["corruption detected at startup"]
    while missing := [what for what in wanted if not total[what]]:
        assert seed < SEARCH_SEEDS, f"{missing} did not happen: {total}"
        total.update(run_seeds(range(seed, seed + 1)))
        seed += 1


@pytest.mark.parametrize("name", [name for name in MUTANTS if name not in NEED_LONG_MODE])
def test_a_planted_fault_is_found(name: str) -> None:
    def run(seed: int) -> None:
        result = simulate(PROFILES.get(name, draw_plan)(seed))
        assert not result.failed, result.violations[:10]

    seed = must_be_found(run, lambda: planted(name), 0, SEARCH_SEEDS)
    run(seed)  # The same seed passes without the fault.


@pytest.mark.parametrize("seed", range(3))
def test_a_seed_is_reproducible(seed: int) -> None:
    first, second = simulate(draw_plan(seed)), simulate(draw_plan(seed))
    assert first.trace == second.trace
    assert first.stats == second.stats
    assert first.trace != simulate(draw_plan(seed + 1)).trace


def test_runs_do_not_depend_on_the_hash_seed() -> None:
    script = (
        "from tests.simulation.engine.cluster_plan import draw_for\n"
        "from tests.simulation.engine.simulation import simulate\n"
        f"print([simulate(draw_for(seed, 1)).trace for seed in range({sized(5, soak=10)})])\n"
        f"print([simulate(draw_for(seed, 3)).trace for seed in {sized([14], soak=[14, 44, 64])}])"
    )
    traces = {
        subprocess.run(
            [sys.executable, "-c", script],
            env={**os.environ, "PYTHONHASHSEED": hash_seed, "PYTHONPATH": str(ROOT)},
            cwd=ROOT,
            capture_output=True,
            text=True,
            check=True,
        ).stdout
        for hash_seed in ("1", "2")
    }
    assert len(traces) == 1


@pytest.mark.parametrize("seed", range(30))
def test_a_plan_round_trips_through_json(seed: int) -> None:
    plan = draw_plan(seed)
    assert Plan.from_json(plan.to_json()) == plan


def test_a_failing_plan_is_shrunk() -> None:
    with planted("acknowledge-before-flush"):
        seed = next(seed for seed in range(20) if simulate(draw_plan(seed)).failed)
        plan = draw_plan(seed)
        small = shrink(plan, lambda smaller: simulate(smaller).failed, tries=25)
        assert simulate(small).failed
    assert len(small.actors) + len(small.faults) < len(plan.actors) + len(plan.faults)


def test_a_failing_seed_says_how_to_repeat_it() -> None:
    command = [
        sys.executable,
        "-m",
        "tests.simulation",
        "--seeds",
        "20",
        "--mutant",
        "wrong-index",
        "--no-shrink",
        *("--first-seed", "0", "--nodes", "1", "--jobs", "2"),
    ]
    run = subprocess.run(command, cwd=ROOT, capture_output=True, text=True, check=False)
    assert run.returncode == 1, run.stdout
    assert "again: ./run simulate --seeds 1 --first-seed" in run.stdout
    assert "--mutant wrong-index" in run.stdout


def test_a_parallel_campaign_prints_its_statistics_and_stops_on_sigterm() -> None:
    command = [sys.executable, "-m", "tests.simulation", "--seeds", "1000", "--jobs", "2", "--nodes", "1"]
    command += ["--first-seed", "0", "--mutant", "wrong-index", "--keep-going", "--no-shrink"]
    with subprocess.Popen(command, cwd=ROOT, stdout=subprocess.PIPE, text=True) as campaign:
        try:
            assert any("again: " in line for line in campaign.stdout), "a worker returns a result"
        finally:
            campaign.terminate()
        # The workers share the pipe, so it closes only when they have stopped too.
        output = campaign.stdout.read()
    assert "virtual seconds in" in output
    assert "of 1000 seeds:" not in output
