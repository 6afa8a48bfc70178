"""`sealog tenant`: what each principal holds of the shared limits."""

from __future__ import annotations

import shlex
from collections.abc import Iterable

import click

from broker.admin import tenants
from broker.cli.admin.common import confirm, counted, json_option, print_json, print_table, report, yes_option
from broker.cli.connect import admin_command
from txn.ledger import Resource
from wire.admin.tenants import Usage
from wire.client.routing import Client


@click.group()
def tenant() -> None:
    """Show and limit what each principal holds, and evict one."""


@tenant.command("list")
@click.option("--all", "show_all", is_flag=True, help="Show everything that is held.")
@json_option
@admin_command
async def list_tenants(client: Client, show_all: bool, as_json: bool) -> None:
    """Show each principal's fullest share, and whatever it was refused. The fullest comes first."""
    found = await tenants.describe(client)
    fullest = {one.principal: one for one in reversed(found.usage)}
    _print(
        found,
        (one for one in found.usage if show_all or one.refusals or fullest[one.principal] is one),
        as_json,
    )


@tenant.command()
@click.argument("name")
@json_option
@admin_command
async def describe(client: Client, name: str, as_json: bool) -> None:
    """Show all that the user NAME holds, and all of its shares. Users may describe themselves."""
    found = await tenants.describe(client, name)
    fullest = {one.resource: one for one in reversed(found.usage)}
    _print(
        found,
        (one for one in found.usage if one.held or one.refusals or fullest[one.resource] is one),
        as_json,
    )


@tenant.command(epilog=f"Resources: {', '.join(Resource)}.")
@click.argument("shares", metavar="RESOURCE=AMOUNT...", nargs=-1, required=True)
@click.option("--user", help="One user.")
@click.option("--default-user", is_flag=True, help="Each user that has no share of its own.")
@json_option
@admin_command
async def share(
    client: Client, shares: tuple[str, ...], user: str | None, default_user: bool, as_json: bool
) -> None:
    """Set how much a user may hold on each node. The amount `default` removes a share."""
    if (user is not None) == default_user:
        raise click.UsageError("give either --user or --default-user")
    amounts: dict[str, int | None] = {}
    for text in shares:
        resource, _, amount = text.partition("=")
        if resource not in list(Resource):
            raise click.UsageError(f"unknown resource {resource!r}; choose from {', '.join(Resource)}")
        if amount != "default" and not amount.isdecimal():
            raise click.UsageError(f"{text}: the amount is a whole number, or `default`")
        amounts[resource] = None if amount == "default" else int(amount)
    await tenants.set_shares(client, user, amounts)
    report(as_json, {"user": user, "shares": amounts}, "Updated the shares.")


@tenant.command()
@click.argument("name")
@click.option("--no-block", is_flag=True, help="Let the user's clients connect again at once.")
@yes_option
@json_option
@admin_command
async def evict(client: Client, name: str, no_block: bool, yes: bool, as_json: bool) -> None:
    """Disconnect the user NAME, free what its clients hold, and keep it out until `readmit`.

    Its group members are removed, and its open transactions are aborted. Its topics and committed offsets stay.
    """
    confirm(f"Disconnect {name}, remove its group members and abort its open transactions?", yes)
    ended = await tenants.evict(client, name, block=not no_block)
    counts = ", ".join(counted(count, noun) for noun, count in ended.items() if count) or "nothing"
    undo = "" if no_block else f" It cannot connect until: sealog tenant readmit {shlex.quote(name)}"
    report(
        as_json,
        {"evicted": name, "ended": ended, "blocked": not no_block},
        f"Evicted {name}, which held {counts}.{undo}",
    )


@tenant.command()
@click.argument("name")
@json_option
@admin_command
async def readmit(client: Client, name: str, as_json: bool) -> None:
    """Let the evicted user NAME connect again, with the default share of connections."""
    await tenants.readmit(client, name)
    report(as_json, {"readmitted": name}, f"{name} may connect again.")


def _print(found: tenants.Report, shown: Iterable[Usage], as_json: bool) -> None:
    if as_json:
        print_json(found)
        return
    print_table(
        ("principal", "resource", "node", "held", "share", "used", "refusals"),
        (
            (
                one.principal,
                one.resource,
                one.node if one.held or one.refusals else None,
                one.held,
                one.share,
                "blocked" if one.share == 0 else f"{tenants.fullness(one):.0%}",
                one.refusals,
            )
            for one in shown
        ),
        empty="Nothing is held.",
    )
    for node in found.silent_nodes:
        click.echo(f"Warning: node {node} did not answer, so what is held there is missing.", err=True)
