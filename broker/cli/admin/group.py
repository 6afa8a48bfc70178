"""`sealog group`: list, describe and delete consumer groups, and move their offsets."""

from __future__ import annotations

from collections.abc import Sequence

import click
from msgspec.structs import astuple

from broker.admin import groups
from broker.admin.scan import Scanner
from broker.admin.seek import Move, move_group, plan_seek, plan_skip
from broker.cli.admin.common import (
    confirm,
    counted,
    dry_run_option,
    json_option,
    partitions_option,
    print_json,
    print_table,
    report,
    yes_option,
)
from broker.cli.admin.records import decoding_command, describe_record
from broker.cli.connect import admin_command
from wire.client.metadata import TopicPartition
from wire.client.routing import Client

target_option = click.option(
    "--to",
    "target",
    required=True,
    metavar="start|end|OFFSET|+N|-N|TIME",
    help="The log start, the last stable offset, an offset, a shift, or the first record since an ISO 8601 time or an "
    "age such as 15m.",
)


@click.group()
def group() -> None:
    """Inspect consumer groups and move their offsets."""


@group.command("list")
@json_option
@admin_command
async def list_(client: Client, as_json: bool) -> None:
    """List consumer groups with their total lag."""
    found = await groups.list_groups(client)
    if as_json:
        print_json(found)
        return
    print_table(
        ("name", "state", "protocol", "members", "lag", "topics"),
        ((one.name, one.state, one.type, one.members, _lag(one), ",".join(one.topics)) for one in found),
        empty="No consumer groups.",
    )


@group.command()
@click.argument("name")
@json_option
@admin_command
async def describe(client: Client, name: str, as_json: bool) -> None:
    """Show the lag and the members of the consumer group NAME."""
    found = await groups.describe_group(client, name)
    if as_json:
        print_json(found)
        return
    summary = found.summary
    click.echo(f"State {summary.state}, {summary.members} member(s), total lag {_lag(summary)}.\n")
    print_table(
        ("topic", "partition", "committed", "last-stable", "high-watermark", "lag", "client-id"),
        (
            (
                one.topic,
                one.partition,
                one.committed_offset,
                one.last_stable_offset,
                one.high_watermark,
                one.lag,
                one.client_id,
            )
            for one in found.partitions
        ),
        empty="No offsets and no assignments.",
    )
    if found.members:
        click.echo()
        print_table(
            ("member-id", "client-id", "host", "partitions"),
            ((one.member_id, one.client_id, one.host, len(one.partitions)) for one in found.members),
        )
    for topic in sorted({one.topic for one in found.partitions if one.stuck}):
        click.echo(f"\nAn open transaction holds this group back. Run: sealog txn why {topic}")


def _lag(summary: groups.GroupSummary) -> int | str:
    if summary.lag_is_complete:
        return summary.lag
    return f">={summary.lag} (incomplete)" if summary.lag else "unknown"


@group.command()
@click.argument("name")
@target_option
@click.option("-t", "--topic", "topics", multiple=True, help="Repeatable.  [default: the group's topics]")
@partitions_option
@dry_run_option
@yes_option
@json_option
@admin_command
async def seek(
    client: Client,
    name: str,
    target: str,
    topics: Sequence[str],
    partitions: Sequence[int],
    dry_run: bool,
    yes: bool,
    as_json: bool,
) -> None:
    """Reset the committed offsets of the consumer group NAME, after a preview. Its consumers must be stopped."""
    await _move(
        client, name, await plan_seek(client, name, target, topics, partitions), dry_run, yes, as_json
    )


@group.command()
@click.argument("name")
@click.option("-t", "--topic", required=True, help="The record's topic.")
@click.option("-p", "--partition", type=click.IntRange(min=0), required=True, help="The record's partition.")
@click.option(
    "-o", "--offset", type=click.IntRange(min=0), help="[default: the next record that the group would get]"
)
@dry_run_option
@yes_option
@json_option
@decoding_command
async def skip(
    client: Client,
    name: str,
    topic: str,
    partition: int,
    offset: int | None,
    scanner: Scanner,
    dry_run: bool,
    yes: bool,
    as_json: bool,
) -> None:
    """Move the consumer group NAME past one record, after showing it. Its consumers must be stopped."""
    plan = await plan_skip(client, scanner, name, TopicPartition(topic, partition), offset)
    if not as_json:
        click.echo(describe_record(plan.record))
    if plan.also_skipped:
        click.echo(
            f"Warning: this also skips the {counted(plan.also_skipped, 'offset')} before the record.\n",
            err=True,
        )
    await _move(client, name, [plan.move], dry_run, yes, as_json)


async def _move(
    client: Client, name: str, moves: Sequence[Move], dry_run: bool, yes: bool, as_json: bool
) -> None:
    if not as_json:
        print_table(("topic", "partition", "committed", "new-offset", "new-lag"), map(astuple, moves))
    if not dry_run:
        confirm(f"Move {len(moves)} offset(s) of group {name}?", yes)
        await move_group(client, name, moves)
    report(as_json, moves, "Nothing was changed." if dry_run else f"Moved {len(moves)} offset(s).")


@group.command()
@click.argument("name")
@yes_option
@json_option
@admin_command
async def delete(client: Client, name: str, yes: bool, as_json: bool) -> None:
    """Delete the consumer group NAME and its offsets. Its consumers must be stopped."""
    confirm(f"Delete group {name} and its committed offsets?", yes)
    await groups.delete_group(client, name)
    report(as_json, {"deleted": name}, f"Deleted group {name}.")
