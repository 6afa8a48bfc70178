"""`python -m tests.system.cluster`: injects faults into a cluster of real processes."""

from __future__ import annotations

import random
import sys
import tempfile
from pathlib import Path

import click

from tests.system.cluster.harness.campaign import Campaign
from tests.system.cluster.harness.line_load import LineLoad
from tests.system.cluster.harness.machines import RaftishCluster


@click.command()
@click.option("--faults", default=100, show_default=True, help="How many.")
@click.option("--seed", type=int, help="Seed of the fault plan.  [default: random]")
@click.option("--nodes", default=3, show_default=True)
@click.option("--target", type=click.Choice(["brokers", "logs"]), default="brokers", show_default=True)
@click.option(
    "--keep", metavar="DIR", help="Directory in which to keep the nodes' data and logs.  [default: temporary]"
)
def main(faults: int, seed: int | None, nodes: int, target: str, keep: str | None) -> None:
    """Kill, pause, partition, slow down and power off the nodes of a cluster under load, and check the history."""
    seed = seed or random.randrange(1, 1 << 31)
    with tempfile.TemporaryDirectory() as scratch:
        folder = Path(keep or scratch)
        folder.mkdir(parents=True, exist_ok=True)
        violations = run(target, folder, nodes, seed, faults)
    for violation in violations[:30]:
        click.echo(violation)
    sys.exit(1 if violations else 0)


def run(target: str, folder: Path, nodes: int, seed: int, faults: int) -> list[object]:
    if target == "logs":
        with RaftishCluster(folder, nodes) as cluster:
            load = LineLoad(cluster, seed)
            violations = Campaign(cluster, load, seed=seed, faults=faults).run()
            click.echo(load.report())
            return list(violations)
    from tests.system.cluster.harness.broker_run import run_brokers

    found, _ = run_brokers(folder, nodes, seed, faults)
    return list(found)


if __name__ == "__main__":
    main()
