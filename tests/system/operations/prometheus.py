"""A real Prometheus with the shipped alert rules."""

from __future__ import annotations

import subprocess
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from pathlib import Path
from typing import Any
from urllib.parse import urlencode

import yaml

from tests.support.broker_process import CHECKOUT, free_port
from tests.support.toolchains import require_program
from tests.system.operations.site import http, until

DEPLOY = Path(CHECKOUT) / "deploy"


def alert_rules() -> list[dict[str, Any]]:
    """The rules of deploy/prometheus/alerts.yml."""
    (group,) = yaml.safe_load((DEPLOY / "prometheus" / "alerts.yml").read_text())["groups"]
    return group["rules"]


class Prometheus:
    """Queries a running server."""

    def __init__(self, url: str) -> None:
        self.url = url

    def query(self, expression: str) -> list[dict[str, Any]]:
        """Evaluate an instant query. Returns no series while the server is starting."""
        try:
            status, answer = http(f"{self.url}/api/v1/query?{urlencode({'query': expression})}")
        except OSError:
            return []
        assert status in (200, 503), answer
        return answer["data"]["result"] if status == 200 else []

    def firing(self) -> set[str]:
        """The names of the alerts that fire, without the prefix "Sealog"."""
        return {
            one["metric"]["alertname"].removeprefix("Sealog")
            for one in self.query('ALERTS{alertstate="firing"}')
        }


@contextmanager
def prometheus(directory: Path, urls: Sequence[str]) -> Iterator[Prometheus]:
    """Run the shipped configuration against these nodes, with short intervals and without the rules' `for` delays."""
    program = require_program("prometheus", "the alert rules and the dashboard are tested with it")
    config = yaml.safe_load((DEPLOY / "prometheus" / "prometheus.yml").read_text())
    config["global"] = {"scrape_interval": "2s", "evaluation_interval": "1s"}
    config["scrape_configs"][0]["static_configs"] = [
        {"targets": [url.removeprefix("http://") for url in urls]}
    ]
    (directory / "prometheus.yml").write_text(yaml.safe_dump(config))
    rules = [rule | {"for": "0s"} for rule in alert_rules()]
    (directory / "alerts.yml").write_text(yaml.safe_dump({"groups": [{"name": "sealog", "rules": rules}]}))
    address = f"127.0.0.1:{free_port()}"
    options = ["--config.file=prometheus.yml", "--storage.tsdb.path=tsdb", f"--web.listen-address={address}"]
    with (directory / "prometheus.log").open("wb") as log:
        process = subprocess.Popen([program, *options], cwd=directory, stdout=log, stderr=log)
    try:
        server = Prometheus(f"http://{address}")
        until(lambda: len(server.query("sealog_ready")) == len(urls), "the first scrapes")
        yield server
    finally:
        process.kill()
        process.wait()
