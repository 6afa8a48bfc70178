"""How many seeds, rounds or faults a randomized test runs, and with which seed."""

from __future__ import annotations

import itertools
import math
import os
import random
from collections.abc import Iterable, Sequence
from typing import Any, TypeVar

T = TypeVar("T")

SOAK_VARIABLE = "SEALOG_SOAK"
"""Set to 1 by `pytest --soak`, for the test process and its children."""
MINUTES_VARIABLE = "SEALOG_SOAK_MINUTES"
"""Set by `pytest --soak-minutes`."""
FULL_SIZE_MINUTES = 240
"""The time budget from which on campaigns have their full size."""


def sized(default: T, *, soak: T) -> T:
    """Return `default`, or `soak` under `./run test --soak`."""
    return soak if os.environ.get(SOAK_VARIABLE) == "1" else default


def combinations(points: Iterable[Any], variants: Sequence[Any]) -> list[tuple[Any, Any]]:
    """Pair every crash point with one variant in rotation, or with all variants under `./run test --soak`."""
    if sized(False, soak=True):
        return list(itertools.product(points, variants))
    return list(zip(points, itertools.cycle(variants)))


def campaign_size(variable: str, default: int, *, soak: int) -> int:
    """Like `sized`, but the environment variable `variable` overrides both sizes.

    A short time budget lowers `soak` towards `default`, because a test cannot be stopped between its rounds.
    """
    if variable in os.environ:
        return int(os.environ[variable])
    share = min(1, float(os.environ.get(MINUTES_VARIABLE, FULL_SIZE_MINUTES)) / FULL_SIZE_MINUTES)
    return sized(default, soak=default + math.ceil((soak - default) * share))


def campaign_seed(variable: str) -> int:
    """Return a fixed seed, or a new one under `./run test --soak`. The environment variable `variable` overrides both.

    The default run is reproducible, so that it fails only because of a change. With real processes, a seed reproduces
    the plan of a run but not its timing.
    """
    return int(os.environ.get(variable) or sized(1, soak=random.randrange(1, 1 << 31)))
