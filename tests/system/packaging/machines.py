"""Runs the command and environment of a container or a service as a local process.

Each machine's `HOST:PORT` addresses are replaced with free ports of 127.0.0.1, and its paths with temporary ones.
"""

from __future__ import annotations

import os
import re
import sys
from collections import defaultdict
from collections.abc import Mapping, Sequence
from pathlib import Path

from tests.support.broker_process import ServerProcess, free_port

_ADDRESS = re.compile(r"([A-Za-z0-9][\w.-]*):(\d{4,5})\b")
_PATH = re.compile(r"(?:/var/lib|/etc)/sealog")


class Network:
    """Machines that reach each other by name. An unknown name is an error, as it would be in DNS."""

    def __init__(self, directory: Path, hosts: Sequence[str]) -> None:
        self.directory = directory
        self.ports: dict[str, dict[int, int]] = {host: defaultdict(free_port) for host in hosts}


class Machine(ServerProcess):
    """Call `configure`, then start it.

    Args:
        published: Maps ports of the outer machine to this one's, as Compose's `ports` does.
    """

    start_timeout_s = stop_timeout_s = 60.0

    def __init__(self, network: Network, host: str, published: Mapping[int, int] | None = None) -> None:
        self.root = network.directory / host
        super().__init__(self.root / "var/lib/sealog", port=network.ports[host][9092], log=self.root / "log")
        (self.data / "lost+found").mkdir(parents=True)  # As on a new ext4 volume.
        (self.root / "etc/sealog").mkdir(parents=True)
        self.words: Sequence[str] = ()
        self._network = network
        self._host = host
        self._published = published or {}

    def localize(self, text: str) -> str:
        """Replace the addresses and paths in a setting or a command."""

        def address(match: re.Match[str]) -> str:
            host, port = match[1], int(match[2])
            if host in ("0.0.0.0", "127.0.0.1"):
                host, port = self._host, self._published.get(port, port)
            return f"127.0.0.1:{self._network.ports[host][port]}"

        return _PATH.sub(lambda match: f"{self.root}{match[0]}", _ADDRESS.sub(address, text))

    def configure(self, words: Sequence[str], environment: Mapping[str, str]) -> None:
        """Set the command and its variables."""
        self.words = words
        self.env = {name: self.localize(value) for name, value in environment.items()}

    def local_command(self, words: Sequence[str]) -> list[str]:
        """Return the command for this checkout."""
        program = {"sealog": [sys.executable, "-m", "broker"], "python": [sys.executable]}
        return [*program[os.path.basename(words[0])], *map(self.localize, words[1:])]

    def command(self) -> Sequence[str]:
        return self.local_command(self.words)
