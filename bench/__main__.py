"""`./run bench`: compares sealog with Apache Kafka, and runs the sealog-only benchmarks ("figures")."""

from __future__ import annotations

import os
import signal
import sys
import tempfile
from pathlib import Path

import click

from bench import baseline, calls, machine, publish, render, runner
from bench.figures import FIGURES
from bench.load import JavaLoad
from bench.report import Report
from bench.setting import KAFKA_TUNED, SEALOG, SYSTEMS, Setting
from bench.systems import shims, spark
from bench.systems.server_process import CHECKOUT
from bench.workloads import IN_QUICK_RUN, WORKLOADS

REPORT = Path("bench-report/report.json")

folder_option = click.option(
    "--data",
    type=click.Path(path_type=Path, file_okay=False, exists=True),
    help="Parent of the brokers' data directories, on the disk to measure.  [default: the temporary directory]",
)
markdown_option = click.option(
    "--markdown",
    "markdown_file",
    type=click.Path(path_type=Path, dir_okay=False),
    help="Also write the tables to this Markdown file, replacing the benchmark's existing section.",
)
keep_option = click.option(
    "--keep",
    type=click.Path(path_type=Path, file_okay=False),
    help="Keep the generated data in this directory, and reuse data that is already there.",
)


class _Commands(click.Group):
    """Treats options without a command, as in `./run bench --quick`, as those of `compare`."""

    def parse_args(self, ctx: click.Context, args: list[str]) -> list[str]:
        if not args or (args[0].startswith("-") and args[0] != "--help"):
            args = ["compare", *args]
        return super().parse_args(ctx, args)


@click.group(cls=_Commands)
def main() -> None:
    """Run benchmarks. Without a command, run `compare`."""
    # Exit through the cleanup handlers, so that SIGTERM also stops the brokers.
    signal.signal(signal.SIGTERM, lambda *_: sys.exit(143))
    # Inherited options, such as those with which the tests turn off the optimizing compiler, would slow Kafka down.
    for name in ("JAVA_TOOL_OPTIONS", "JDK_JAVA_OPTIONS", "_JAVA_OPTIONS"):
        if kept := [one for one in os.environ.pop(name, "").split() if not one.startswith("-X")]:
            os.environ[name] = " ".join(kept)


@main.command()
@click.option(
    "--quick",
    is_flag=True,
    help="Measure every target within 10 minutes, with more noise. The full run takes about 75 minutes.",
)
@click.option("--warm", is_flag=True, help="With --quick, warm Kafka up as a full run does. Adds 10 minutes.")
@click.option("--tiny", is_flag=True, hidden=True)
@click.option("--only", metavar="NAME[,NAME...]", help=f"Run only these workloads: {', '.join(WORKLOADS)}.")
@click.option("--without-kafka", is_flag=True, help="Measure only sealog; the report has no ratios.")
@click.option(
    "--out",
    type=click.Path(path_type=Path, file_okay=False),
    default=REPORT.parent,
    show_default=True,
    help="Directory for report.html, report.md with its images, and report.json.",
)
@folder_option
def compare(
    quick: bool, warm: bool, tiny: bool, only: str | None, without_kafka: bool, out: Path, data: Path | None
) -> None:
    """Compare sealog with Apache Kafka in one run on this machine, with stock clients."""
    names = only.split(",") if only else list(IN_QUICK_RUN if quick else WORKLOADS)
    if unknown := set(names) - set(WORKLOADS):
        raise click.BadParameter(f"there is no workload {', '.join(sorted(unknown))}")
    systems: tuple[str, ...] = (SEALOG,) if without_kafka else tuple(SYSTEMS)
    if quick:
        # No target refers to it, and it needs a JVM and a warm-up of its own.
        systems = tuple(name for name in systems if name != KAFKA_TUNED)
    size = "TINY" if tiny else "FULL" if not quick else "WARM" if warm else "QUICK"
    # Reports are published, so the command leaves out the paths of this machine.
    options = {
        "quick": quick,
        "warm": warm,
        "tiny": tiny,
        f"only {only}": only,
        "without-kafka": without_kafka,
    }
    command = "./run bench" + "".join(f" --{name}" for name, is_given in options.items() if is_given)
    out.mkdir(parents=True, exist_ok=True)
    with tempfile.TemporaryDirectory(prefix="sealog-bench-", dir=data) as place:
        where = machine.describe(Path(place)) | {f"durability of {name}": SYSTEMS[name] for name in systems}
        report = Report(where, command)
        runner.run(report, Setting(Path(place), systems, click.echo), names, size, out / REPORT.name)
    render.write_pictures(report, out)
    (out / "report.md").write_text(f"# {render.TITLE}\n\n{render.markdown_report(report)}", encoding="utf-8")
    (out / "report.html").write_text(render.html_page(report), encoding="utf-8")
    click.echo(render.markdown_table(render.scorecard(report)))
    click.echo(f"{out}/report.html, report.md and report.json")
    if report.failed:
        raise click.ClickException(f"these workloads failed and have no results: {', '.join(report.failed)}")


@main.command()
def prepare() -> None:
    """Download and compile what the comparison needs, so that its first run does not have to."""
    JavaLoad().close()
    spark.all_jars()
    for name in ("slowflush", "slowdisk"):
        shims.build(name)


