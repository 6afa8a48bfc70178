"""A single broker in a child process."""

from __future__ import annotations

import json
import os
import re
import shutil
import subprocess
import sysconfig
import time
from collections.abc import Iterator, Mapping
from pathlib import Path
from typing import Final, Self

TIMEOUT_S: Final = 60.0
"""The longest wait for a broker to start or to stop."""

_LISTENS: Final = re.compile(r"sealog listens on (\S+:\d+)")
_ADMIN_LISTENS: Final = re.compile(r"health checks at (https?://\S+:\d+)[\"\n]")


class BrokerError(RuntimeError):
    """The broker did not start or did not stop cleanly. The message includes its log."""


def _find_command() -> str:
    """Return the `sealog` on the PATH, or else the one in this environment, which may not be activated."""
    found = shutil.which("sealog") or shutil.which("sealog", path=sysconfig.get_path("scripts"))
    if found is None:
        raise BrokerError(
            "there is no `sealog` command on the PATH. Install it in an environment of its own, for example with "
            "`pipx install .` in a checkout of sealog"
        )
    return found


def _assignments(settings: Mapping[str, object], prefix: str = "") -> Iterator[str]:
    for name, value in settings.items():
        if isinstance(value, Mapping):
            yield from _assignments(value, f"{prefix}{name}.")
        else:
            text = value if isinstance(value, str | Path) else json.dumps(value)
            yield f"--set={prefix}{name}={text}"


class SealogBroker:
    """Runs `sealog serve` on free ports of 127.0.0.1. A `with` block starts it, and kills it at the end.

    Args:
        directory: An existing directory for the broker's data and its log.
        settings: Broker settings by name. A table such as `limits` is a nested mapping. SEALOG_* variables in the
            test's environment have no effect.

    Attributes:
        bootstrap_servers: HOST:PORT for Kafka clients. It stays the same across restarts.
        admin_url: The base URL of the console, the metrics and the admin API, or "" if `admin_listen` is "off".
        log_file: The broker's output.
    """

    def __init__(self, directory: Path, settings: Mapping[str, object] | None = None) -> None:
        self.bootstrap_servers = ""
        self.admin_url = ""
        self.log_file = directory / "sealog.log"
        self._settings = {
            "data": directory / "data",
            "listen": "127.0.0.1:0",
            "admin_listen": "127.0.0.1:0",
            **(settings or {}),
        }
        if self._settings.get("logging_level", "info") not in ("debug", "info"):
            raise ValueError(
                "logging_level must be debug or info, because the addresses are read from the log"
            )
        self._process: subprocess.Popen[bytes] | None = None

    @property
    def pid(self) -> int | None:
        """The process id, or None if the broker is stopped."""
        return self._process.pid if self._process is not None else None

    def start(self) -> None:
        """Start the broker, or start it again on its data, and wait until it serves clients. Raises BrokerError."""
        if self._process is not None:
            raise BrokerError("the broker is already running")
        environment = {name: value for name, value in os.environ.items() if not name.startswith("SEALOG_")}
        with self.log_file.open("ab") as log:
            log_start = log.tell()
            self._process = subprocess.Popen(
                [_find_command(), "serve", *_assignments(self._settings)],
                env=environment,
                stdin=subprocess.DEVNULL,
                stdout=log,
                stderr=log,
            )
        try:
            self._wait_until_serving(self._process, log_start)
        except BaseException:
            self.kill()
            raise

    def _wait_until_serving(self, process: subprocess.Popen[bytes], log_start: int) -> None:
        deadline = time.monotonic() + TIMEOUT_S
        while True:
            has_exited = process.poll() is not None
            log = self.log_file.read_bytes()[log_start:].decode(errors="replace")
            if has_exited or time.monotonic() > deadline:
                raise BrokerError(f"the broker did not start:\n{log}")
            kafka, admin = _LISTENS.search(log), _ADMIN_LISTENS.search(log)
            if kafka and (admin or self._settings["admin_listen"] == "off"):
                self.bootstrap_servers = self._settings["listen"] = kafka[1]
                self.admin_url = admin[1] if admin else ""
                return
            time.sleep(0.005)

    def stop(self) -> None:
        """Stop the broker with SIGTERM, if it runs. Raises BrokerError unless it exits cleanly."""
        if self._process is None:
            return
        self._process.terminate()
        try:
            outcome = f"exited with {code}" if (code := self._process.wait(TIMEOUT_S)) else ""
        except subprocess.TimeoutExpired:
            outcome = f"did not stop within {TIMEOUT_S:.0f} s"
        self.kill()
        if outcome:
            raise BrokerError(f"the broker {outcome}:\n{self.log_file.read_text(errors='replace')}")

    def kill(self) -> None:
        """Crash the broker with SIGKILL, if it runs."""
        if self._process is not None:
            self._process.kill()
            self._process.wait()
            self._process = None

    def __enter__(self) -> Self:
        self.start()
        return self

    def __exit__(self, *_: object) -> None:
        self.kill()
