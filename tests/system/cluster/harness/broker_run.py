"""Runs a complete fault campaign against a broker cluster under transactional load."""

from __future__ import annotations

from pathlib import Path

from tests.simulation.history import Violation
from tests.system.cluster.harness import evidence
from tests.system.cluster.harness.campaign import Campaign
from tests.system.cluster.harness.machines import PoweredBrokerCluster
from tests.system.cluster.harness.times import ServiceTimes


def run_brokers(folder: Path, nodes: int, seed: int, faults: int) -> tuple[list[Violation], ServiceTimes]:
    """Return the violations and the outage times. Prints times and counts even if the run fails."""
    from tests.system.cluster.harness.broker_load import BrokerLoad

    with PoweredBrokerCluster(folder, nodes, seed) as cluster:
        load = BrokerLoad(
            cluster.bootstrap,
            seed,
            min(3, nodes),
            client_log=folder / "plain-client.log",
        )
        try:
            campaign = Campaign(cluster, load, seed=seed, faults=faults)
            violations = campaign.run()
            if violations:
                told = evidence.tell(list(cluster.clients.values()), load.final_reads)
                (folder / "evidence.txt").write_text("\n".join([*map(str, violations), told, ""]))
                print(f"{told}\nnodes, their logs and the client's: {folder}", flush=True)
            return violations, campaign.times
        finally:
            load.close()
            print(f"{load.report()}\n  bytes unflushed at power cuts: {cluster.unflushed_bytes}", flush=True)
