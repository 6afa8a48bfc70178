"""The module behind `./run cluster` starts a cluster, prints its status, and stops on Ctrl-C."""

from __future__ import annotations

import re
import signal
import subprocess
import sys

import pytest

from tests.support.broker_process import CHECKOUT


@pytest.mark.parametrize("nodes", [1, 3])
def test_the_cluster_prints_its_status_and_stops_on_ctrl_c(nodes, tmp_path):
    process = subprocess.Popen(
        [
            *(sys.executable, "-m", "examples.demo.local_cluster"),
            *("--nodes", str(nodes), "--data", str(tmp_path)),
        ],
        cwd=CHECKOUT,
        stdout=subprocess.PIPE,
        stderr=subprocess.STDOUT,
        text=True,
    )
    try:
        lines = []
        while not lines or "Ctrl-C" not in lines[-1]:
            line = process.stdout.readline()
            assert line, "".join(lines)
            lines.append(line)
        text = "".join(lines)
        assert re.search(
            rf"^cluster \w+ is \w+: {nodes} nodes?, \d+ ranges?, the controller is node \d$",
            text,
            re.MULTILINE,
        )
        assert "./run cluster status --bootstrap-server 127.0.0.1:" in text
        process.send_signal(signal.SIGINT)
        rest = process.stdout.read()
        assert process.wait(30) == 0
        assert rest.strip() == "ended"
    finally:
        process.kill()
        process.wait()
        process.stdout.close()
    for node in range(1, nodes + 1):
        assert "stopping" in (tmp_path / f"node-{node}.log").read_text(), "each node was stopped cleanly"