@main.command("publish")
@click.argument("report", type=click.Path(path_type=Path, dir_okay=False, exists=True), default=REPORT)
def publish_report(report: Path) -> None:
    """Write the tables and plots of a saved REPORT (default: the last run's) into the documentation and README."""
    publish.publish(Report.load(report), CHECKOUT)


@main.command("baseline")
@click.argument("checkout", type=click.Path(path_type=Path, file_okay=False, exists=True, resolve_path=True))
@click.option("--megabytes", default=150, show_default=True, help="Megabytes to produce in each run.")
@click.option("--transactions", is_flag=True, help="Compare transactions on one node and on three instead.")
@click.option("--seconds", default=3.0, show_default=True, help="The length of each run of transactions.")
@click.option("--rounds", default=5, show_default=True)
@folder_option
def against_baseline(
    checkout: Path, megabytes: int, transactions: bool, seconds: float, rounds: int, data: Path | None
) -> None:
    """Compare bulk produce throughput with another CHECKOUT of sealog, such as one from `git worktree add`."""
    with tempfile.TemporaryDirectory(prefix="sealog-bench-", dir=data) as place:
        folder = Path(place).resolve()
        if transactions:
            result = baseline.transactions(folder, checkout, seconds=seconds, rounds=rounds)
        else:
            result = baseline.bulk(folder, checkout, megabytes=megabytes, rounds=rounds)
    click.echo(render.markdown(result))


@main.command("calls")
@click.option("--cluster", is_flag=True, help="Three nodes instead of one.")
@click.option("--producers", type=click.IntRange(1), help="[default: 64 on one node, 16 on three]")
@click.option("--transactions", default=2000, show_default=True)
@click.option("--top", default=40, show_default=True, help="How many functions to list.")
@click.option(
    "--checkout",
    type=click.Path(path_type=Path, file_okay=False, exists=True, resolve_path=True),
    help="Measure another checkout of sealog.",
)
@folder_option
def count_calls(
    cluster: bool,
    producers: int | None,
    transactions: int,
    top: int,
    checkout: Path | None,
    data: Path | None,
) -> None:
    """Count the broker's Python calls per transaction, by function. Takes seconds and needs no JVM."""
    with tempfile.TemporaryDirectory(prefix="sealog-bench-", dir=data) as place:
        result = calls.run(
            Path(place).resolve(),
            nodes=3 if cluster else 1,
            producers=producers or (16 if cluster else 64),
            transactions=transactions,
            top=top,
            checkout=checkout,
        )
    click.echo(render.markdown(result))


def _figure(name: str) -> click.Command:
    figure = FIGURES[name]

    @click.command(name, help=(figure.__doc__ or "").split("\n")[0], short_help=figure.SHORT)
    @click.option("--quick", is_flag=True, help="Smaller sizes.")
    @markdown_option
    @folder_option
    def command(
        quick: bool,
        markdown_file: Path | None,
        data: Path | None,
        keep: Path | None = None,
        only: str | None = None,
    ) -> None:
        if only and markdown_file:
            raise click.UsageError(
                "--markdown replaces the whole section, so it cannot be combined with --only"
            )
        if keep is not None:
            keep.mkdir(parents=True, exist_ok=True)
            _take(name, keep, quick, markdown_file, only)
            return
        with tempfile.TemporaryDirectory(prefix="sealog-bench-", dir=data) as place:
            _take(name, Path(place), quick, markdown_file, only)

    if parts := getattr(figure, "MEASUREMENTS", None):
        click.option("--only", type=click.Choice(parts), help="Take only this measurement.")(command)
    return keep_option(command) if getattr(figure, "KEEPS", False) else command


def _take(name: str, folder: Path, quick: bool, markdown_file: Path | None, only: str | None = None) -> None:
    figure = FIGURES[name]
    where = machine.describe(folder)
    result = figure.run(
        folder, **(figure.QUICK if quick else figure.FULL), **({"parts": [only]} if only else {})
    )
    command = f"./run bench {name}{' --quick' if quick else ''}{f' --only {only}' if only else ''}"
    result.notes.append(
        f"`{command}`, {where['date']}, sealog {where['sealog']}; {where['CPU']}, load {where['load before']} before; "
        f"{where['disk']}."
    )
    if markdown_file is not None:
        for file, plot in render.pictures(result).items():
            render.png(plot, markdown_file.with_name(file))
        render.put_section(markdown_file, name, render.markdown(result))
    click.echo(render.markdown(result))


@main.command()
@click.option("--quick", is_flag=True, help="Smaller sizes.")
@markdown_option
@folder_option
def figures(quick: bool, markdown_file: Path | None, data: Path | None) -> None:
    """Run all sealog-only benchmarks. Those that take half an hour are included only with --quick."""
    for name, figure in FIGURES.items():
        if getattr(figure, "KEEPS", False) and not quick:
            continue
        with tempfile.TemporaryDirectory(prefix="sealog-bench-", dir=data) as place:
            _take(name, Path(place), quick, markdown_file)


for _name in FIGURES:
    main.add_command(_figure(_name))

if __name__ == "__main__":
    main(prog_name="./run bench")
