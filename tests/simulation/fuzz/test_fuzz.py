"""Runs each fuzz target briefly with fixed seeds, and on its saved inputs. For longer runs use `./run fuzz`."""

from __future__ import annotations

import logging
from collections.abc import Iterator

import pytest

from tests.simulation.fuzz.target import KEPT, Seeded
from tests.simulation.fuzz.targets import TARGETS
from tests.support.campaigns import sized

SEEDS = {
    "frames": 400,
    "requests": 8_000,
    "produce": 5_000,
    "batch": 8_000,
    "sealed-batch": 8_000,
    "records": 3_000,
    "validation": 3_000,
    "walker": 10_000,
    "segment": 600,
    "sessions": 60,
    "folder": 0,  # test_damaged_folder.py
    "raft-messages": 3_000,
    "raft-datagrams": 1_500,
    "raft-handshake": 1_500,
    "raft-changes": 4_000,
    "raft-checkpoint": 1_500,
    "raft-hard-state": 4_000,
}
"""The seeds of a soak run. The default run takes a third of them."""


@pytest.fixture(autouse=True)
def quiet() -> Iterator[None]:
    logging.disable(logging.CRITICAL)
    yield
    logging.disable(logging.NOTSET)


@pytest.mark.parametrize("name", [name for name in TARGETS if SEEDS[name]])
def test_fuzzing_finds_no_failure(name: str) -> None:
    for seed in range(SEEDS[name] // sized(3, soak=1)):
        TARGETS[name].run(seed)


@pytest.mark.parametrize("name", [name for name, target in TARGETS.items() if not isinstance(target, Seeded)])
def test_every_saved_input_passes(name: str) -> None:
    inputs = TARGETS[name].inputs()
    assert inputs
    for data in inputs:
        TARGETS[name].check(data)


def test_every_saved_input_belongs_to_a_target() -> None:
    assert {path.name for path in KEPT.iterdir()} <= TARGETS.keys()
