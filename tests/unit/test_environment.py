"""`./run` shows progress while it installs."""

import re
import sys
from unittest.mock import Mock, patch

import pytest

from tools import environment

# Stands in for pip. It finishes only when the test has seen a report of its last activity.
INSTALLER = """
import os, signal, sys, time
signal.alarm(20)
print("Collecting pyspark")
print("  Downloading pyspark.tar.gz (434 MB)")
print("a line that names no activity")
while not os.path.exists(sys.argv[1]):
    time.sleep(0.01)
"""


def test_a_running_step_reports_its_time_and_latest_activity(tmp_path, monkeypatch):
    monkeypatch.setattr(environment, "REPORT_INTERVAL_S", 0.01)
    monkeypatch.delenv("PYTHONUNBUFFERED", raising=False)
    seen, lines = tmp_path / "seen", []

    def write(line):
        lines.append(line)
        if "Downloading" in line:
            seen.touch()

    with patch.object(sys, "stderr", Mock(write=write)):
        environment.run_step("installing", sys.executable, "-c", INSTALLER, seen)
    assert lines[0] == "run: installing\n"
    assert re.fullmatch(r"run: installing, \d+ s: Downloading pyspark.tar.gz \(434 MB\)\n", lines[-1])


def test_a_failed_step_exits_with_its_output():
    with pytest.raises(SystemExit, match="no such package\nrun: installing failed"):
        environment.run_step("installing", sys.executable, "-c", "raise SystemExit('no such package')")
