"""`./run cluster`: runs a cluster of brokers on this machine until Ctrl-C.

Data and logs go to the directory given with --data, or to a temporary directory that is removed on exit.
"""

from __future__ import annotations

import asyncio
import contextlib
import secrets
import signal
import subprocess
import sys
import tempfile
import time
from pathlib import Path
from types import FrameType

import click

from broker.admin.overview import Overview, describe_cluster
from broker.cli.cluster_render import draw
from broker.testing.ports import free_port
from wire.client.routing import Client, Unavailable
from wire.client.tcp import TcpTransport

START_TIMEOUT_S = 30.0
STOP_TIMEOUT_S = 20.0


class LocalCluster:
    """Nodes 1 to `size`, each in its own process. Leaving the `with` block stops all of them."""

    def __init__(self, folder: Path, size: int) -> None:
        self.folder = folder
        self.nodes = tuple(range(1, size + 1))
        ports = [free_port() for _ in range(3 * size)]
        self.addresses = {node: f"127.0.0.1:{port}" for node, port in zip(self.nodes, ports, strict=False)}
        self.peers = {node: f"127.0.0.1:{port}" for node, port in zip(self.nodes, ports[size:], strict=False)}
        self.admin = {
            node: f"127.0.0.1:{port}" for node, port in zip(self.nodes, ports[2 * size :], strict=True)
        }
        self.processes: dict[int, subprocess.Popen[bytes]] = {}

    def command(self, node: int) -> list[str]:
        data = str(self.folder / f"node-{node}")
        args = [sys.executable, "-m", "broker", "serve", "--data", data, "--listen", self.addresses[node]]
        args += ["--admin-listen", self.admin[node]]
        if len(self.nodes) == 1:
            return args
        peers = ",".join(f"{peer}={address}" for peer, address in self.peers.items())
        secret = str(self.folder / "cluster-secret")
        args += ["--set", f"remote_storage.url={(self.folder / 'remote').absolute()}"]
        return [*args, "--node-id", str(node), "--peers", peers, "--cluster-secret-file", secret]

    def log(self, node: int) -> Path:
        return self.folder / f"node-{node}.log"

    def start(self) -> None:
        secret = self.folder / "cluster-secret"
        if not secret.exists():
            secret.write_text(secrets.token_hex(32))
            secret.chmod(0o600)
        for node in self.nodes:
            with self.log(node).open("ab") as log:
                # A new session keeps Ctrl-C from reaching the nodes; this process stops them with SIGTERM.
                self.processes[node] = subprocess.Popen(
                    self.command(node), stdout=log, stderr=log, start_new_session=True
                )

    def wait(self) -> Overview:
        """Wait until all nodes are ready and return the cluster overview.

        Raises:
            click.ClickException: A node exited, or the cluster was not ready within START_TIMEOUT_S.
        """
        deadline = time.monotonic() + START_TIMEOUT_S
        while True:
            self.check()
            with contextlib.suppress(Unavailable), contextlib.closing(TcpTransport()) as transport:
                seen = asyncio.run(describe_cluster(Client(transport, list(self.addresses.values()))))
                if [node.status for node in seen.nodes] == ["ready"] * len(self.nodes):
                    return seen
            if time.monotonic() > deadline:
                raise click.ClickException(f"the cluster did not become ready; see the logs in {self.folder}")
            time.sleep(0.1)

    def check(self) -> None:
        """Raise click.ClickException, with the tail of the node's log, if a node has exited."""
        for node, process in self.processes.items():
            if process.poll() is not None:
                text = self.log(node).read_text(errors="replace")[-1500:]
                raise click.ClickException(f"node {node} exited with code {process.returncode}:\n{text}")

    def stop(self) -> None:
        for process in self.processes.values():
            process.terminate()
        deadline = time.monotonic() + STOP_TIMEOUT_S
        for process in self.processes.values():
            try:
                process.wait(max(0.0, deadline - time.monotonic()))
            except subprocess.TimeoutExpired:
                process.kill()
                process.wait()
        self.processes.clear()

    def __enter__(self) -> LocalCluster:
        try:
            self.start()
        except BaseException:
            self.stop()
            raise
        return self

    def __exit__(self, *_: object) -> None:
        self.stop()


def _next_steps(cluster: LocalCluster) -> list[str]:
    first, last = cluster.addresses[1], cluster.nodes[-1]
    everyone = ",".join(cluster.addresses.values())
    steps = [
        "",
        f"Clients:  bootstrap.servers={everyone}",
        f"Console:  http://{cluster.admin[1]}",
        "",
        "In another terminal:",
        f"  ./run cluster status --bootstrap-server {first}",
    ]
    if len(cluster.nodes) > 1:
        steps += [
            f"  ./run cluster drain {last} --bootstrap-server {first}",
            f"  kill -9 {cluster.processes[last].pid}        # node {last}; the others keep running",
        ]
    return [*steps, "", f"Data and logs: {cluster.folder}", "Ctrl-C stops the cluster."]


@click.command(context_settings={"help_option_names": ["-h", "--help"]})
@click.option(
    "--nodes", default=3, show_default=True, type=click.IntRange(min=1, max=9), help="Number of nodes."
)
@click.option("--data", metavar="DIR", help="Directory for data and logs.  [default: a temporary directory]")
def main(nodes: int, data: str | None) -> None:
    """Start a cluster of brokers on this machine, print its status, and run until Ctrl-C."""
    # SIGINT needs an explicit handler too, because a shell starts background jobs with SIGINT ignored.
    for number in (signal.SIGINT, signal.SIGTERM):
        signal.signal(number, _interrupt)
    with tempfile.TemporaryDirectory(prefix="sealog-cluster-") as scratch:
        folder = Path(data or scratch)
        folder.mkdir(parents=True, exist_ok=True)
        with contextlib.suppress(KeyboardInterrupt), LocalCluster(folder, nodes) as cluster:
            for line in [*draw(cluster.wait()), *_next_steps(cluster)]:
                click.echo(line)
            ended: set[int] = set()
            while len(ended) < nodes:
                time.sleep(0.2)
                for node, process in cluster.processes.items():
                    if node not in ended and process.poll() is not None:
                        ended.add(node)
                        click.echo(f"node {node} has exited")
        click.echo("ended")


def _interrupt(number: int, frame: FrameType | None) -> None:
    raise KeyboardInterrupt


if __name__ == "__main__":
    main()
