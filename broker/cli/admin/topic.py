"""`sealog topic`: create, list, describe, alter and delete topics, and delete their records."""

from __future__ import annotations

from collections.abc import Sequence

import click

from broker.admin import seek, topics
from broker.cli.admin.common import (
    confirm,
    dry_run_option,
    json_option,
    partitions_option,
    print_json,
    print_table,
    report,
    yes_option,
)
from broker.cli.admin.records import consume, produce, search
from broker.cli.connect import admin_command
from wire.admin import layouts
from wire.client.routing import Client


def parse_settings(_context: click.Context, _option: click.Parameter, pairs: Sequence[str]) -> dict[str, str]:
    """The Click callback of a repeatable NAME=VALUE option."""
    for pair in pairs:
        if "=" not in pair:
            raise click.BadParameter(f"{pair!r} is not NAME=VALUE")
    return {name: value for name, _, value in (pair.partition("=") for pair in pairs)}


_count = click.IntRange(1, (1 << 15) - 1)


@click.group(commands=[produce, consume, search])
def topic() -> None:
    """Manage topics, and produce, consume and search records."""


@topic.command()
@click.argument("name")
@click.option("-p", "--partitions", type=_count, help="[default: the broker's num_partitions]")
@click.option("-r", "--replicas", type=_count, help="[default: the broker's default_replication_factor]")
@click.option(
    "-c", "--config", multiple=True, metavar="NAME=VALUE", callback=parse_settings, help="A topic setting."
)
@json_option
@admin_command
async def create(
    client: Client,
    name: str,
    partitions: int | None,
    replicas: int | None,
    config: dict[str, str],
    as_json: bool,
) -> None:
    """Create the topic NAME."""
    await client.create_topic(name, partitions or -1, replicas or -1, config)
    report(as_json, {"created": name}, f"Created topic {name}.")


@topic.command("list")
@json_option
@admin_command
async def list_(client: Client, as_json: bool) -> None:
    """List topics."""
    found = await topics.list_topics(client)
    if as_json:
        print_json(found)
        return
    print_table(
        ("name", "partitions", "replicas", "offsets", "held-back", "bytes", "status"),
        (
            (
                one.name,
                one.partitions,
                one.replication_factor,
                one.offsets,
                one.unstable_offsets,
                one.size_bytes,
                _status(one),
            )
            for one in found
        ),
        empty="No topics.",
    )


def _status(one: topics.TopicSummary) -> str:
    if one.leaderless:
        return f"{one.leaderless} without a leader"
    if one.stuck:
        return "stuck transaction"
    if one.under_replicated:
        return f"{one.under_replicated} under-replicated"
    return "open transaction" if one.stuck is None else "healthy"


@topic.command()
@click.argument("name")
@click.option(
    "-a", "--all", "every_setting", is_flag=True, help="Also show the settings that have their default."
)
@json_option
@admin_command
async def describe(client: Client, name: str, every_setting: bool, as_json: bool) -> None:
    """Show the partitions and settings of the topic NAME."""
    found = await topics.describe_topic(client, name)
    if as_json:
        print_json(found)
        return
    is_tiered = any(one.uploaded_offset is not None for one in found.partitions)
    starts = ("log-start", "local-start", "uploaded") if is_tiered else ("log-start",)
    print_table(
        ("partition", "leader", "replicas", "in-sync", *starts, "last-stable", "high-watermark", "bytes"),
        (
            (
                one.partition,
                one.leader if one.leader >= 0 else None,
                ",".join(map(str, one.replicas)),
                ",".join(map(str, one.in_sync)),
                one.log_start_offset,
                *((one.local_start_offset, one.uploaded_offset) if is_tiered else ()),
                one.last_stable_offset,
                one.high_watermark,
                one.size_bytes,
            )
            for one in found.partitions
        ),
    )
    click.echo()
    shown = (one for one in found.settings if every_setting or not one.is_default)
    print_table(
        ("setting", "value", "source"),
        ((one.name, one.value, "default" if one.is_default else "topic") for one in shown),
        empty="All settings have their defaults (--all shows them).",
    )


@topic.command()
@click.argument("name")
@click.option(
    "--set", "values", multiple=True, metavar="NAME=VALUE", callback=parse_settings, help="Change a setting."
)
@click.option("--unset", multiple=True, metavar="NAME", help="Restore a setting's default.")
@click.option("-p", "--partitions", type=_count, help="Grow to this many. Keys then map to other partitions.")
@click.option(
    "-r", "--replicas", type=_count, help="Change the replication factor. Replicas move in the background."
)
@json_option
@admin_command
async def alter(
    client: Client,
    name: str,
    values: dict[str, str],
    unset: Sequence[str],
    partitions: int | None,
    replicas: int | None,
    as_json: bool,
) -> None:
    """Change the settings, the partition count or the replication factor of the topic NAME."""
    if not (values or unset or partitions or replicas):
        raise click.UsageError("give --set, --unset, --partitions or --replicas")
    if values or unset:
        await topics.alter_settings(client, name, {**dict.fromkeys(unset), **values})
    if partitions:
        await topics.add_partitions(client, name, partitions)
    if replicas:
        await topics.layout(client, layouts.Replicate(topic=name, factor=replicas))
    report(as_json, {"altered": name}, f"Altered topic {name}.")


@topic.command()
@click.argument("name")
@yes_option
@json_option
@admin_command
async def delete(client: Client, name: str, yes: bool, as_json: bool) -> None:
    """Delete the topic NAME and all its records."""
    partitions = (await client.existing(name)).partitions(name)
    confirm(f"Delete topic {name} and the records of its {len(partitions)} partition(s)?", yes)
    await topics.delete_topic(client, name)
    report(as_json, {"deleted": name}, f"Deleted topic {name}.")


@topic.command("delete-records")
@click.argument("name")
@click.option(
    "--before",
    required=True,
    metavar="end|OFFSET|TIME",
    help="The new log start: the last stable offset, an offset, an ISO 8601 time, or an age such as 7d.",
)
@partitions_option
@dry_run_option
@yes_option
@json_option
@admin_command
async def delete_records(
    client: Client, name: str, before: str, partitions: Sequence[int], dry_run: bool, yes: bool, as_json: bool
) -> None:
    """Delete the oldest records of the topic NAME. Shows a preview first."""
    moves = await seek.plan_deletion(client, name, before, partitions)
    rows = [
        (one.partition, one.current, one.offset, one.offset - (one.current or 0), one.remaining)
        for one in moves
    ]
    if not as_json:
        print_table(("partition", "log-start", "new-log-start", "deleted", "kept"), rows)
    total = sum(row[3] for row in rows)
    if not dry_run:
        confirm(f"Delete {total} offset(s) of {name}? This cannot be undone.", yes)
        await seek.delete_records(client, {one.at: one.offset for one in moves})
    report(as_json, moves, "Nothing was changed." if dry_run else f"Deleted {total} offset(s) of {name}.")
