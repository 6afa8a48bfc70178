"""Cluster nodes as real processes, with links that can be cut and disks that can be slowed.

`ClusterUnderTest` starts the nodes and injects faults. Subclasses define what a node runs: `RaftishCluster` runs
the small replicated log in `tests.system.cluster.raft_service`, and `BrokerCluster` runs brokers.
`PoweredBrokerCluster` can also lose power.
"""

from __future__ import annotations

import contextlib
import json
import os
import random
import signal
import subprocess
import sys
import time
from abc import ABC, abstractmethod
from pathlib import Path
from typing import ClassVar, Self

from tests.support import shim
from tests.support.broker_process import CHECKOUT, answers_api_versions, free_port
from tests.system.cluster.harness.faults import KINDS, KINDS_WITH_STEADY_POWER, Fault, Kind, Trouble
from tests.system.cluster.harness.line_client import LineClient
from tests.system.cluster.harness.links import Address, Links


class ClusterUnderTest(ABC):
    """Nodes 1 to `size`. Leaving the `with` block stops all processes."""

    start_timeout_s: ClassVar[float] = 30.0
    fault_kinds: ClassVar[tuple[Kind, ...]] = KINDS_WITH_STEADY_POWER

    def __init__(self, folder: Path, size: int = 3) -> None:
        self.folder = folder
        self.nodes = tuple(range(1, size + 1))
        self.clients: dict[int, Address] = {node: ("127.0.0.1", free_port()) for node in self.nodes}
        """Each node's client address. Client traffic bypasses the link proxies."""
        self.peers: dict[int, Address] = {node: ("127.0.0.1", free_port()) for node in self.nodes}
        self.processes: dict[int, subprocess.Popen[bytes]] = {}
        self._slow = shim.require("slowflush")
        self.links = Links(self.peers)

    @abstractmethod
    def command(self, node: int) -> list[str]: ...

    @abstractmethod
    def answers(self, node: int) -> bool:
        """Return whether the node responds on its client port, whether or not it has joined the cluster."""

    def peers_of(self, node: int) -> dict[int, Address]:
        """Return the addresses at which the node reaches each peer, and its own."""
        return {
            peer: self.peers[peer] if peer == node else self.links.addresses[node, peer]
            for peer in self.nodes
        }

    def _control(self, node: int) -> Path:
        return self.folder / f"{node}.slow-us"

    def _environment(self, node: int) -> dict[str, str]:
        return shim.preload(self._slow) | {"SLOWFLUSH_CONTROL": str(self._control(node))}

    def launch(self, node: int) -> None:
        assert node not in self.processes, f"node {node} is running"
        with (self.folder / f"{node}.log").open("ab") as log:
            self.processes[node] = subprocess.Popen(
                self.command(node),
                cwd=CHECKOUT,
                env=os.environ | self._environment(node),
                stdin=subprocess.DEVNULL,
                stdout=log,
                stderr=subprocess.STDOUT,
                start_new_session=True,
            )

    def start(self) -> Self:
        for node in self.nodes:
            self.launch(node)
        self.wait_for_all()
        return self

    def wait_for_all(self) -> None:
        """Wait until every node responds."""
        deadline = time.monotonic() + self.start_timeout_s
        while not all(self.answers(node) for node in self.nodes):
            self.check_alive()
            assert time.monotonic() < deadline, f"the nodes do not answer:\n{self.logs()}"
            time.sleep(0.05)

    def check_alive(self) -> None:
        """Raise AssertionError, with the node's log, if a process has exited unexpectedly."""
        for node, process in self.processes.items():
            code = process.poll()
            assert code is None, f"node {node} ended with exit code {code}:\n{self.logs(node)}"

    def logs(self, *nodes: int, size_bytes: int = 3000) -> str:
        parts = []
        for node in nodes or self.nodes:
            path = self.folder / f"{node}.log"
            text = path.read_bytes()[-size_bytes:].decode(errors="replace") if path.exists() else ""
            parts.append(f"-- node {node}\n{text}")
        return "\n".join(parts)

    # -- faults

    def begin(self, trouble: Trouble) -> None:
        for fault in trouble.faults:
            self._begin(fault)

    def _begin(self, fault: Fault) -> None:
        process = self.processes.get(fault.node)
        match fault.kind:
            case "kill":
                if process is not None:
                    self._kill(fault.node)
            case "pause":
                if process is not None:
                    process.send_signal(signal.SIGSTOP)
            case "slow disk":
                self._control(fault.node).write_text(str(int(fault.delay_ms * 1000)))
            case "bad links":
                for way in fault.ways(self.nodes):
                    self.links.set(way, delay_ms=fault.delay_ms, loss=fault.loss)
            case _:
                for way in fault.ways(self.nodes):
                    self.links.set(way, cut=True)

    def end(self, trouble: Trouble) -> None:
        """Undo the faults. Killed nodes are relaunched, but may not be ready yet."""
        self.links.heal(reset=trouble.reset)
        for fault in trouble.faults:
            self._control(fault.node).unlink(missing_ok=True)
            if fault.kind == "pause" and fault.node in self.processes:
                self.processes[fault.node].send_signal(signal.SIGCONT)
        for node in self.nodes:
            if node not in self.processes:
                self.launch(node)

    def _kill(self, node: int) -> None:
        process = self.processes.pop(node)
        # SIGKILL also works on a process that is paused by SIGSTOP.
        process.kill()
        process.wait()

    def stop(self) -> None:
        for node in list(self.processes):
            self._kill(node)
        self.links.close()

    def __enter__(self) -> Self:
        return self.start()

    def __exit__(self, *_: object) -> None:
        self.stop()
        # A repair must not hide the damage that a bug has caused.
        assert "on this node is damaged" not in self.logs(size_bytes=1 << 40), self.logs()


