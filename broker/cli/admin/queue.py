"""`sealog queue`: create, list, describe, configure, reset and delete share groups."""

from __future__ import annotations

from collections.abc import Sequence

import click
from msgspec.structs import astuple

from broker.admin import groups, queues
from broker.admin.topics import GROUP_RESOURCE, alter_settings
from broker.cli.admin.common import (
    confirm,
    counted,
    dry_run_option,
    duration,
    json_option,
    partitions_option,
    print_json,
    print_table,
    printable,
    report,
    yes_option,
)
from broker.cli.admin.group import target_option
from broker.cli.admin.topic import parse_settings
from broker.cli.connect import admin_command
from broker.config.group_settings import DEAD_LETTER_TOPIC, EXACTLY_ONCE, ISOLATION_LEVEL
from wire.admin.inspection import QueuePartition, QueueStatus
from wire.client.routing import Client

_COUNTS = ("backlog", "in-flight", "redeliveries", "dead-letters", "discarded")
_config_option = click.option(
    "-c", "--config", multiple=True, metavar="NAME=VALUE", callback=parse_settings, help="A group setting."
)


@click.group()
def queue() -> None:
    """Manage queues, which are Kafka's share groups."""


@queue.command()
@click.argument("name")
@click.option("-t", "--topic", "topics", multiple=True, required=True, help="A topic with jobs. Repeatable.")
@click.option(
    "--from",
    "start",
    default="start",
    show_default=True,
    metavar="start|end|OFFSET|TIME",
    help="The first job.",
)
@click.option("--dead-letters", metavar="dlq.TOPIC", help="Copy failed records to this topic, and create it.")
@click.option("--at-least-once", is_flag=True, help="Let consumers accept records without a transaction.")
@_config_option
@json_option
@admin_command
async def create(
    client: Client,
    name: str,
    topics: Sequence[str],
    start: str,
    dead_letters: str | None,
    at_least_once: bool,
    config: dict[str, str],
    as_json: bool,
) -> None:
    """Create the queue NAME, whose workers acknowledge records in their transactions."""
    settings = {EXACTLY_ONCE: str(not at_least_once), ISOLATION_LEVEL: "read_committed"}
    if dead_letters:
        settings[DEAD_LETTER_TOPIC] = dead_letters
    await queues.create_queue(client, name, topics, start, settings | config)
    warning = (
        ""
        if DEAD_LETTER_TOPIC in settings | config
        else " It has no dead-letter topic, so it skips failed records."
    )
    report(as_json, {"created": name}, f"Created queue {name}.{warning}")


@queue.command("list")
@json_option
@admin_command
async def list_(client: Client, as_json: bool) -> None:
    """List queues with their backlog."""
    found = await queues.list_queues(client)
    if as_json:
        print_json(found)
        return
    print_table(
        ("name", "guarantee", "members", *_COUNTS),
        ((one.name, _guarantee(one), one.members, *_totals(one.partitions)) for one in found),
        empty="No queues.",
    )


@queue.command()
@click.argument("name")
@json_option
@admin_command
async def describe(client: Client, name: str, as_json: bool) -> None:
    """Show the backlog, the records in flight, the redeliveries and the dead letters of the queue NAME."""
    found = await queues.describe_queue(client, name)
    if as_json:
        print_json(found)
        return
    fate = f"goes to {found.dead_letter_topic}" if found.dead_letter_topic else "is discarded"
    click.echo(
        f"{_guarantee(found).capitalize()}, {counted(found.members, 'member')}. A record is locked for "
        f"{duration(found.lock_duration_ms)}, and {fate} after {found.delivery_count_limit} deliveries.\n"
    )
    print_table(
        ("topic", "partition", "start", *_COUNTS),
        ((one.topic, one.partition, one.start_offset, *_totals([one])) for one in found.partitions),
        empty="It has read nothing yet.",
    )
    if found.conflicts:
        click.echo(
            f"\n{counted(found.conflicts, 'conflict')}. The last one: {printable(found.last_conflict)}"
        )
    if found.dead_letter_error:
        waiting = counted(sum(one.archiving for one in found.partitions), "dead letter")
        click.echo(f"\nWarning: {waiting} cannot be written: {printable(found.dead_letter_error)}")


def _guarantee(status: QueueStatus) -> str:
    return "exactly-once" if status.exactly_once else "at-least-once"


def _totals(partitions: Sequence[QueuePartition]) -> list[int | str]:
    columns = ([getattr(one, name.replace("-", "_")) for one in partitions] for name in _COUNTS)
    return ["unknown" if None in column else sum(column) for column in columns]


@queue.command()
@click.argument("name")
@_config_option
@click.option("--unset", multiple=True, metavar="NAME", help="Restore a setting's default. Repeatable.")
@json_option
@admin_command
async def alter(
    client: Client, name: str, config: dict[str, str], unset: Sequence[str], as_json: bool
) -> None:
    """Change the settings of the queue NAME."""
    if not (config or unset):
        raise click.UsageError("give --config or --unset")
    await queues.describe_queue(client, name)
    await alter_settings(client, name, dict.fromkeys(unset) | config, GROUP_RESOURCE)
    report(as_json, {"altered": name}, f"Changed queue {name}.")


@queue.command()
@click.argument("name")
@target_option
@click.option("-t", "--topic", "topics", multiple=True, help="Repeatable.  [default: the queue's topics]")
@partitions_option
@dry_run_option
@yes_option
@json_option
@admin_command
async def reset(
    client: Client,
    name: str,
    target: str,
    topics: Sequence[str],
    partitions: Sequence[int],
    dry_run: bool,
    yes: bool,
    as_json: bool,
) -> None:
    """Move the start of the queue NAME, after a preview. Its workers must be stopped."""
    moves = await queues.plan_reset(client, name, target, topics, partitions)
    if not as_json:
        print_table(("topic", "partition", "start", "new-start", "new-backlog"), map(astuple, moves))
    if not dry_run:
        confirm(
            f"Reset queue {name}? It delivers every record from the new start on, acknowledged or not.", yes
        )
        await queues.reset_queue(client, name, moves)
    report(
        as_json, moves, "Nothing was changed." if dry_run else f"Reset {counted(len(moves), 'partition')}."
    )


@queue.command()
@click.argument("name")
@yes_option
@json_option
@admin_command
async def delete(client: Client, name: str, yes: bool, as_json: bool) -> None:
    """Delete the queue NAME. Its topics and its settings stay. Its workers must be stopped."""
    await queues.describe_queue(client, name)
    confirm(f"Delete queue {name} and what it has acknowledged?", yes)
    await groups.delete_group(client, name)
    report(as_json, {"deleted": name}, f"Deleted queue {name}.")
