"""`sealog layout`, `split`, `merge` and `seal`: inspect and change the ranges of a topic."""

from __future__ import annotations

import shutil
from typing import Final

import click

from broker.cli.admin.common import (
    json_option,
    print_json,
    report,
)
from broker.cli.client import LayoutClient
from broker.cli.connect import ask, server_option
from broker.cli.layout_render import draw, plan
from wire.admin.layouts import Response
from wire.errors import ErrorCode, KafkaError

RETRY_S: Final = 10.0
"""How long closed connections are retried. All of these requests are idempotent."""


@click.command()
@server_option
@click.argument("topic")
@click.option(
    "--plan",
    "show_plan",
    is_flag=True,
    help="Show only the splits and merges that the policy recommends, and why.",
)
@json_option
def layout(bootstrap_server: str, topic: str, show_plan: bool, as_json: bool) -> None:
    """Draw the segments of TOPIC: its ranges over time, with states, sizes and open transactions."""
    response = ask(LayoutClient, bootstrap_server, lambda client: client.describe(topic), retry_s=RETRY_S)
    if as_json:
        fields = ("ranges", "segments", "advice", "progress")
        print_json(response.advice if show_plan else {name: getattr(response, name) for name in fields})
        return
    width = shutil.get_terminal_size((120, 40)).columns
    for line in plan(response) if show_plan else draw(topic, response, width):
        click.echo(line)


@click.command()
@server_option
@click.argument("topic")
@click.option("--at", metavar="P[,P...]", help="The partitions at which new ranges begin.")
@click.option(
    "--into", metavar="N", type=click.IntRange(min=2), help="Split every range of the topic into N."
)
@json_option
def split(bootstrap_server: str, topic: str, at: str | None, into: int | None, as_json: bool) -> None:
    """Split ranges of TOPIC while it is in use. Clients keep running; their writes may be delayed briefly."""
    if (at is None) == (into is None):
        raise click.UsageError("give either --at or --into")

    def call(client: LayoutClient) -> Response:
        if at is not None:
            return client.split(topic, _numbers(at))
        assert into is not None
        starts = []
        for first, last in client.describe(topic).ranges:
            count = last - first + 1
            starts += [first + part * count // into for part in range(1, into) if part * count // into]
        return client.split(topic, sorted(set(starts)) or [0])

    _report_ranges(ask(LayoutClient, bootstrap_server, call, retry_s=RETRY_S), as_json)


@click.command()
@server_option
@click.argument("topic")
@click.option(
    "--range", "span", metavar="FIRST-LAST", required=True, help="Partitions of neighbouring ranges."
)
@json_option
def merge(bootstrap_server: str, topic: str, span: str, as_json: bool) -> None:
    """Merge neighbouring ranges of TOPIC into one while it is in use.

    If the ranges are on different nodes, their replicas are moved first. The merge continues if this command is
    interrupted. To cancel it, split at one of its partitions.
    """
    first, dash, last = span.partition("-")
    if not dash or not first.isdigit() or not last.isdigit():
        raise click.BadParameter(f"{span!r} is not FIRST-LAST", param_hint="--range")

    def call(client: LayoutClient) -> Response:
        """Repeat the request until the merge is done, since moving replicas may take long."""
        while True:
            try:
                return client.merge(topic, int(first), int(last))
            except KafkaError as error:
                if error.code is not ErrorCode.request_timed_out:
                    raise
                click.echo(f"still in progress: {error.message}", err=True)

    _report_ranges(ask(LayoutClient, bootstrap_server, call, retry_s=RETRY_S), as_json)


@click.command()
@server_option
@click.argument("topic")
@click.option(
    "--partition", metavar="P", type=click.IntRange(min=0), help="Only the range of this partition."
)
@json_option
def seal(bootstrap_server: str, topic: str, partition: int | None, as_json: bool) -> None:
    """Seal the active segments of TOPIC and start new ones. Open transactions are not affected."""

    def call(client: LayoutClient) -> Response:
        partitions = (
            [partition] if partition is not None else [first for first, _ in client.describe(topic).ranges]
        )
        responses = [client.seal(topic, one) for one in partitions]
        return next((one for one in responses if one.changed), responses[0])

    response = ask(LayoutClient, bootstrap_server, call, retry_s=RETRY_S)
    text = "sealed" if response.changed else "nothing to seal: the active segments are empty"
    report(as_json, {"changed": response.changed}, text)


def _numbers(text: str) -> list[int]:
    parts = text.split(",")
    if not all(part.strip().isdigit() for part in parts):
        raise click.BadParameter(f"{text!r} is not P[,P...]", param_hint="--at")
    return [int(part) for part in parts]


def _report_ranges(response: Response, as_json: bool) -> None:
    ranges = ", ".join(str(first) if first == last else f"{first}-{last}" for first, last in response.ranges)
    text = f"{'now' if response.changed else 'already'}: {ranges}"
    report(as_json, {"changed": response.changed, "ranges": response.ranges}, text)
