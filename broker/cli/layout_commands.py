"""`sealog layout`, `split`, `merge` and `seal`: inspect and change the ranges of a topic."""

from __future__ import annotations

import shutil

import click

from broker.admin import topics
from broker.cli.admin.common import json_option, print_json, report
from broker.cli.connect import admin_command
from broker.cli.layout_render import draw, plan
from wire.admin.layouts import Describe, Merge, Response, Seal, Split
from wire.client.routing import Client
from wire.errors import ErrorCode, KafkaError


@click.command()
@click.argument("topic")
@click.option(
    "--plan",
    "show_plan",
    is_flag=True,
    help="Show only the splits and merges that the policy recommends, and why.",
)
@json_option
@admin_command
async def layout(client: Client, topic: str, show_plan: bool, as_json: bool) -> None:
    """Draw the segments of TOPIC: its ranges over time, with states, sizes and open transactions."""
    response = await topics.layout(client, Describe(topic=topic))
    if as_json:
        fields = ("ranges", "segments", "advice", "progress")
        print_json(response.advice if show_plan else {name: getattr(response, name) for name in fields})
        return
    width = shutil.get_terminal_size((120, 40)).columns
    for line in plan(response) if show_plan else draw(topic, response, width):
        click.echo(line)


@click.command()
@click.argument("topic")
@click.option("--at", metavar="P[,P...]", help="The partitions at which new ranges begin.")
@click.option(
    "--into", metavar="N", type=click.IntRange(min=2), help="Split every range of the topic into N."
)
@json_option
@admin_command
async def split(client: Client, topic: str, at: str | None, into: int | None, as_json: bool) -> None:
    """Split ranges of TOPIC while it is in use. Clients keep running; their writes may be delayed briefly."""
    if (at is None) == (into is None):
        raise click.UsageError("give either --at or --into")
    starts = _numbers(at) if at is not None else []
    if into is not None:
        for first, last in (await topics.layout(client, Describe(topic=topic))).ranges:
            count = last - first + 1
            starts += sorted({first + part * count // into for part in range(into)} - {first})
    _report_ranges(await topics.layout(client, Split(topic=topic, at=tuple(starts or [0]))), as_json)


@click.command()
@click.argument("topic")
@click.option(
    "--range", "span", metavar="FIRST-LAST", required=True, help="Partitions of neighbouring ranges."
)
@json_option
@admin_command
async def merge(client: Client, topic: str, span: str, as_json: bool) -> None:
    """Merge neighbouring ranges of TOPIC into one while it is in use.

    If the ranges are on different nodes, their replicas are moved first. The merge continues if this command is
    interrupted. To cancel it, split at one of its partitions.
    """
    first, dash, last = span.partition("-")
    if not dash or not first.isdigit() or not last.isdigit():
        raise click.BadParameter(f"{span!r} is not FIRST-LAST", param_hint="--range")
    while True:  # Moving the replicas may take longer than one request.
        try:
            response = await topics.layout(client, Merge(topic=topic, first=int(first), last=int(last)))
            break
        except KafkaError as error:
            if error.code is not ErrorCode.request_timed_out:
                raise
            click.echo(f"still in progress: {error.message}", err=True)
    _report_ranges(response, as_json)


@click.command()
@click.argument("topic")
@click.option(
    "--partition", metavar="P", type=click.IntRange(min=0), help="Only the range of this partition."
)
@json_option
@admin_command
async def seal(client: Client, topic: str, partition: int | None, as_json: bool) -> None:
    """Seal the active segments of TOPIC and start new ones. Open transactions are not affected."""
    if partition is not None:
        partitions = [partition]
    else:
        partitions = [first for first, _ in (await topics.layout(client, Describe(topic=topic))).ranges]
    changed = False
    for one in partitions:
        changed |= (await topics.layout(client, Seal(topic=topic, partition=one))).changed
    text = "sealed" if changed else "nothing to seal: the active segments are empty"
    report(as_json, {"changed": changed}, text)


def _numbers(text: str) -> list[int]:
    parts = text.split(",")
    if not all(part.strip().isdigit() for part in parts):
        raise click.BadParameter(f"{text!r} is not P[,P...]", param_hint="--at")
    return [int(part) for part in parts]


def _report_ranges(response: Response, as_json: bool) -> None:
    ranges = ", ".join(str(first) if first == last else f"{first}-{last}" for first, last in response.ranges)
    text = f"{'now' if response.changed else 'already'}: {ranges}"
    report(as_json, {"changed": response.changed, "ranges": response.ranges}, text)
