"""`./run compare`: compares sealog with Apache Kafka 4.4.0 case by case, or runs the client tests against Kafka."""

import os
import sys
import tempfile
from pathlib import Path

import click
import pytest
from rich.console import Console
from rich.progress import track

from tests.support.jvm.kafka_process import KafkaProcess
from tests.system.compare import suites  # noqa: F401  (registers the cases)
from tests.system.compare.cases import CASES
from tests.system.compare.report import Report
from tests.system.compare.servers import Servers

CLIENT_TESTS = "tests/system/clients"
CLIENT_SETTINGS = {
    "group.coordinator.rebalance.protocols": "classic,consumer",
    # The KIP-848 scenarios count heartbeats, so a heartbeat must compute a new target assignment at once.
    "group.consumer.assignment.interval.ms": "0",
    "group.consumer.assignor.offload.enable": "false",
    "group.consumer.min.session.timeout.ms": "1000",
    "group.min.session.timeout.ms": "1000",
    "auto.create.topics.enable": "true",
    # Check for transaction timeouts often enough for the deadlines in sealog's tests.
    "transaction.abort.timed.out.transaction.cleanup.interval.ms": "500",
}
"""Kafka settings that the client tests need. sealog behaves this way by default."""


@click.command()
@click.option(
    "-k",
    "wanted",
    default="",
    help="Run only the cases whose name contains this text. With --clients: pytest's -k.",
)
@click.option("--clients", is_flag=True, help="Run the client tests against Apache Kafka instead.")
@click.argument("rest", nargs=-1)
def main(wanted: str, clients: bool, rest: tuple[str, ...]) -> None:
    """Send the same requests to Apache Kafka 4.4.0 and to sealog (one node and three), and report the differences.

    Exits with 1 if a difference is not listed as deliberate. Requires java and mvn.

    With --clients, run sealog's client tests against Apache Kafka instead. REST selects tests; further pytest
    options follow a `--`. Tests of deliberate differences are skipped and listed with their reasons.
    """
    with tempfile.TemporaryDirectory(prefix="sealog-compare-") as folder:
        sys.exit(_clients(Path(folder), wanted, rest) if clients else _cases(Path(folder), wanted))


def _cases(folder: Path, wanted: str) -> int:
    cases = [case for case in CASES if wanted in case.id]
    if not cases:
        raise click.UsageError(f"no case name contains {wanted!r}")
    console = Console(stderr=True)
    report = Report()
    console.print("starting Apache Kafka, one sealog broker and a cluster of three ...")
    with Servers(folder) as servers:
        for case in track(cases, f"{len(cases)} cases", console=console):
            try:
                report.outcomes.append(servers.run(case))
            except AssertionError as error:
                report.failed[case.id] = str(error)
    click.echo("\n".join(report.lines()))
    return 0 if report.is_good else 1


def _clients(folder: Path, wanted: str, rest: tuple[str, ...]) -> int:
    with KafkaProcess(folder / "kafka", settings=CLIENT_SETTINGS) as kafka:
        os.environ["SEALOG_TEST_BOOTSTRAP"] = kafka.address
        os.environ.pop("SEALOG_TEST_BROKER", None)
        named = any(Path(each.split("::")[0]).exists() for each in rest)
        tests = [] if named else [CLIENT_TESTS]
        return int(pytest.main([*tests, *(["-k", wanted] if wanted else []), *rest]))


if __name__ == "__main__":
    main()
