"""A soak run shares its time among the campaigns."""

import os
import re
import subprocess
import sys

from tests.support.broker_process import CHECKOUT

CONFTEST = """
import pytest, types
from tests.support import soak

clock = soak.time = types.SimpleNamespace(now=0, monotonic=lambda: clock.now)

def pytest_configure(config):
    config.pluginmanager.register(soak.SoakBudget(minutes=1))

def pytest_runtest_call():
    clock.now += 1
"""
CAMPAIGN = """
import pytest\nfrom tests.support.campaigns import sized

@pytest.mark.parametrize("seed", range(50))
def test(seed): pass
"""


def test_campaigns_get_equal_shares_and_other_tests_none(tmp_path):
    (tmp_path / "conftest.py").write_text(CONFTEST)
    (tmp_path / "test_plain.py").write_text("def test(): assert False")
    for name in "abc":
        (tmp_path / f"test_{name}.py").write_text(CAMPAIGN)
    variables = {"PYTHONPATH": str(CHECKOUT), "PYTEST_ADDOPTS": "", "PYTEST_DISABLE_PLUGIN_AUTOLOAD": "1"}
    output = subprocess.check_output(
        [sys.executable, "-m", "pytest"], cwd=tmp_path, env=os.environ | variables
    )
    assert re.findall(rb"(\d+) of +50 tests", output) == [b"20"] * 3
