"""How many seeds, rounds or faults a randomized test runs, and with which seed."""

from __future__ import annotations

import itertools
import os
import random
from collections.abc import Iterable, Sequence
from typing import Any, TypeVar

T = TypeVar("T")

SOAK_VARIABLE = "SEALOG_SOAK"
"""Set to 1 by `pytest --soak`, for the test process and its children."""


def sized(default: T, *, soak: T) -> T:
    """Return `default`, or `soak` under `./run test --soak`."""
    return soak if os.environ.get(SOAK_VARIABLE) == "1" else default


def combinations(points: Iterable[Any], variants: Sequence[Any]) -> list[tuple[Any, Any]]:
    """Pair every crash point with one variant in rotation, or with all variants under `./run test --soak`."""
    if sized(False, soak=True):
        return list(itertools.product(points, variants))
    return list(zip(points, itertools.cycle(variants)))


def campaign_size(variable: str, default: int, *, soak: int) -> int:
    """Like `sized`, but the environment variable `variable` overrides both sizes."""
    if variable in os.environ:
        return int(os.environ[variable])
    return sized(default, soak=soak)


def campaign_seed(variable: str) -> int:
    """Return a fixed seed, or a new one under `./run test --soak`. The environment variable `variable` overrides both.

    The default run is reproducible, so that it fails only because of a change. With real processes, a seed reproduces
    the plan of a run but not its timing.
    """
    return campaign_size(variable, 1, soak=random.randrange(1, 1 << 31))
