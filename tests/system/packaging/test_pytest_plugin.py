"""The `sealog_broker` fixture, as an application uses it."""

from __future__ import annotations

import os
import re
import subprocess
import sys
from pathlib import Path

import pytest

from pytest_sealog import BrokerError, SealogBroker
from tests.support.broker_process import CHECKOUT, free_port
from tests.support.raw.kafka import RawKafka
from tests.system.operations.site import http


def test_the_examples_of_the_guide_pass_beside_modules_with_the_same_names_as_ours(tmp_path: Path) -> None:
    examples = re.findall(r"```python\n(.*?)```", (CHECKOUT / "docs/guides/pytest.md").read_text(), re.DOTALL)
    (tmp_path / "test_app.py").write_text("\n".join(examples))
    for name in ("broker", "storage"):
        (tmp_path / f"{name}.py").write_text("raise SystemExit('this module belongs to the application')")
    result = subprocess.run(
        [sys.executable, "-m", "pytest", "-p", "pytest_sealog.plugin", "--strict-markers", "--basetemp=temp"],
        cwd=tmp_path,
        env=os.environ
        | {
            "PYTHONPATH": str(CHECKOUT),
            "PYTEST_ADDOPTS": "",
            "PYTEST_DISABLE_PLUGIN_AUTOLOAD": "1",
            "SEALOG_PEERS": "1@production:9192",
        },
        capture_output=True,
        text=True,
    )
    assert "3 passed" in result.stdout, result.stdout + result.stderr
    assert result.returncode == 0


def test_a_broker_restarts_on_its_data_and_its_port(tmp_path: Path) -> None:
    settings = {"listen": f"127.0.0.1:{free_port()}", "limits": {"groups": 5}, "logging_format": "json"}
    with SealogBroker(tmp_path, settings) as broker:
        with RawKafka(broker.bootstrap_servers) as client:
            client.create_topic("kept")
        for stop in (broker.kill, broker.stop):
            stop()
            assert broker.pid is None
            broker.start()
            assert broker.bootstrap_servers == settings["listen"]
        assert http(f"{broker.admin_url}/api/v1/topics/kept")[0] == 200
        pid = broker.pid
    assert not Path(f"/proc/{pid}").exists()


def test_a_failed_start_shows_the_log(tmp_path: Path) -> None:
    with pytest.raises(BrokerError, match="unknown setting num_partition; did you mean num_partitions"):
        SealogBroker(tmp_path, {"num_partition": 3}).start()


def test_a_start_takes_less_than_a_second_of_cpu_time(tmp_path: Path) -> None:
    """The fastest of several starts counts: the first may compile modules, and a busy machine slows any of them."""
    seconds = []
    while len(seconds) < 10 and min(seconds, default=1) >= 1:
        (directory := tmp_path / str(len(seconds))).mkdir()
        with SealogBroker(directory) as broker:
            user, system = Path(f"/proc/{broker.pid}/stat").read_text().rpartition(")")[2].split()[11:13]
        seconds.append((int(user) + int(system)) / os.sysconf("SC_CLK_TCK"))
    assert min(seconds) < 1, seconds
