"""`sealog txn`: list, describe and abort transactions, and find the one that blocks a topic's consumers."""

from __future__ import annotations

import shlex
from collections.abc import Iterable

import click

from broker.admin import transactions
from broker.cli.admin.common import (
    EXIT_REFUSED,
    confirm,
    duration,
    json_option,
    print_json,
    print_table,
    printable,
    report,
    yes_option,
)
from broker.cli.connect import admin_command
from wire.admin.inspection import DescribeTransactions, OpenTransaction
from wire.client.routing import Client

SHOWN_OUTCOMES = 10


@click.group()
def txn() -> None:
    """Inspect and abort transactions."""


def _times_out(one: OpenTransaction, now_ms: int) -> str:
    return "never" if one.deadline_ms is None else f"in {duration(one.deadline_ms - now_ms)}"


def _print_wait(one: OpenTransaction) -> None:
    if one.state == "preparing":
        click.echo(
            "\n" + printable(f"The commit of {one.transactional_id} waits for {transactions.awaited(one)}.")
        )
    if one.must_wait:
        click.echo(f"It cannot be aborted, because {one.must_wait}. Run: sealog cluster status")


def _print_open(found: Iterable[OpenTransaction], now_ms: int) -> None:
    print_table(
        ("transactional-id", "state", "producer", "epoch", "age", "times-out", "partitions", "topics"),
        (
            (
                one.transactional_id,
                f"{one.state} (stuck)" if one.is_stuck else one.state,
                one.producer_id,
                one.producer_epoch,
                duration(now_ms - one.started_ms),
                _times_out(one, now_ms),
                len(one.partitions),
                ",".join(sorted({topic for topic, _ in one.partitions})),
            )
            for one in found
        ),
        empty="No open transaction.",
    )


@txn.command("list")
@json_option
@admin_command
async def list_(client: Client, as_json: bool) -> None:
    """List the open transactions, oldest first."""
    found = await transactions.list_transactions(client)
    if as_json:
        print_json(found.open)
        return
    _print_open(found.open, found.now_ms)
    if found.open_count > len(found.open):
        click.echo(f"... and {found.open_count - len(found.open)} younger ones")


@txn.command()
@click.argument("transactional_id")
@json_option
@admin_command
async def describe(client: Client, transactional_id: str, as_json: bool) -> None:
    """Show the open transaction and the recent outcomes of TRANSACTIONAL_ID."""
    found = await transactions.list_transactions(
        client, DescribeTransactions(transactional_id=transactional_id)
    )
    if as_json:
        print_json(found)
        return
    _print_open(found.open, found.now_ms)
    for one in found.open:
        click.echo(
            f"\nPartitions: {', '.join(f'{topic}-{index}' for topic, index in one.partitions) or 'none'}"
        )
        if one.groups:
            click.echo(printable(f"Commits offsets of: {', '.join(one.groups)}"))
        _print_wait(one)
        if one.member_of is not None:
            click.echo(printable(f"Member of batch {one.member_of.batch} of sink {one.member_of.sink}"))
    click.echo()
    print_table(
        ("ended", "outcome", "lasted", "partitions"),
        (
            (
                f"{duration(found.now_ms - one.finished_ms)} ago",
                f"aborted ({one.abort_cause})" if one.abort_cause else "committed",
                duration(one.finished_ms - one.started_ms),
                one.partitions,
            )
            for one in found.finished[:SHOWN_OUTCOMES]
        ),
        empty="No recent outcomes.",
    )


@txn.command()
@click.argument("transactional_id")
@yes_option
@json_option
@admin_command
async def abort(client: Client, transactional_id: str, yes: bool, as_json: bool) -> None:
    """Abort the open transaction of TRANSACTIONAL_ID and fence its producer.

    An application that commits later without rewriting the records, such as Flink after a checkpoint, loses them.
    """
    found = await transactions.list_transactions(
        client, DescribeTransactions(transactional_id=transactional_id)
    )
    if not found.open:
        raise click.ClickException(f"transactional id {transactional_id!r} has no open transaction")
    one = found.open[0]
    others = f", and all of batch {one.member_of.batch} of sink {one.member_of.sink}" if one.member_of else ""
    confirm(
        f"Abort the transaction of {transactional_id}, open for {duration(found.now_ms - one.started_ms)}, and "
        f"discard its records in {len(one.partitions)} partition(s){others}?",
        yes,
    )
    aborted = await transactions.abort_transaction(client, transactional_id, one.sequence)
    report(as_json, aborted, f"Aborted the transaction of {transactional_id}.")


@txn.command()
@click.argument("topic")
@click.option("-p", "--partition", type=click.IntRange(min=0), help="Only this partition.")
@json_option
@admin_command
async def why(client: Client, topic: str, partition: int | None, as_json: bool) -> int:
    """Explain what blocks read_committed consumers of TOPIC.

    Exits with 1 unless all partitions have a leader and their transactions are younger than transaction_stuck_ms.
    """
    found = await transactions.why_stuck(client, topic, partition)
    suspects = [
        one.transaction for one in found.blocked if one.transaction is None or one.transaction.is_stuck
    ]
    exit_code = EXIT_REFUSED if suspects or found.unavailable else 0
    if as_json:
        print_json(found)
        return exit_code
    print_table(
        ("partition", "last-stable", "held-back", "transactional-id", "producer", "age", "times-out"),
        (
            (
                one.partition,
                one.last_stable_offset,
                one.high_watermark - one.last_stable_offset,
                one.transaction.transactional_id if one.transaction else "(hidden or being decided)",
                one.producer_id,
                one.transaction and duration(found.now_ms - one.transaction.started_ms),
                one.transaction and _times_out(one.transaction, found.now_ms),
            )
            for one in found.blocked
        ),
        empty=f"No transaction blocks {topic}.",
    )
    if found.blocked_count > len(found.blocked):
        click.echo(f"... and {found.blocked_count - len(found.blocked)} more partitions")
    if found.blocked and not suspects:
        click.echo("\nNone of these is stuck: each is younger than transaction_stuck_ms.")
    for one in dict.fromkeys(one.transaction for one in found.blocked if one.transaction is not None):
        _print_wait(one)
    for name in sorted({one.transactional_id for one in suspects if one is not None and not one.must_wait}):
        click.echo("\n" + printable(f"If its producer is gone, run: sealog txn abort {shlex.quote(name)}"))
    if found.unavailable:
        click.echo(f"\nNo leader answers for partition {found.unavailable}. Run: sealog cluster status")
    return exit_code
