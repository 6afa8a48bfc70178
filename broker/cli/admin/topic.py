"""`sealog topic`: create, list, describe, alter and delete topics, and produce and consume records."""

from __future__ import annotations

import asyncio
import itertools
import os
import sys
import time
from collections import defaultdict
from collections.abc import Iterator, Sequence
from typing import Final

import click
import msgspec

from broker.admin import records, topics
from broker.admin.offsets import list_offsets
from broker.cli.admin.common import confirm, json_option, print_json, print_table, report, yes_option
from broker.cli.connect import admin_command
from wire.admin import layouts
from wire.client.routing import Client
from wire.records.encoding import Record
from wire.records.partitioner import partition_for_key

READ_BYTES: Final = 64 << 10
"""How much of standard input goes into one round of batches."""
PAGE_RECORDS: Final = 5_000
POLL_S: Final = 0.2


def parse_settings(_context: click.Context, _option: click.Parameter, pairs: Sequence[str]) -> dict[str, str]:
    """The Click callback of a repeatable NAME=VALUE option."""
    for pair in pairs:
        if "=" not in pair:
            raise click.BadParameter(f"{pair!r} is not NAME=VALUE")
    return {name: value for name, _, value in (pair.partition("=") for pair in pairs)}


_count = click.IntRange(1, (1 << 15) - 1)
_partition_option = click.option(
    "-p", "--partition", type=click.IntRange(0, (1 << 31) - 1), help="Only this partition."
)


@click.group()
def topic() -> None:
    """Manage topics, and produce and consume records."""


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
        ("name", "partitions", "replicas", "offsets", "held-back", "bytes", "leaderless"),
        (
            (
                one.name,
                one.partitions,
                one.replication_factor,
                one.offsets,
                one.unstable_offsets,
                one.size_bytes,
                one.leaderless,
            )
            for one in found
        ),
        empty="No topics.",
    )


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


@topic.command()
@click.argument("name")
@_partition_option
@click.option(
    "-K", "--key-separator", metavar="TEXT", help="The part of each line before this is the record's key."
)
@json_option
@admin_command
async def produce(
    client: Client, name: str, partition: int | None, key_separator: str | None, as_json: bool
) -> None:
    """Write each line of standard input to the topic NAME as a record.

    Keys choose the partition as in Kafka's Java client.
    """
    count = len((await client.existing(name)).partitions(name))
    written = 0
    for sticky, lines in zip(itertools.cycle(range(count)), _line_groups(), strict=False):
        batches: dict[int, list[Record]] = defaultdict(list)
        for line in lines:
            before, found, after = (
                line.partition(os.fsencode(key_separator)) if key_separator else (line, b"", b"")
            )
            key, value = (before, after) if found else (None, line)
            default = sticky if key is None else partition_for_key(key, count)
            record = Record(key, value, timestamp=time.time_ns() // 1_000_000)
            batches[default if partition is None else partition].append(record)
        for index, batch in batches.items():
            await records.produce(client, name, index, batch)
        written += len(lines)
    report(as_json, {"topic": name, "records": written}, f"Wrote {written} record(s) to {name}.")


def _line_groups() -> Iterator[list[bytes]]:
    """Yield the complete lines that are available, so that a typed line is sent at once and a file in batches."""
    rest = b""
    while chunk := sys.stdin.buffer.read1(READ_BYTES):  # type: ignore[union-attr]  # it is a BufferedReader
        *lines, rest = (rest + chunk).split(b"\n")
        if lines:
            yield lines
    if rest:
        yield [rest]


@topic.command()
@click.argument("name")
@_partition_option
@click.option(
    "-o", "--offset", default="start", show_default=True, metavar="start|end|N", help="Where to begin."
)
@click.option("-n", "--count", type=click.IntRange(min=1), help="Stop after this many records.")
@click.option("-f", "--follow", is_flag=True, help="Wait for new records instead of stopping at the end.")
@click.option("--uncommitted", is_flag=True, help="Include aborted and undecided records.")
@click.option(
    "--json", "as_json", is_flag=True, help="Print one object per record, with key, headers and outcome."
)
@admin_command
async def consume(
    client: Client,
    name: str,
    partition: int | None,
    offset: str,
    count: int | None,
    follow: bool,
    uncommitted: bool,
    as_json: bool,
) -> None:
    """Print the values of the topic NAME, one per line. Joins no group and commits no offsets."""
    if offset not in ("start", "end") and not offset.isdecimal():
        raise click.BadParameter(f"{offset!r} is not start, end or an offset", param_hint="--offset")
    metadata = await client.existing(name)
    indexes = range(len(metadata.partitions(name))) if partition is None else [partition]
    positions: dict[int, int] = {}
    ends: dict[int, int] = {}
    for index in indexes:
        page = await records.read_page(client, name, index, None, 0)
        ends[index] = page.high_watermark if uncommitted else page.last_stable_offset
        start = {"start": 0, "end": ends[index]}[offset] if not offset.isdecimal() else int(offset)
        positions[index] = max(start, page.log_start_offset)
    printed = 0
    while True:
        for index in indexes:
            while positions[index] < ends[index]:
                page = await records.read_page(client, name, index, positions[index], PAGE_RECORDS)
                for message in page.messages:
                    if message.offset < ends[index] and (uncommitted or message.outcome != "aborted"):
                        _print_message(index, message, as_json)
                        printed += 1
                        if printed == count:
                            return
                if page.next_offset <= positions[index]:
                    break
                positions[index] = min(page.next_offset, ends[index])
        if not follow:
            return
        await asyncio.sleep(POLL_S)
        metadata = await client.existing(name)
        latest = await list_offsets(client, metadata, metadata.leaders, read_committed=not uncommitted)
        ends |= {index: end for (_, index), end in latest.items()}


def _print_message(partition: int, message: records.Message, as_json: bool) -> None:
    if not as_json:
        click.echo(message.value or b"")
        return

    def text(data: bytes | None) -> str | None:
        return None if data is None else data.decode(errors="backslashreplace")

    fields = {"partition": partition, **msgspec.structs.asdict(message)}
    headers = [(name, text(value)) for name, value in message.headers]
    click.echo(
        msgspec.json.encode(
            fields | {"key": text(message.key), "value": text(message.value), "headers": headers}
        )
    )
