"""`sealog backup` and `sealog restore`."""

from __future__ import annotations

from collections.abc import Iterable
from datetime import UTC, datetime
from uuid import uuid4

import click
from msgspec.structs import replace
from rich.console import Console
from rich.filesize import decimal
from rich.text import Text

from broker.admin import backups
from broker.cli.admin.common import (
    confirm,
    counted,
    duration,
    json_option,
    print_json,
    print_table,
    printable,
    report,
    yes_option,
)
from broker.cli.admin.topic import parse_settings
from broker.cli.connect import admin_command
from wire.admin.backups import (
    BackupInfo,
    CreateBackup,
    DeleteBackup,
    Progress,
    Request,
    Response,
    Restore,
    TopicRestore,
    VerifyBackup,
)
from wire.client.routing import Client


@click.group()
def backup() -> None:
    """Create, list, verify and delete backups in the cluster's object store."""


@backup.command()
@click.option(
    "--full", is_flag=True, help="Reuse nothing of earlier backups, for example after `verify` has failed."
)
@json_option
@admin_command
async def create(client: Client, full: bool, as_json: bool) -> None:
    """Back up all topics, consumer offsets, users, ACLs, quotas and settings, with whole transactions only.

    Clients keep running. The command returns when the backup is complete in remote_storage.url; the backup goes on if
    the command is interrupted. The oldest backups beyond the setting backup.keep are then deleted.
    """
    response = await _run(client, CreateBackup(token=uuid4(), full=full))
    (info,) = response.backups
    _warn(response.notices)
    text = (
        f"Created backup {info.id}: {_contents(info)}, of which {decimal(info.uploaded_bytes)} were uploaded."
    )
    report(as_json, info, text)


@backup.command("list")
@json_option
@admin_command
async def list_(client: Client, as_json: bool) -> None:
    """List the complete backups, oldest first, including those that other clusters have left in the store."""
    response = await backups.list_backups(client)
    if as_json:
        print_json(response.backups)
        return
    print_table(
        ("backup", "cluster", "as-of", "took", "topics", "groups", "size", "uploaded"),
        (
            (
                one.id,
                "this" if one.cluster_id == response.cluster_id else one.cluster_id,
                "damaged" if one.problem else _time(one.started_ms),
                duration(one.finished_ms - one.started_ms),
                one.topics,
                one.groups,
                decimal(one.size_bytes),
                decimal(one.uploaded_bytes),
            )
            for one in response.backups
        ),
        empty="The store has no backups. Create one with `sealog backup create`.",
    )
    _warn(one.problem for one in response.backups if one.problem)


@backup.command()
@click.argument("backup_id", metavar="[BACKUP]", default="")
@json_option
@admin_command
async def verify(client: Client, backup_id: str, as_json: bool) -> None:
    """Read all of BACKUP, by default the newest, and check its checksums. Exits with 1 if it is damaged."""
    (info,) = (await _run(client, VerifyBackup(token=uuid4(), backup=backup_id))).backups
    report(as_json, info, f"Backup {info.id} is intact: {_contents(info)}.")


@backup.command()
@click.argument("backup_id", metavar="BACKUP")
@yes_option
@json_option
@admin_command
async def delete(client: Client, backup_id: str, yes: bool, as_json: bool) -> None:
    """Delete BACKUP. Objects that it shares with other backups or with tiered topics stay."""
    if not backup_id:
        raise click.BadParameter("it is empty", param_hint="BACKUP")
    confirm(f"Delete backup {backup_id}?", yes)
    (info,) = (await _run(client, DeleteBackup(token=uuid4(), backup=backup_id))).backups
    report(as_json, info, f"Deleted backup {info.id}.")


