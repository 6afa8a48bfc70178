"""`sealog topic produce`, `consume` and `search`."""

from __future__ import annotations

import asyncio
import functools
import itertools
import os
import sys
import time
from collections import Counter, defaultdict, deque
from collections.abc import Awaitable, Callable, Iterator, Sequence
from contextlib import suppress
from datetime import UTC, datetime
from typing import Any, Final

import click
import msgspec
from rich.console import Console
from rich.progress import Progress

from broker.admin import records
from broker.admin.offsets import list_offsets
from broker.admin.scan import NO_REGISTRY, Filter, Message, Scanner, readable
from broker.admin.scan_process import command_scanner
from broker.admin.seek import parse_time
from broker.cli.admin.common import (
    EXIT_REFUSED,
    counted,
    json_option,
    printable,
    report,
)
from broker.cli.connect import admin_command
from broker.config.broker_config import SchemaRegistryConfig
from wire.client.routing import Client
from wire.records.encoding import Record
from wire.records.partitioner import partition_for_key

READ_BYTES: Final = 64 << 10
"""How much of standard input goes into one round of batches."""
PAGE_RECORDS: Final = 5_000
POLL_S: Final = 0.2


_partition_option = click.option(
    "-p", "--partition", type=click.IntRange(0, (1 << 31) - 1), help="Only this partition."
)


def decoding_command(operation: Callable[..., Awaitable[int | None]]) -> Callable[..., None]:
    """Like `admin_command`, with the option --schema-registry. The operation also gets a `scanner`."""

    @click.option(
        "--schema-registry",
        "url",
        metavar="URL",
        envvar="SEALOG_SCHEMA_REGISTRY_URL",
        show_envvar=True,
        help="Decode Avro and Protobuf with this registry. Also reads SEALOG_SCHEMA_REGISTRY_USERNAME, _PASSWORD and "
        "_CA_FILE.",
    )
    @admin_command
    @functools.wraps(operation)
    async def run(client: Client, url: str | None, **options: Any) -> int | None:
        login = {
            name: os.environ.get(f"SEALOG_SCHEMA_REGISTRY_{name.upper()}", "")
            for name in ("username", "password", "ca_file")
        }
        try:
            registry = SchemaRegistryConfig(url=url or "", **login).settings()
        except ValueError as error:
            raise click.BadParameter(str(error), param_hint="--schema-registry") from error
        async with command_scanner(registry) as scanner:
            return await operation(client, scanner=scanner, **options)

    return run


def _parse_time(_context: click.Context, _option: click.Parameter, text: str | None) -> int | None:
    try:
        return None if text is None else parse_time(text)
    except ValueError:
        raise click.BadParameter(f"{text!r} is not an ISO 8601 time or an age such as 15m") from None


@click.command()
@click.argument("name")
@_partition_option
@click.option(
    "-K", "--key-separator", metavar="TEXT", help="The part of each line before this is the record's key."
)
@click.option(
    "-H", "--header", "headers", multiple=True, metavar="NAME=VALUE", help="A header for every record."
)
@click.option("-Z", "--tombstones", is_flag=True, help="Write an empty value as null.")
@json_option
@admin_command
async def produce(
    client: Client,
    name: str,
    partition: int | None,
    key_separator: str | None,
    headers: Sequence[str],
    tombstones: bool,
    as_json: bool,
) -> None:
    """Write each line of standard input to the topic NAME as a record.

    Keys choose the partition as in Kafka's Java client.
    """
    count = len((await client.existing(name)).partitions(name))
    pairs = [(header, os.fsencode(text)) for header, _, text in (one.partition("=") for one in headers)]
    written = 0
    for sticky, lines in zip(itertools.cycle(range(count)), _line_groups(), strict=False):
        batches: dict[int, list[Record]] = defaultdict(list)
        for line in lines:
            before, found, after = (
                line.partition(os.fsencode(key_separator)) if key_separator else (line, b"", b"")
            )
            key, value = (before, after) if found else (None, line)
            default = sticky if key is None else partition_for_key(key, count)
            record = Record(
                key, None if tombstones and not value else value, pairs, time.time_ns() // 1_000_000
            )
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


@click.command()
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
@decoding_command
async def consume(
    client: Client,
    name: str,
    partition: int | None,
    offset: str,
    count: int | None,
    follow: bool,
    uncommitted: bool,
    scanner: Scanner,
    as_json: bool,
) -> None:
    """Print the values of the topic NAME, one per line. Joins no group and commits no offsets."""
    if offset not in ("start", "end") and not offset.isdecimal():
        raise click.BadParameter(f"{offset!r} is not start, end or an offset", param_hint="--offset")
    metadata = await client.existing(name)
    indexes = range(len(metadata.partitions(name))) if partition is None else [partition]
    reader = records.TopicReader(client, scanner, name)
    positions: dict[int, int] = {}
    ends: dict[int, int] = {}
    for index in indexes:
        page = await reader.page(index, None, 0)
        ends[index] = page.high_watermark if uncommitted else page.last_stable_offset
        start = {"start": 0, "end": ends[index]}[offset] if not offset.isdecimal() else int(offset)
        positions[index] = max(start, page.log_start_offset)
    printed = 0
    while True:
        for index in indexes:
            while positions[index] < ends[index]:
                page = await reader.page(index, positions[index], PAGE_RECORDS)
                for message in page.messages:
                    if message.offset < ends[index] and (uncommitted or message.outcome != "aborted"):
                        click.echo(_json_line(message) if as_json else _value(message))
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


