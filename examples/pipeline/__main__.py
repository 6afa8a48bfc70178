"""`python -m examples.pipeline`: streams the flights of 2013 through Spark and sealog, and kills both on the way.

Needs Java 17 or newer. The exit code is 1 if a result differs from the one that pandas computes.
"""

from __future__ import annotations

import json
import os
import shutil
import signal
import subprocess
import sys
import tempfile
import time
from collections.abc import Iterator
from pathlib import Path
from typing import NamedTuple

import click
import pandas as pd

from examples.demo.server import ROOT, BrokerFailed, Server
from examples.pipeline import transfers
from examples.pipeline.audit import audit, read_delta_table
from examples.pipeline.plot import plot_delays
from examples.pipeline.queries import CLEAN, DELAYS, RAW
from examples.pipeline.screen import Screen
from examples.pipeline.tables import (
    DELTA_TABLE,
    END,
    END_TIME,
    FLIGHTS,
    TRANSFER_TOPICS,
    expected_delays,
    flights,
    table,
    write_lines,
)

MIN_FLIGHTS = 1_000
MAX_FAILURES = 3
"""How often the job may fail without being killed. A busy machine can exceed Spark's own timeouts."""


class PipelineFailed(RuntimeError):
    """The Spark job failed too often without being killed."""


@click.command()
@click.option(
    "--flights", "count", type=click.IntRange(MIN_FLIGHTS, FLIGHTS), default=FLIGHTS, show_default=True
)
@click.option(
    "--folder", type=click.Path(path_type=Path), help="Keep all data, checkpoints and logs in this directory."
)
@click.option("--plot", type=click.Path(path_type=Path), default=Path("delays.png"), show_default=True)
@click.option(
    "--jars", default="", help="Comma-separated jars of Delta Lake, if Spark should not download them."
)
def main(count: int, folder: Path | None, plot: Path, jars: str) -> None:
    """Clean, enrich and aggregate a year of flights into a Delta Lake table, and check the results.

    Two more tables hold the debits and credits of concurrent transfers, and must balance at every snapshot.
    Spark and the broker are each killed once on the way. Needs Java 17 or newer, for Spark.
    """
    if shutil.which("java") is None and not os.environ.get("JAVA_HOME"):
        raise click.ClickException("Spark needs Java 17 or newer: put `java` on the PATH, or set JAVA_HOME")
    signal.signal(signal.SIGTERM, lambda *_: sys.exit(1))
    where = (folder or Path(tempfile.mkdtemp(prefix="sealog-pipeline-"))).resolve()
    where.mkdir(parents=True, exist_ok=True)
    started = time.monotonic()
    server = Server(where / "broker")
    try:
        passed = run(server, where, flights(count), plot, jars)
    except (PipelineFailed, BrokerFailed) as error:
        click.echo(f"the pipeline could not finish: {error}", err=True)
        sys.exit(1)
    finally:
        server.end()
        if folder is None:
            remove_all_but_the_tables(where)
    click.echo(
        f"{'All checks passed' if passed else 'Some checks FAILED'} in {time.monotonic() - started:.0f} s"
    )
    sys.exit(0 if passed else 1)


def remove_all_but_the_tables(folder: Path) -> None:
    for path in folder.iterdir():
        if path.is_file():
            path.unlink()
        elif path.name not in (DELTA_TABLE, *TRANSFER_TOPICS):
            shutil.rmtree(path, ignore_errors=True)


