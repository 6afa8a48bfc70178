"""How many seeds, rounds or faults a randomized test runs, and with which seed."""

from __future__ import annotations

import os
import random

SOAK_VARIABLE = "SEALOG_SOAK"
"""Set to 1 by `pytest --soak`, for the test process and its children."""


def campaign_size(variable: str, default: int, *, soak: int) -> int:
    """Return `default`, or `soak` under `./run test --soak`. The environment variable `variable` overrides both."""
    if variable in os.environ:
        return int(os.environ[variable])
    return soak if os.environ.get(SOAK_VARIABLE) == "1" else default


def campaign_seed(variable: str) -> int:
    """Return a fixed seed, or a new one under `./run test --soak`. The environment variable `variable` overrides both.

    The default run is reproducible, so that it fails only because of a change. With real processes, a seed reproduces
    the plan of a run but not its timing.
    """
    return campaign_size(variable, 1, soak=random.randrange(1, 1 << 31))
