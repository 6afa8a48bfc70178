"""Searches for the seed in which a simulation detects a planted fault."""

from __future__ import annotations

import os
import re
import traceback
from collections.abc import Callable, Iterable
from contextlib import AbstractContextManager
from dataclasses import dataclass
from typing import Any

import pytest

from tests.support.campaigns import SOAK_VARIABLE

Mutant = Callable[[], AbstractContextManager[Any]]
"""Plants a fault for the duration of a `with` block."""
Run = Callable[[int], Any]
"""Runs one seed of a simulation, and raises if a check fails."""

_STALE_PATCH = re.compile(r"\b(AttributeError|TypeError|NameError|ImportError)\b|values to unpack")


@dataclass(frozen=True)
class Planted:
    mutant: Mutant
    first_seed: int
    """The seed at which the search starts."""
    slow: bool = False
    """The fault shows only as a long stall, so only soak runs plant it."""


def describe_detection(error: BaseException) -> str:
    """Return the root cause of `error` in one line.

    Fail the test if the error comes from a patch that no longer fits the product, for example after a rename. Such a
    patch breaks every run and proves nothing about the checkers. Harnesses wrap errors or quote them in their own
    messages, so this looks at the text of the whole chain.
    """
    chain = [error]
    while (cause := chain[-1].__cause__) is not None:
        chain.append(cause)
    lines = ["".join(traceback.format_exception_only(one)) for one in chain]
    if any(_STALE_PATCH.search(line) for line in lines):
        pytest.fail("the planted fault is stale:\n" + "".join(traceback.format_exception(error)))
    return " ".join(lines[-1].split())[:200]


def found_in(run: Run, mutant: Mutant, seed: int) -> str | None:
    """Return how `seed` detects the planted fault, or None if it does not."""
    with mutant():
        try:
            run(seed)
        except Exception as error:  # noqa: BLE001 - the product's own checks may fire before a checker does
            return describe_detection(error)
    return None


def must_be_found(run: Run, mutant: Mutant, first: int, seeds: int) -> int:
    """Return the first of `seeds` seeds, counted from `first`, that detects the planted fault; fail if none does.

    `first` is a hint: a change of timing moves the detection to a later seed, which costs only time. A soak run also
    checks that the seed passes without the fault.
    """
    for seed in range(first, first + seeds):
        found = found_in(run, mutant, seed)
        if found is not None:
            print(f"seed {seed}: {found}")
            if os.environ.get(SOAK_VARIABLE) == "1":
                run(seed)
            return seed
    pytest.fail(f"{seeds} seeds from {first} did not detect the planted fault")


def survey(run: Run, planted: Iterable[Planted], seeds: int) -> None:
    """Print which of the first `seeds` seeds detect each planted fault."""
    for mutant in (one.mutant for one in planted):
        found = {seed: how for seed in range(seeds) if (how := found_in(run, mutant, seed))}
        print(f"{mutant.__name__}: {len(found)} of {seeds}: {list(found.items())[:2]}", flush=True)
