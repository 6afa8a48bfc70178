"""A three-node cluster for tests that are written for any number of brokers."""

from __future__ import annotations

from pathlib import Path

from tests.system.cluster.harness.brokers import STABLE_LEADERS, Brokers

ENTRY_NODE = 1
"""The node that clients contact first. It has the id of a single broker, so that tests can name it in both modes."""
REPLICAS = (ENTRY_NODE, 0, 2)
"""An assignment to all nodes that makes `ENTRY_NODE` the leader."""


class SharedCluster(Brokers):
    """Nodes 0, 1 and 2, for many tests that inject no faults. `config` is added to each node's TOML file."""

    def __init__(self, folder: Path, config: str = "") -> None:
        folder.mkdir(parents=True, exist_ok=True)
        super().__init__(folder)
        self.config = STABLE_LEADERS + config

    @property
    def address(self) -> str:
        """The addresses of all nodes, separated by commas, with `ENTRY_NODE` first."""
        return ",".join(f"127.0.0.1:{self.ports[node]}" for node in REPLICAS)

    def restart(self) -> None:
        """Restart `ENTRY_NODE`. Afterwards another node is the controller, so requests have to cross nodes."""
        assert self.terminate(ENTRY_NODE) == 0, self.logs()
        self.launch(ENTRY_NODE)
        assert self.leader() != ENTRY_NODE, self.logs()