def _value(message: Message) -> bytes | str:
    if (decoded := message.decoded_value) is not None and decoded.error != NO_REGISTRY:
        if decoded.json is not None:
            return decoded.json
        _warn(f"partition {message.partition}, offset {message.offset} is not decoded: {decoded.error}")
    return message.value or b""


@click.command()
@click.argument("name")
@click.option("-k", "--key", help="The whole key, a field of a decoded key, or a binary key as 0xHEX.")
@click.option("-H", "--header", metavar="NAME[=VALUE]", help="A header that the record has.")
@click.option("-t", "--text", help="Text in the key, the value or a header value, in any case.")
@click.option(
    "--since",
    "since_ms",
    metavar="TIME",
    callback=_parse_time,
    help="An ISO 8601 time, or an age such as 15m.",
)
@click.option(
    "--until", "until_ms", metavar="TIME", callback=_parse_time, help="Only records before this time."
)
@_partition_option
@click.option("-n", "--count", type=click.IntRange(min=1), help="Stop after this many matches.")
@click.option("--json", "as_json", is_flag=True, help="Print one object per record.")
@decoding_command
async def search(
    client: Client,
    name: str,
    partition: int | None,
    count: int | None,
    scanner: Scanner,
    as_json: bool,
    **conditions: Any,
) -> int:
    """Find the records of the topic NAME that meet all conditions. Ctrl-C stops the search.

    Aborted and undecided records are included and marked. Exits with 1 if nothing matches or a partition has no leader.
    """
    wanted = Filter(**conditions)
    plan = await records.find_spans(client, name, partition, wanted.since_ms)
    reader, spans = records.TopicReader(client, scanner, name), deque(plan.spans)
    total, searched, matches = sum(one.end - one.start for one in spans), 0, 0
    undecoded = Counter[str | None]()
    terminal = Console(stderr=True)
    with Progress(
        console=terminal, transient=True, redirect_stdout=False, disable=not terminal.is_terminal
    ) as progress:
        bar = progress.add_task(f"Searching {total:,} offsets", total=total)
        while spans and matches != count:
            span = spans.popleft()
            limit = min(count - matches, PAGE_RECORDS) if count else PAGE_RECORDS
            page = await reader.page(span.partition, span.start, limit, span.end, wanted)
            if page.messages:
                progress.live.stop()
                for message in page.messages:
                    click.echo(_json_line(message) if as_json else describe_record(message))
                progress.start()
            matches += len(page.messages)
            undecoded[page.decode_error] += page.undecoded
            searched += page.next_offset - span.start
            progress.update(bar, completed=searched)
            if page.next_offset < min(span.end, page.high_watermark):
                spans.append(records.Span(span.partition, page.next_offset, span.end))
    click.echo(f"Found {counted(matches, 'record')} in {searched:,} of {total:,} offsets.", err=True)
    if undecoded.total():
        reason = undecoded.most_common(1)[0][0]
        if reason == NO_REGISTRY:
            reason = "give --schema-registry to decode them"
        _warn(f"{undecoded.total():,} other record(s) name a schema but were searched as raw bytes: {reason}")
    if plan.unavailable:
        _warn(
            f"no leader answers for partition {', '.join(map(str, plan.unavailable))}, which was not searched"
        )
    return EXIT_REFUSED if plan.unavailable or not matches else 0


def _warn(text: str) -> None:
    click.echo(printable(f"Warning: {text}"), err=True)


def describe_record(message: Message) -> str:
    """A record on several lines, with JSON indented and control characters escaped."""
    when = f"timestamp {message.timestamp_ms}"
    with suppress(ValueError, OverflowError, OSError):  # A producer can send any number.
        when = datetime.fromtimestamp(message.timestamp_ms / 1000, UTC).isoformat(timespec="milliseconds")
    outcome = "" if message.outcome == "plain" else f", {message.outcome}"
    lines = [f"Partition {message.partition}, offset {message.offset}, {when}{outcome}"]
    for label, data, decoded in (
        ("key", message.key, message.decoded_key),
        *((f"header {name}", value, None) for name, value in message.headers),
        ("value", message.value, message.decoded_value),
    ):
        text = readable(data, decoded)
        parts = ["null" if text is None else text]
        with suppress(msgspec.DecodeError, RecursionError):  # It is not JSON.
            parts = msgspec.json.format(parts[0]).split("\n")
        schema = f" (schema {decoded.schema_id}, {decoded.error or decoded.format})" if decoded else ""
        lines += [f"  {label}{schema}: {parts[0]}", *(f"  {part}" for part in parts[1:])]
    return "".join(f"{printable(line)}\n" for line in lines)


def _json_line(message: Message) -> bytes:
    """A decoded key or value is embedded as JSON. Any other is a string."""
    fields = msgspec.structs.asdict(message)
    fields["headers"] = [(name, readable(value)) for name, value in message.headers]
    for name in ("key", "value"):
        decoded = fields.pop(f"decoded_{name}")
        fields[name] = msgspec.Raw(decoded.json) if decoded and decoded.json else readable(fields[name])
        if decoded is not None:
            fields[f"{name}_schema"] = {
                "id": decoded.schema_id,
                "format": decoded.format,
                "error": decoded.error,
            }
    return msgspec.json.encode(fields)
