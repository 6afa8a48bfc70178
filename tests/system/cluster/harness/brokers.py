"""A cluster of real broker processes, without network fault injection."""

from __future__ import annotations

import glob
import os
import re
import subprocess
import sys
import time
from collections.abc import Iterable
from contextlib import ExitStack
from pathlib import Path
from typing import Self

from bench.systems.admin_clients import ClusterClient
from broker.config.topic_names import SHARDS_TOPIC
from broker.metadata.cluster_view import METADATA
from tests.support.broker_process import CHECKOUT, answers_api_versions, free_port
from wire.admin.cluster import Range
from wire.errors import KafkaError

TIMEOUT_S = 60.0
STABLE_LEADERS = "election_timeout_ms = 3000\n"
"""A setting for tests that expect no election. With the default, a stall of one second can cause one."""


def is_of_a_topic(status: Range) -> bool:
    """Whether a Raft group in the cluster's status is neither the metadata group nor a range of coordinator shards."""
    return status.name.partition(" ")[0] not in (METADATA, SHARDS_TOPIC)


class Brokers:
    """Nodes 0 to `size` - 1. Leaving the `with` block stops all processes."""

    def __init__(self, folder: Path, size: int = 3) -> None:
        self.folder = folder
        self.nodes = list(range(size))
        self.ports = {node: free_port() for node in self.nodes}
        self.places = {node: f"127.0.0.1:{free_port()}" for node in self.nodes}
        """Each node's address for traffic between nodes."""
        self.told = {node: list(self.nodes) for node in self.nodes}
        """For each node, the nodes listed in its `--peers`. Without any, it is a single broker."""
        self.admin_addresses: dict[int, str] = {}
        """HOST:PORT of the nodes that serve HTTP."""
        self.damaged_nodes: set[int] = set()
        """The nodes whose files the test damages on purpose."""
        self.processes: dict[int, subprocess.Popen[bytes]] = {}

    @property
    def bootstrap(self) -> str:
        return ",".join(f"127.0.0.1:{port}" for port in self.ports.values())

    def newcomer(self, told: Iterable[int]) -> int:
        """Configure a node with an unused id and `told` as its peers, without launching it."""
        node = max(self.nodes) + 1
        self.nodes.append(node)
        self.ports[node], self.places[node] = free_port(), f"127.0.0.1:{free_port()}"
        self.told[node] = [*told, node]
        return node

    def launch(self, node: int, *, secret: str = "the secret of a cluster in a test") -> None:
        peers = ",".join(f"{one}@{self.places[one]}" for one in self.told[node])
        with (self.folder / f"{node}.log").open("ab") as log:
            self.processes[node] = subprocess.Popen(
                [
                    *(sys.executable, "-m", "broker", "serve", "--data", str(self.folder / str(node))),
                    *("--listen", f"127.0.0.1:{self.ports[node]}", "--node-id", str(node)),
                    *(("--peers", peers) if peers else ()),
                    *("--admin-listen", self.admin_addresses.get(node, "off")),
                    *(("--config", str(self.folder / "config.toml")) if self.config else ()),
                ],
                cwd=CHECKOUT,
                env=os.environ | {"SEALOG_CLUSTER_SECRET": secret},
                stdin=subprocess.DEVNULL,
                stdout=log,
                stderr=subprocess.STDOUT,
            )

    config = ""
    """TOML settings for all nodes."""

    def __enter__(self) -> Self:
        if self.config:
            (self.folder / "config.toml").write_text(self.config)
        with ExitStack() as failed:
            failed.push(self)
            for node in self.nodes:
                self.launch(node)
            self.leader()
            failed.pop_all()
        return self

    def __exit__(self, *_: object) -> None:
        for node in list(self.processes):
            self.kill(node)
        # A repair must not hide the damage that a bug has caused.
        for node in set(self.nodes).difference(self.damaged_nodes):
            assert "on this node is damaged" not in self.log(node), self.logs()
            # A node survives an exception in a timer or a handler, so only its log shows one.
            _, traceback, rest = self.log(node).partition("Traceback (most recent call last)")
            assert not traceback, f"node {node} logged an exception{rest[:3000]}"

    def kill(self, node: int) -> None:
        process = self.processes.pop(node)
        process.kill()
        process.wait()

    def terminate(self, node: int) -> int:
        """Stop a node with SIGTERM and return its exit code."""
        process = self.processes.pop(node)
        process.terminate()
        return process.wait(TIMEOUT_S)

    def ended(self, node: int) -> int:
        """Wait for a node to exit on its own and return its exit code."""
        return self.processes.pop(node).wait(TIMEOUT_S)

    def range_files(self, node: int, pattern: str = "*.seg") -> list[Path]:
        """List a running node's range files. `Path.glob` would raise if a range directory were deleted meanwhile."""
        ranges = self.folder / str(node) / "ranges"
        return [ranges / name for name in glob.glob(f"*/{pattern}", root_dir=ranges)]

    def log(self, node: int) -> str:
        path = self.folder / f"{node}.log"
        return path.read_text(errors="replace") if path.exists() else ""

    def logs(self) -> str:
        return "\n".join(f"-- node {node}\n{self.log(node)[-3000:]}" for node in self.nodes)

    def leader(self, *, after: int = -1) -> int:
        """Wait until all running nodes respond and one leads in an epoch above `after`, and return that node."""
        deadline = time.monotonic() + TIMEOUT_S
        while True:
            epochs = {node: self.epoch(node) for node in self.processes}
            best = max(epochs, key=lambda node: epochs[node])
            if epochs[best] > after and all(map(self._reaches_a_controller, self.processes)):
                return best
            for node, process in self.processes.items():
                assert process.poll() is None, f"node {node} has ended:\n{self.log(node)}"
            assert time.monotonic() < deadline, f"no leader:\n{self.logs()}"
            time.sleep(0.05)

    def _reaches_a_controller(self, node: int) -> bool:
        """The logs are not enough: they include earlier runs, and nodes follow a killed leader for an election
        timeout.
        """
        if not answers_api_versions(self.ports[node]):
            return False
        try:
            with ClusterClient(f"127.0.0.1:{self.ports[node]}", timeout_s=10) as client:
                client.status()
        except (OSError, KafkaError):
            return False
        return True

    def epoch(self, node: int) -> int:
        """Return the last epoch in which the node logged that it is the controller, or -1."""
        return max(
            (int(epoch) for epoch in re.findall(r"is the controller, in epoch (\d+)", self.log(node))),
            default=-1,
        )
