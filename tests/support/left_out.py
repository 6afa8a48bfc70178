"""Skips that are listed by name at the end of the run, so that they are not overlooked in the summary line.

`tests/conftest.py` prints the list.
"""

import os
from typing import NoReturn

import pytest

SECTIONS: dict[str, list[str]] = {}
"""One line for each skipped test with the reason, by heading."""


def leave_out(heading: str, reason: str) -> NoReturn:
    """Skip the current test and list it under `heading`."""
    test = os.environ.get("PYTEST_CURRENT_TEST", "before the first test").rsplit(" ", 1)[0]
    SECTIONS.setdefault(heading, []).append(f"{test}: {reason}")
    pytest.skip(f"{heading}: {reason}")