class RaftishCluster(ClusterUnderTest):
    """`groups` replicated logs on each node, without a broker."""

    def __init__(self, folder: Path, size: int = 3, groups: int = 3, *, hasty: bool = False) -> None:
        super().__init__(folder, size)
        self.groups = groups
        self.hasty = hasty
        """Whether nodes acknowledge uncommitted entries, to check that a run detects this."""

    def command(self, node: int) -> list[str]:
        settings = {
            "node": node,
            "groups": self.groups,
            "peers": self.peers_of(node),
            "listen": self.clients[node],
            "folder": str(self.folder / str(node)),
            "hasty": self.hasty,
        }
        return [sys.executable, "-m", "tests.system.cluster.raft_service", json.dumps(settings)]

    def answers(self, node: int) -> bool:
        with contextlib.closing(LineClient(self.clients[node])) as client:
            return client.ask(op="status") is not None


class BrokerCluster(ClusterUnderTest):
    """Brokers: `sealog serve` with `--node-id` and `--peers`. `module` is run instead of the broker's."""

    def __init__(self, folder: Path, size: int = 3, module: str = "broker") -> None:
        super().__init__(folder, size)
        self.module = module
        self.secret = folder / "cluster-secret"
        self.secret.write_text("the secret of a cluster in a test")

    @property
    def bootstrap(self) -> str:
        return ",".join(f"{host}:{port}" for host, port in self.clients.values())

    def command(self, node: int) -> list[str]:
        host, port = self.clients[node]
        peers = ",".join(
            f"{peer}={peer_host}:{peer_port}" for peer, (peer_host, peer_port) in self.peers_of(node).items()
        )
        place = [
            "--data",
            str(self.folder / str(node)),
            "--listen",
            f"{host}:{port}",
            "--admin-listen",
            "off",
        ]
        cluster = ["--node-id", str(node), "--peers", peers, "--cluster-secret-file", str(self.secret)]
        return [sys.executable, "-m", self.module, "serve", *place, *cluster]

    def answers(self, node: int) -> bool:
        return answers_api_versions(self.clients[node][1])


class PoweredBrokerCluster(BrokerCluster):
    """Brokers under the `powerloss` shim. `seed` decides which unflushed writes survive a power cut."""

    fault_kinds = KINDS

    def __init__(self, folder: Path, size: int, seed: int) -> None:
        super().__init__(folder, size)
        self.unflushed_bytes = 0
        """The bytes that were unflushed at the power cuts so far."""
        self._random = random.Random(seed)
        self._powerloss = shim.require("powerloss")
        self._power = {node: shim.PowerCut(folder / str(node)) for node in self.nodes}
        for power in self._power.values():
            power.switch_on()

    def _environment(self, node: int) -> dict[str, str]:
        shims = shim.preload(self._powerloss, self._slow)
        return super()._environment(node) | self._power[node].env | shims

    def _begin(self, fault: Fault) -> None:
        match fault.kind:
            case "power cut":
                self._cut_power((fault.node,))
            case "blackout":
                self._cut_power(self.nodes)
            case _:
                super()._begin(fault)

    def _cut_power(self, nodes: tuple[int, ...]) -> None:
        running = [node for node in nodes if node in self.processes]
        for node in running:
            self.processes[node].kill()  # all at once, so that no node has time to react to another's death
        for node in running:
            self._kill(node)
        for power in (self._power[node] for node in nodes):
            self.unflushed_bytes += power.unflushed_bytes()
            power.cut(self._random if self._random.random() < 0.7 else None)
            power.switch_on()

    def stop(self) -> None:
        super().stop()
        for power in self._power.values():
            power.switch_off()
