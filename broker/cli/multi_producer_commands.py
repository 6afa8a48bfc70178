"""`sealog multi-producer`: inspect, commit and abort multi-producer transactions."""

from __future__ import annotations

from datetime import UTC, datetime

import click

from broker.cli.admin.common import confirm, json_option, print_json, printable, report, yes_option
from broker.cli.connect import admin_command
from wire.admin.multi_producer import Abort, Commit, Describe, Member, Response
from wire.client.routing import Client


@click.group("multi-producer")
def multi_producer() -> None:
    """Inspect, commit and abort multi-producer transactions."""


@multi_producer.command()
@click.argument("sink")
@json_option
@admin_command
async def describe(client: Client, sink: str, as_json: bool) -> None:
    """Show the last committed batch of SINK and its undecided batches."""
    response = await client.ask_sink(Describe(sink=sink))
    if as_json:
        print_json(
            {
                "last_committed": _batch(response) if response.batch >= 0 else None,
                "undecided": response.undecided,
            }
        )
        return
    if response.batch >= 0:
        click.echo(
            printable(
                f"last committed: batch {response.batch}, attempt {response.attempt}, {response.members} members"
            )
        )
    else:
        click.echo("nothing committed yet")
    for one in response.undecided:
        until = datetime.fromtimestamp(one.deadline_ms / 1000, UTC).isoformat(timespec="seconds")
        click.echo(
            f"undecided: batch {one.batch}, attempt {printable(one.attempt) or '(none)'}, "
            f"{one.voted} of {one.members} members have voted, aborts at {until}"
        )


@multi_producer.command()
@click.argument("sink")
@click.argument("batch", type=int)
@click.argument("attempt")
@click.option(
    "--member",
    "members",
    multiple=True,
    metavar="TXID,PID,EPOCH",
    help="A member to commit, with the producer id and epoch that it wrote with. All others are aborted.",
)
@yes_option
@json_option
@admin_command
async def commit(
    client: Client,
    sink: str,
    batch: int,
    attempt: str,
    members: tuple[str, ...],
    yes: bool,
    as_json: bool,
) -> None:
    """Commit BATCH of SINK with the given members."""
    winners = tuple(map(_member, members))
    confirm(f"Commit batch {batch} of sink {sink} with {len(winners)} member(s), and abort all others?", yes)
    response = await client.ask_sink(Commit(sink=sink, batch=batch, attempt=attempt, members=winners))
    report(as_json, _batch(response) | {"repeated": response.repeated}, _outcome(response, "committed"))


@multi_producer.command()
@click.argument("sink")
@click.argument("batch", type=int)
@click.argument("attempt")
@yes_option
@json_option
@admin_command
async def abort(client: Client, sink: str, batch: int, attempt: str, yes: bool, as_json: bool) -> None:
    """Discard ATTEMPT at BATCH of SINK."""
    confirm(f"Discard the records of attempt {attempt} at batch {batch} of sink {sink}?", yes)
    response = await client.ask_sink(Abort(sink=sink, batch=batch, attempt=attempt))
    report(as_json, _batch(response) | {"repeated": response.repeated}, _outcome(response, "discarded"))


def _batch(response: Response) -> dict[str, object]:
    return {"batch": response.batch, "attempt": response.attempt, "members": response.members}


def _member(text: str) -> Member:
    parts = text.rsplit(",", 2)
    if len(parts) != 3 or not all(part.isdigit() for part in parts[1:]):
        raise click.BadParameter(f"{text!r} is not TXID,PID,EPOCH")
    return Member(parts[0], int(parts[1]), int(parts[2]))


def _outcome(response: Response, word: str) -> str:
    if response.repeated:
        # Without members, the response does not tell a committed batch from an attempt that is unknown or aborted.
        state = f"was committed with {response.members} members" if response.members else "is not open"
        return f"nothing was changed: attempt {response.attempt} at batch {response.batch} {state}"
    return f"batch {response.batch}, attempt {response.attempt}: {word}, {response.members} members"
