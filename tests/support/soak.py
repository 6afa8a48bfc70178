"""A pytest plugin that shares a time budget among the campaigns of a soak run (`--soak-minutes`).

A campaign is a test module that is randomized, or else its tests that are marked `soak`. The campaigns run in random
order. Each gets an equal share of the time that is left, and starts tests until that is used up. A test that has begun
always finishes, at the cost of the later campaigns.
"""

from __future__ import annotations

import os
import random
import re
import time
from collections import Counter, defaultdict
from pathlib import Path

import pytest

SEED_VARIABLE = "SEALOG_SOAK_SEED"
_NO_TIME = "beyond the time budget"
_RANDOMIZED = re.compile(r"^from (tests\.support\.campaigns|hypothesis)\b", re.MULTILINE)


class SoakBudget:
    """Under pytest-xdist, it expects that whole modules are handed out in the order of collection."""

    def __init__(self, minutes: float) -> None:
        self._budget_s = 60 * minutes
        self._deadline = time.monotonic() + self._budget_s
        # Workers inherit the variable, and so collect in the same order.
        self._seed = int(os.environ.setdefault(SEED_VARIABLE, str(random.randrange(1 << 31))))
        self._workers = 1
        self._campaigns: list[Path] = []
        self._ends: dict[Path, float] = {}
        self._tests: defaultdict[str, Counter[str]] = defaultdict(Counter)

    @pytest.hookimpl(wrapper=True)
    def pytest_collection_modifyitems(self, config: pytest.Config, items: list[pytest.Item]):
        self._workers = getattr(config, "workerinput", {}).get("workercount", 1)
        yield  # Other hooks add `soak` marks.
        by_module = defaultdict(list)
        for item in items:
            by_module[item.path].append(item)
        chance = random.Random(self._seed)
        items.clear()
        for path in chance.sample(sorted(by_module), len(by_module)):
            tests = by_module[path]
            if not _RANDOMIZED.search(path.read_text()):
                tests = [one for one in tests if one.get_closest_marker("soak")]
            if tests:
                self._campaigns.append(path)
                items += sorted(tests, key=lambda one: (not _is_repetition(one), chance.random()))

    @pytest.hookimpl(tryfirst=True)
    def pytest_runtest_setup(self, item: pytest.Item) -> None:
        now = time.monotonic()
        if item.path not in self._ends:
            left = len(self._campaigns) - self._campaigns.index(item.path)
            self._ends[item.path] = now + (self._deadline - now) * min(1, self._workers / left)
        timeout = item.get_closest_marker("timeout")
        if now >= self._ends[item.path] or (timeout is not None and timeout.args[0] > self._budget_s):
            pytest.skip(_NO_TIME)

    def pytest_runtest_logreport(self, report: pytest.TestReport) -> None:
        counts = self._tests[report.fspath]
        counts["all"] += report.when == "setup"
        counts["run"] += report.when == "call"
        counts["ms"] += int(1000 * report.duration)

    @pytest.hookimpl(tryfirst=True)
    def pytest_report_teststatus(self, report: pytest.TestReport) -> tuple[str, str, str] | None:
        return (_NO_TIME, "", "NO TIME") if report.skipped and _NO_TIME in str(report.longrepr) else None

    def pytest_terminal_summary(self, terminalreporter: pytest.TerminalReporter) -> None:
        terminalreporter.section(f"campaigns ({SEED_VARIABLE}={self._seed} repeats their order)")
        for path, counts in sorted(self._tests.items()):
            terminalreporter.write_line(
                f"{counts['run']:5} of {counts['all']:5} tests {counts['ms'] // 1000:5} s  {path}"
            )


def _is_repetition(item: pytest.Item) -> bool:
    """Return whether the test is likely to add to the default run. Such tests go first."""
    return item.get_closest_marker("soak") is not None or not {"seed", "first"}.isdisjoint(item.fixturenames)
