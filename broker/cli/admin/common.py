"""What the admin commands share: connection options, exit codes, confirmation and output."""

from __future__ import annotations

import asyncio
import functools
import sys
from collections.abc import Awaitable, Callable, Iterable, Sequence
from contextlib import closing
from typing import Any, Final

import click
import msgspec
from rich.console import Console
from rich.table import Table
from rich.text import Text

from broker.admin.client import AdminClient, Unavailable
from broker.admin.tcp import TcpTransport
from broker.cli.connect import Unreachable, client_security, server_option, split_servers
from broker.cli.diagnosis import connection_hint
from wire.client import AuthenticationError
from wire.errors import KafkaError

EXIT_REFUSED: Final = 1
"""The cluster refused, or the command found what it looks for: a problem, or a blocked partition."""

json_option = click.option("--json", "as_json", is_flag=True, help="Print JSON instead of text.")
yes_option = click.option("-y", "--yes", is_flag=True, help="Do not ask for confirmation.")


def admin_command(operation: Callable[..., Awaitable[int | None]]) -> Callable[..., None]:
    """Turn `async def operation(client, **options)` into a Click callback with the connection options.

    The operation may return an exit code.
    """

    @server_option
    @functools.wraps(operation)
    def run(bootstrap_server: str, **options: Any) -> None:
        security = client_security()

        async def main() -> int | None:
            with closing(TcpTransport(security)) as transport:
                return await operation(AdminClient(transport, split_servers(bootstrap_server)), **options)

        try:
            # `asyncio.run` turns Ctrl-C into a cancellation, which a command that reads the terminal never sees.
            with asyncio.Runner() as runner:
                exit_code = runner.get_loop().run_until_complete(main())
        except KafkaError as error:
            name = error.code.name.upper()
            raise click.ClickException(f"{error.message} ({name})" if error.message else name) from error
        except AuthenticationError as error:
            raise click.ClickException(str(error)) from error
        except Unavailable as error:
            hint = connection_hint(split_servers(bootstrap_server), security)
            raise Unreachable(f"cannot reach the cluster: {error}{hint}") from error
        click.get_current_context().exit(exit_code or 0)

    return run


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
