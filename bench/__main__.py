"""`./run bench`: compares sealog with Apache Kafka, and runs the sealog-only benchmarks ("figures")."""

from __future__ import annotations

import json
import signal
import sys
import tempfile
import traceback
from collections.abc import Callable, Sequence
from pathlib import Path

import click

from bench import baseline, machine, render
from bench.figures import FIGURES
from bench.report import Result
from bench.setting import SEALOG, SYSTEMS, Setting
from bench.workloads import WORKLOADS

PAGE = "sealog compared with Apache Kafka"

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


@click.group(invoke_without_command=True)
@click.pass_context
def main(context: click.Context) -> None:
    """Run benchmarks. Without a command, run the full comparison with Apache Kafka."""
    # Exit through the cleanup handlers, so that SIGTERM also stops the brokers.
    signal.signal(signal.SIGTERM, lambda *_: sys.exit(143))
    if context.invoked_subcommand is None:
        context.invoke(compare)


@main.command()
@click.option(
    "--quick", is_flag=True, help="Smaller sizes, noisier results. The full run takes over an hour."
)
@click.option("--tiny", is_flag=True, hidden=True)
@click.option(
    "--only",
    metavar="NAME[,NAME...]",
    default=",".join(WORKLOADS),
    show_default=True,
    help="Run only these workloads.",
)
@click.option("--without-kafka", is_flag=True, help="Measure only sealog; the report has no ratios.")
@click.option(
    "--out",
    type=click.Path(path_type=Path, file_okay=False),
    default=Path("bench-report"),
    show_default=True,
    help="Directory for report.html, report.md with its images, and report.json.",
)
@folder_option
def compare(
    quick: bool = False,
    tiny: bool = False,
    only: str = ",".join(WORKLOADS),
    without_kafka: bool = False,
    out: Path = Path("bench-report"),
    data: Path | None = None,
) -> None:
    """Compare sealog with Apache Kafka in one run on this machine, with stock clients."""
    names = only.split(",")
    if unknown := set(names) - set(WORKLOADS):
        raise click.BadParameter(f"there is no workload {', '.join(sorted(unknown))}")
    systems = (SEALOG,) if without_kafka else tuple(SYSTEMS)
    size = "TINY" if tiny else "QUICK" if quick else "FULL"
    command = " ".join(["./run bench", *sys.argv[1:]])

    def of(name: str) -> Callable[[Setting], Result]:
        module = WORKLOADS[name]
        return lambda setting: module.run(setting, **getattr(module, size))

    out.mkdir(parents=True, exist_ok=True)
    results: list[Result] = []
    failed = []
    with tempfile.TemporaryDirectory(prefix="sealog-bench-", dir=data) as place:
        where = machine.describe(Path(place))
        where |= {f"durability of {name}": SYSTEMS[name] for name in systems}
        for name in names:
            try:
                with tempfile.TemporaryDirectory(dir=place) as folder:
                    results.append(of(name)(Setting(Path(folder), systems, click.echo)))
            except Exception:  # noqa: BLE001 - the other workloads' figures are worth having
                failed.append(name)
                traceback.print_exc()
            # Write the report after each workload, so that a late crash does not lose earlier results.
            _write(out, where, command, results, failed)
    for result in results:
        click.echo(render.markdown(result))
    click.echo(f"{out}/report.html, report.md and report.json")
    if failed:
        raise click.ClickException(f"these workloads failed and have no results: {', '.join(failed)}")


def _write(
    out: Path, where: dict[str, str], command: str, results: Sequence[Result], failed: Sequence[str]
) -> None:
    if failed:
        where = where | {"FAILED": ", ".join(failed)}
    found = {"machine": where, "command": command, "results": [result.as_json() for result in results]}
    (out / "report.json").write_text(json.dumps(found, indent=1), encoding="utf-8")
    for result in results:
        for file, plot in render.pictures(result).items():
            render.png(plot, out / file)
    (out / "report.md").write_text(render.markdown_page(PAGE, where, command, results), encoding="utf-8")
    (out / "report.html").write_text(render.html_page(PAGE, where, command, results), encoding="utf-8")


@main.command("baseline")
@click.argument("checkout", type=click.Path(path_type=Path, file_okay=False, exists=True, resolve_path=True))
@click.option("--megabytes", default=150, show_default=True, help="Megabytes to produce in each run.")
@click.option("--rounds", default=5, show_default=True)
@folder_option
def against_baseline(checkout: Path, megabytes: int, rounds: int, data: Path | None) -> None:
    """Compare bulk produce throughput with another CHECKOUT of sealog, such as one from `git worktree add`."""
    with tempfile.TemporaryDirectory(prefix="sealog-bench-", dir=data) as place:
        result = baseline.run(Path(place).resolve(), checkout, megabytes=megabytes, rounds=rounds)
    click.echo(render.markdown(result))


def _figure(name: str) -> click.Command:
    figure = FIGURES[name]

    @click.command(name, help=(figure.__doc__ or "").split("\n")[0], short_help=figure.SHORT)
    @click.option("--quick", is_flag=True, help="Smaller sizes.")
    @markdown_option
    @folder_option
    def command(quick: bool, markdown_file: Path | None, data: Path | None, keep: Path | None = None) -> None:
        if keep is not None:
            keep.mkdir(parents=True, exist_ok=True)
            _take(name, keep, quick, markdown_file)
            return
        with tempfile.TemporaryDirectory(prefix="sealog-bench-", dir=data) as place:
            _take(name, Path(place), quick, markdown_file)

    return keep_option(command) if getattr(figure, "KEEPS", False) else command


def _take(name: str, folder: Path, quick: bool, markdown_file: Path | None) -> None:
    figure = FIGURES[name]
    where = machine.describe(folder)
    result = figure.run(folder, **(figure.QUICK if quick else figure.FULL))
    command = f"./run bench {name}{' --quick' if quick else ''}"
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
