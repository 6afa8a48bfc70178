"""What the admin commands share: exit codes, confirmation and output."""

from __future__ import annotations

import sys
from collections.abc import Iterable, Sequence
from typing import Final

import click
import msgspec
from rich.console import Console
from rich.table import Table
from rich.text import Text

EXIT_REFUSED: Final = 1
"""The cluster refused, or the command found what it looks for: a problem, or a blocked partition."""

json_option = click.option("--json", "as_json", is_flag=True, help="Print JSON instead of text.")
yes_option = click.option("-y", "--yes", is_flag=True, help="Do not ask for confirmation.")
dry_run_option = click.option("--dry-run", is_flag=True, help="Only show the preview.")
partitions_option = click.option(
    "-p",
    "--partition",
    "partitions",
    type=click.IntRange(min=0),
    multiple=True,
    help="Repeatable.  [default: all]",
)


def confirm(question: str, yes: bool) -> None:
    """Ask before a destructive step, unless `--yes` was given. Raises click.Abort if the answer is no."""
    if not yes:
        click.confirm(printable(question), abort=True, err=True)


def printable(text: str) -> str:
    """Escape control characters, since names that clients choose must not drive the operator's terminal."""
    return "".join(one if one.isprintable() else one.encode("unicode_escape").decode() for one in text)


def print_json(value: object) -> None:
    """Print a value as indented JSON."""
    click.echo(msgspec.json.format(msgspec.json.encode(value)))


def report(as_json: bool, value: object, text: str) -> None:
    """Print the result of a change: `value` as JSON, or `text`."""
    if as_json:
        print_json(value)
    else:
        click.echo(printable(text))


def print_table(columns: Sequence[str], rows: Iterable[Sequence[object]], *, empty: str = "") -> None:
    """Print a table, or `empty` if there are no rows. Columns of numbers are right-aligned, and None is a dash."""
    cells = list(rows)
    if not cells:
        click.echo(empty)
        return
    table = Table(box=None, pad_edge=False, header_style="bold")
    for index, title in enumerate(columns):
        is_number = any(isinstance(row[index], int) for row in cells)
        table.add_column(title.upper(), justify="right" if is_number else "left", overflow="fold")
    for row in cells:
        table.add_row(*(Text("-" if cell in (None, "") else printable(str(cell))) for cell in row))
    # In a pipe a row must stay on one line, for grep and awk.
    console = Console(width=None if sys.stdout.isatty() else 100_000, highlight=False)
    console.print(table)


def print_rows(
    as_json: bool, columns: Sequence[str], rows: Iterable[Sequence[object]], *, empty: str
) -> None:
    """Print a table, or a JSON object for each row whose keys are the column names with `_` for `-`."""
    if as_json:
        names = [column.replace("-", "_") for column in columns]
        print_json([dict(zip(names, row, strict=True)) for row in rows])
    else:
        print_table(columns, rows, empty=empty)


def counted(number: int, noun: str) -> str:
    """A number with its noun, such as "1 node" or "3 nodes"."""
    return f"{number} {noun}" if number == 1 else f"{number} {noun}s"


def duration(milliseconds: int) -> str:
    """A duration such as "850ms", "42s" or "1h05m"."""
    seconds = milliseconds // 1000
    if seconds < 1:
        return f"{max(milliseconds, 0)}ms"
    if seconds < 60:
        return f"{seconds}s"
    if seconds < 3600:
        return f"{seconds // 60}m{seconds % 60:02}s"
    return f"{seconds // 3600}h{seconds // 60 % 60:02}m"
