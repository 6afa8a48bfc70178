"""The simulation's seeds on disks whose appends and reads often have to wait for the device."""

from __future__ import annotations

import random

import pytest

from tests.simulation.engine.cluster_plan import draw_for
from tests.simulation.engine.simulation import simulate
from tests.support.campaigns import campaign_size
from tests.support.sim.disk import SimDisk, SimFile

SEEDS = {1: campaign_size("SEALOG_SEEDS", 6, soak=150), 3: campaign_size("SEALOG_CLUSTER_SEEDS", 2, soak=40)}


@pytest.mark.parametrize("nodes", SEEDS)
def test_no_seed_finds_a_violation(nodes: int, monkeypatch: pytest.MonkeyPatch) -> None:
    rng = random.Random()
    init = SimDisk.__init__

    def slow_disk(disk: SimDisk, *args: object, **options: object) -> None:
        init(disk, *args, **options)
        disk.write_delay_ms = lambda _: rng.choice((0, 0, 3, 15))
        disk.load_delay_ms = 5

    monkeypatch.setattr(SimDisk, "__init__", slow_disk)
    monkeypatch.setattr(SimFile, "_is_cold", lambda *_: rng.random() < 0.2)
    failed = {}
    for seed in range(SEEDS[nodes]):
        rng.seed(seed)
        result = simulate(draw_for(seed, nodes))
        if result.failed:
            failed[seed] = result.violations[:3]
    assert not failed
