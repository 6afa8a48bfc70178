"""Entry point of `python -m examples.demo`. Exits with code 1 if an exactly-once check fails."""

import contextlib
import logging
import shutil
import signal
import sys
import tempfile
import time
from collections.abc import Iterator
from pathlib import Path

import click

from examples.demo import queue_run
from examples.demo.flights import FLIGHTS_IN_FILE, data_file
from examples.demo.plan import Plan
from examples.demo.queue_worker import Queue
from examples.demo.run import DemoFailed, Run, free_suffix
from examples.demo.screen import Screen
from examples.demo.server import BrokerFailed, Server

MIN_FLIGHTS = 1_000
"""With fewer flights, the transactions in which the broker is killed would not fill up."""


@contextlib.contextmanager
def own_server(data: Path | None, keep: bool) -> Iterator[Server]:
    """Run a broker for the duration of the block. Its directory is removed unless `data` or `keep` is set."""
    folder = data or Path(tempfile.mkdtemp(prefix="sealog-demo-"))
    server = Server(folder)
    try:
        server.start()
        yield server
    finally:
        server.end()
        if data is None and not keep:
            shutil.rmtree(folder, ignore_errors=True)


@click.command()
@click.option("--bootstrap-server", metavar="HOST:PORT", help="Use a running broker, and do not kill it.")
@click.option(
    "--data", type=click.Path(path_type=Path), help="Directory for the broker's data, kept afterwards."
)
@click.option(
    "--flights",
    type=click.IntRange(MIN_FLIGHTS, FLIGHTS_IN_FILE),
    default=FLIGHTS_IN_FILE,
    show_default=True,
    help="How many of the flights to stream.",
)
@click.option(
    "--keep", is_flag=True, help="Leave the broker and its console running afterwards, until Ctrl-C."
)
@click.option(
    "--queue", is_flag=True, help="Process the flights as jobs of eight workers that share one partition."
)
def main(bootstrap_server: str | None, data: Path | None, flights: int, keep: bool, queue: bool) -> None:
    """Stream the flights of 2013 through two topics in transactions, and count what comes out."""
    logging.getLogger("kafka").setLevel(logging.CRITICAL + 1)
    # Exit through the cleanup handlers, so that SIGTERM also stops the broker and the workers.
    signal.signal(signal.SIGTERM, lambda *_: sys.exit(1))
    try:
        data_file()
        started = time.monotonic()
        with contextlib.nullcontext() if bootstrap_server else own_server(data, keep) as server:
            if server is not None and keep:
                click.echo(f"Watch it in the console: http://{server.admin_address}")
            demo = work_queue if queue else stream
            holds = demo(server.bootstrap if server is not None else str(bootstrap_server), flights, server)
            click.echo(
                f"{'all checks passed' if holds else 'some checks FAILED'} in {time.monotonic() - started:.0f} s"
            )
            if server is not None and keep:
                serve_until_interrupted(server)
    except (DemoFailed, queue_run.QueueFailed, BrokerFailed, FileNotFoundError) as error:
        click.echo(f"the demo could not finish: {error}", err=True)
        sys.exit(1)
    sys.exit(0 if holds else 1)


def serve_until_interrupted(server: Server) -> None:
    """Print the broker's addresses, then wait for Ctrl-C or for the broker to exit."""
    with contextlib.suppress(KeyboardInterrupt):
        click.echo(
            f"\nConsole:  http://{server.admin_address}\n"
            f"Clients:  bootstrap.servers={server.bootstrap}\n"
            f"Data:     {server.folder} (kept)\n"
            "Ctrl-C stops the broker."
        )
        while server.is_running():
            time.sleep(0.2)


def work_queue(bootstrap: str, flights: int, server: Server | None) -> bool:
    def kill_broker() -> None:
        assert server is not None
        server.kill()
        server.start()

    queue = Queue(bootstrap, time.strftime("flight-jobs-%Y%m%d-%H%M%S"))
    outcome = queue_run.run(queue, flights, kill_broker if server else None, click.echo)
    click.echo(f"\n{outcome}")
    return not (outcome.lost or outcome.duplicates)


def stream(bootstrap: str, flights: int, server: Server | None) -> bool:
    plan = Plan(bootstrap, flights, free_suffix(bootstrap), kills=server is not None)
    with Screen(flights) as screen:
        screen.tell(
            f"{flights:,} flights through {plan.flights_topic} into {plan.totals_topic} on {bootstrap}"
        )
        run = Run(plan, screen, server)
        verdict = run.run()
    screen.show(verdict)
    in_doubt = sum(stage.in_doubt for stage in run.ledger.stages.values())
    click.echo(f"\n{in_doubt} transactions got no response to their commit, so their outcome was looked up")
    return verdict.holds


if __name__ == "__main__":
    main()
