"""How many seeds, rounds or faults a randomized test runs."""

from __future__ import annotations

import os

SOAK_VARIABLE = "SEALOG_SOAK"
"""Set to 1 by `pytest --soak`, for the test process and its children."""


def campaign_size(variable: str, default: int, *, soak: int) -> int:
    """Return `default`, or `soak` under `./run test --soak`. The environment variable `variable` overrides both."""
    if variable in os.environ:
        return int(os.environ[variable])
    return soak if os.environ.get(SOAK_VARIABLE) == "1" else default
