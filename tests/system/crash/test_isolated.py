"""When a client library aborts an isolated test body, the body runs again and leaves no processes behind."""

import os
import subprocess
import sys
from pathlib import Path

from tests.system.crash.isolated import isolated


def aborts_the_first_time(folder):
    process = subprocess.Popen(
        [sys.executable, "-c", "import time; time.sleep(600)", str(folder / "data")], start_new_session=True
    )
    if folder.name == "attempt-0":
        os.abort()
    process.kill()
    process.wait()
    return process.pid


def test_processes_left_by_a_child_are_stopped(tmp_path):
    assert isolated(aborts_the_first_time, tmp_path) > 0
    running = []
    for process in Path("/proc").glob("[0-9]*"):
        try:
            command = (process / "cmdline").read_bytes()
        except (FileNotFoundError, ProcessLookupError):
            continue
        # A killed process that has not been reaped yet has an empty command line.
        if os.fsencode(tmp_path) in command:
            running.append(command)
    assert not running
