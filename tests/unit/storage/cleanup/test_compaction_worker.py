"""The process that runs a cleanup job."""

from __future__ import annotations

import select
import subprocess
import sys
from pathlib import Path

import pytest

BROKER = """
import os, subprocess, sys, time
subprocess.Popen([sys.executable, "-m", "storage.cleanup.compaction_worker", sys.argv[1], str(os.getpid())])
time.sleep(float(sys.argv[2]))
os.kill(os.getpid(), 9)
"""


@pytest.mark.parametrize("lifetime_s", [0, 1], ids=["while it starts", "while it runs"])
def test_the_worker_dies_with_its_broker(tmp_path: Path, lifetime_s: int) -> None:
    """Otherwise it could overwrite a segment that the restarted broker has put under the name of its result."""
    command = [sys.executable, "-c", BROKER, str(tmp_path), str(lifetime_s)]
    # The worker inherits both pipes. It waits for a job on the first, and the second ends when it exits.
    with subprocess.Popen(
        command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, cwd=Path(__file__).parents[4]
    ) as broker:
        broker.wait()
        assert select.select([broker.stdout], [], [], 30)[0], "the worker is still running"
