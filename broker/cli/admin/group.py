"""`sealog group`: list, describe, seek and delete consumer groups."""

from __future__ import annotations

from collections.abc import Sequence
from datetime import datetime

import click

from broker.admin import groups
from broker.admin.offsets import list_offsets
from broker.cli.admin.common import confirm, json_option, print_json, print_table, report, yes_option
from broker.cli.connect import admin_command
from wire.client.metadata import EARLIEST, LATEST
from wire.client.routing import Client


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
        ((one.name, one.state, one.type, one.members, one.lag, ",".join(one.topics)) for one in found),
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
    click.echo(f"State {summary.state}, {summary.members} member(s), total lag {summary.lag}.\n")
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
    for topic in sorted({one.topic for one in found.partitions if one.blocked}):
        click.echo(f"\nAn open transaction holds this group back. Run: sealog txn why {topic}")


def _timestamp(target: str) -> int:
    if target in ("start", "end"):
        return EARLIEST if target == "start" else LATEST
    try:
        return max(int(datetime.fromisoformat(target).timestamp() * 1000), 0)
    except ValueError:
        raise click.BadParameter(
            f"{target!r} is not start, end or an ISO 8601 time", param_hint="--to"
        ) from None


@group.command()
@click.argument("name")
@click.option(
    "--to",
    "target",
    required=True,
    metavar="start|end|TIME",
    help="The log start, the last stable offset, or the first record at or after an ISO 8601 time.",
)
@click.option(
    "-t", "--topic", "topics", multiple=True, help="[default: the topics that the group has offsets for]"
)
@yes_option
@json_option
@admin_command
async def seek(
    client: Client, name: str, target: str, topics: Sequence[str], yes: bool, as_json: bool
) -> None:
    """Move the committed offsets of the consumer group NAME. Its consumers must be stopped."""
    timestamp = _timestamp(target)
    topics = topics or (await groups.describe_group(client, name)).summary.topics
    metadata = await client.existing(*topics)
    wanted = metadata.leaders
    # The end is read first: a record that arrives between the two look-ups is then not skipped.
    ends = await list_offsets(client, metadata, wanted, read_committed=True)
    found = await list_offsets(client, metadata, ends, timestamp, read_committed=True)
    if missing := [f"{topic}-{index}" for topic, index in wanted if (topic, index) not in found]:
        raise click.ClickException(f"no leader answers for {', '.join(missing)}; no offset was changed")
    offsets = {at: offset if offset >= 0 else ends[at] for at, offset in sorted(found.items())}
    rows = [(*at, offset) for at, offset in offsets.items()]
    if not as_json:
        print_table(
            ("topic", "partition", "new-offset"), rows, empty="The group has no offsets; name a --topic."
        )
    confirm(f"Move {len(offsets)} offset(s) of group {name}?", yes)
    await groups.commit_offsets(client, name, offsets)
    moved = [{"topic": topic, "partition": index, "offset": offset} for topic, index, offset in rows]
    report(as_json, moved, f"Moved {len(offsets)} offset(s).")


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