def run(server: Server, folder: Path, frame: pd.DataFrame, plot: Path, jars: str) -> bool:
    flown = len(frame.dropna(subset=["dep_delay", "arr_delay"]))
    totals = {"enrich": len(frame), "delays": flown, "table": len(expected_delays(frame))}
    write_lines(frame, folder / "flights.json", END | {"time_hour": END_TIME})
    for name in ("airlines", "airports", "weather"):
        table(name).to_csv(folder / f"{name}.csv", index=False)
    server.start()
    with Screen(totals) as screen, transfers.writing(server.bootstrap):
        screen.tell(
            f"Three Spark steps (Spark needs Java 17 or newer) and a sealog broker at {server.bootstrap}:\n"
            f"  1. reads {len(frame):,} scheduled flights from topic {RAW}, drops {len(frame) - flown:,} that were "
            f"cancelled or diverted, and writes the other {flown:,} to topic {CLEAN}\n"
            f"  2. sums the delays of those {flown:,} flights into {totals['table']:,} rows, one per week, airline "
            f"and airport, in topic {DELAYS}\n"
            f"  3. copies those {totals['table']:,} rows to a Delta Lake table, which DuckDB then reads\n"
            "Meanwhile four producers transfer miles, each transfer a transaction over the topics debits and credits. "
            "Spark keeps both as tables, which must balance at every snapshot."
        )
        stream(server, folder, screen, len(frame), jars)
    delays = read_delta_table(folder / DELTA_TABLE)
    checks = audit(frame, folder, delays)
    for check in checks:
        click.echo(f"{'ok' if check.passed else 'FAILED':7} {check.text}")
    plot_delays(delays, table("airlines"), plot)
    click.echo(f"Plot of the delays: {plot.resolve()}")
    click.echo(f"The table, in DuckDB: SELECT * FROM delta_scan('{folder / DELTA_TABLE}')")
    return all(check.passed for check in checks)


def stream(server: Server, folder: Path, screen: Screen, count: int, jars: str) -> None:
    """Run the job until it finishes, restarting it whenever it ends early. Kills Spark once and the broker once."""
    spark_killed = broker_killed = False
    failures = 0
    while True:
        job = Job(server, folder, count, jars)
        try:
            for report in job.reports():
                if report.done is None:
                    screen.tell(f"Spark: {report.stage}")
                    continue
                screen.show(report.done)
                enriched = report.done["enrich"]
                if not spark_killed and enriched > count // 5:
                    job.kill()
                    spark_killed = True
                    screen.tell("Spark killed (SIGKILL) while the three steps are running")
                elif spark_killed and not broker_killed and enriched > count // 4:
                    server.kill()
                    broker_killed = True
                    screen.tell("broker killed (SIGKILL)")
                    server.start()
        finally:
            job.kill()
        if job.finished:
            return
        if not job.killed:
            failures += 1
            if failures > MAX_FAILURES:
                raise PipelineFailed(f"the Spark job failed:\n{job.log_tail()}")
            screen.tell("Spark failed; restarting it")


class Report(NamedTuple):
    """One line of the job's output: its stage, or how many records each query has read."""

    stage: str
    done: dict[str, int] | None


class Job:
    """The Spark job, in its own process group."""

    def __init__(self, server: Server, folder: Path, flights: int, jars: str) -> None:
        self.finished = self.killed = False
        self._log = folder / "spark.log"
        environment = os.environ | {
            "PYSPARK_PYTHON": sys.executable,
            "SPARK_LOCAL_IP": "127.0.0.1",
            "PYTHONPATH": os.pathsep.join([str(ROOT), os.environ.get("PYTHONPATH", "")]),
        }
        with open(self._log, "ab") as log:
            self._process = subprocess.Popen(
                [
                    sys.executable,
                    "-m",
                    "examples.pipeline.job",
                    server.bootstrap,
                    str(folder),
                    str(flights),
                    jars,
                ],
                cwd=ROOT,
                env=environment,
                stdin=subprocess.DEVNULL,
                stdout=subprocess.PIPE,
                stderr=log,
                start_new_session=True,
                text=True,
            )

    def reports(self) -> Iterator[Report]:
        """Yield the job's reports until it exits."""
        assert self._process.stdout is not None
        for line in self._process.stdout:
            if line.startswith("{"):
                fields = json.loads(line)
                self.finished = fields.get("stage") == "done"
                yield Report(fields.get("stage", ""), fields.get("done"))
        self.finished = self._process.wait() == 0 and self.finished

    def kill(self) -> None:
        """Kill the driver, its JVM and its Python workers together."""
        if self._process.poll() is None and not self.finished:
            self.killed = True
        try:
            os.killpg(self._process.pid, signal.SIGKILL)
        except ProcessLookupError:
            return
        self._process.wait()

    def log_tail(self) -> str:
        return self._log.read_text(errors="replace")[-3_000:]


if __name__ == "__main__":
    main()