@click.command()
@click.argument("topics", nargs=-1, metavar="[TOPIC]...")
@click.option(
    "--backup", "backup_id", metavar="BACKUP", default="", help="[default: the newest that has the topics]"
)
@click.option(
    "--from-tiered", is_flag=True, help="Restore what tiered storage has uploaded, and not a backup."
)
@click.option("--as", "new_name", metavar="NEW_NAME", help="Restore one topic under another name.")
@click.option(
    "--lost-ranges", is_flag=True, help="Rebuild the ranges of TOPIC that have lost all their replicas."
)
@click.option("--dry-run", is_flag=True, help="Check and show what would be restored, and change nothing.")
@click.option(
    "-r",
    "--replicas",
    type=click.IntRange(1, (1 << 15) - 1),
    help="[default: as before if the topic was replicated and there are enough nodes, else the cluster's default]",
)
@click.option(
    "-c",
    "--config",
    multiple=True,
    metavar="NAME=VALUE",
    callback=parse_settings,
    help="Override a topic setting.",
)
@yes_option
@json_option
@admin_command
async def restore(
    client: Client,
    topics: tuple[str, ...],
    backup_id: str,
    from_tiered: bool,
    new_name: str | None,
    lost_ranges: bool,
    dry_run: bool,
    replicas: int | None,
    config: dict[str, str],
    yes: bool,
    as_json: bool,
) -> None:
    """Restore a backup onto a new cluster, or some topics with their consumer offsets into a running one.

    Each TOPIC is a name, or a topic id in hexadecimal. The source is only read, and nothing is restored unless all its
    objects exist. Clients cannot use the topics until all are complete. After an interruption, run the command again.
    """
    if backup_id and from_tiered:
        raise click.UsageError("--backup and --from-tiered name different sources")
    if (new_name or lost_ranges) and len(topics) != 1:
        raise click.UsageError("--as and --lost-ranges need exactly one TOPIC")
    if lost_ranges and (new_name or replicas or config):
        raise click.UsageError("--lost-ranges keeps the topic's name, replication factor and settings")
    request = Restore(
        token=uuid4(),
        backup=backup_id,
        from_tiered=from_tiered,
        topics=topics,
        new_name=new_name,
        lost_ranges=lost_ranges,
        dry_run=True,
        replication_factor=replicas or -1,
        config=config,
    )
    response = await _run(client, request)
    notices = response.notices
    _warn(notices)
    info = response.backups[0] if response.backups else None
    source = (
        f"backup {info.id} of cluster {info.cluster_id}, as of {_time(info.started_ms)}"
        if info
        else "tiered storage"
    )
    if not dry_run:
        count = sum(one.state == "restorable" for one in response.topics)
        action = (
            f"Replace the lost ranges of {topics[0]}" if lost_ranges else f"Restore {counted(count, 'topic')}"
        )
        confirm(f"{action} from {source}?", yes)
        # A scheduled backup must not change the source that was confirmed.
        request = replace(request, backup=info.id if info else "", from_tiered=info is None)
        response = await _run(client, replace(request, token=uuid4(), dry_run=False))
    if as_json:
        print_json({"backup": info, "dry_run": dry_run, "topics": response.topics, "notices": notices})
    else:
        print_table(
            ("topic", "state", "partitions", "replicas", "offsets", "size"), map(_row, response.topics)
        )
        click.echo(printable(f"Source: {source}."))


def _row(one: TopicRestore) -> tuple[object, ...]:
    offsets = sum(end - start for start, end in one.spans.values())
    size = decimal(one.size_bytes) if one.size_bytes else None
    return one.topic, one.state, len(one.spans), one.replication_factor or None, offsets, size


async def _run(client: Client, request: Request) -> Response:
    """Show the progress on standard error: in place on a terminal, and otherwise as a line per change."""
    console, last_line = Console(stderr=True), ""

    def show(progress: Progress) -> None:
        nonlocal last_line
        line = printable(progress.step) + (
            f": {progress.done:,} of {progress.total:,}" if progress.total else ""
        )
        status.update(Text(line))
        if line != last_line and not console.is_terminal:
            click.echo(line, err=True)
        last_line = line

    with console.status("waiting for the controller") as status:
        return await backups.run(client, request, show)


def _warn(notices: Iterable[str]) -> None:
    for notice in notices:
        click.echo(printable(f"Warning: {notice}"), err=True)


def _contents(info: BackupInfo) -> str:
    return f"{counted(info.topics, 'topic')}, {counted(info.groups, 'consumer group')}, {decimal(info.size_bytes)}"


def _time(epoch_ms: int) -> str:
    return datetime.fromtimestamp(epoch_ms / 1000, UTC).strftime("%Y-%m-%dT%H:%M:%SZ")
