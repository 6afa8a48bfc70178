"""Suite-wide pytest setup: the --soak option and the final report of skipped tests."""

import gc
import os

import pytest
from hypothesis import HealthCheck, settings

from tests.support.campaigns import MINUTES_VARIABLE, SOAK_VARIABLE
from tests.support.left_out import SECTIONS
from tests.support.soak import SoakBudget
from tests.system.clients.feature_run import FeatureRun

# A deadline or the too_slow health check would measure the load of the machine, not the correctness of the code.
settings.register_profile("soak", deadline=None, suppress_health_check=[HealthCheck.too_slow])
# The default run is reproducible, so that it fails only because of a change. The soak run looks for new inputs.
settings.register_profile(
    "default-run", settings.get_profile("soak"), derandomize=True, database=None, max_examples=50
)


class FromWorkers:
    """Collects the skipped tests of each pytest-xdist worker for the final report."""

    def pytest_testnodedown(self, node: object) -> None:
        for heading, lines in getattr(node, "workeroutput", {}).get("left_out", {}).items():
            SECTIONS.setdefault(heading, []).extend(lines)


def pytest_configure(config: pytest.Config) -> None:
    # With Python's default thresholds, the garbage collector takes an eighth of the time of the simulated tests.
    gc.set_threshold(50_000, 5, 5)
    config.addinivalue_line("markers", "feature(name, client): the client feature that a scenario covers")
    if minutes := config.getoption("--soak-minutes"):
        config.option.soak = True
        os.environ[MINUTES_VARIABLE] = str(minutes)
        config.pluginmanager.register(SoakBudget(minutes))
    else:
        config.pluginmanager.register(FeatureRun())  # It needs all scenarios of the clients.
    if config.getoption("--soak"):
        os.environ[SOAK_VARIABLE] = "1"
    settings.load_profile("soak" if config.getoption("--soak") else "default-run")
    if config.pluginmanager.hasplugin("dsession"):
        config.pluginmanager.register(FromWorkers())


def pytest_collection_finish() -> None:
    # The modules and thousands of test items live until the end. Each full garbage collection would walk them again.
    gc.collect()
    gc.freeze()


def pytest_sessionfinish(session: pytest.Session) -> None:
    if hasattr(session.config, "workeroutput"):
        session.config.workeroutput["left_out"] = SECTIONS


def pytest_terminal_summary(terminalreporter: pytest.TerminalReporter) -> None:
    for heading, lines in SECTIONS.items():
        terminalreporter.section(heading, sep="!")
        for line in sorted(lines):
            terminalreporter.write_line(line)


def pytest_addoption(parser: pytest.Parser) -> None:
    parser.addoption("--soak", action="store_true", help="run long campaigns and the tests marked `soak`")
    parser.addoption(
        "--soak-minutes", type=float, help="run only the campaigns, and share this time among them"
    )


def pytest_collection_modifyitems(config: pytest.Config, items: list[pytest.Item]) -> None:
    if not config.getoption("--soak"):
        config.hook.pytest_deselected(items=[item for item in items if item.get_closest_marker("soak")])
        items[:] = [item for item in items if not item.get_closest_marker("soak")]
