"""`sealog restore`: rebuilds topics from the object store."""

from __future__ import annotations

import itertools
from collections.abc import Sequence
from datetime import UTC, datetime
from typing import Final

import click
import msgspec

from broker.admin.restore import Progress, Restorer, TopicRestore
from broker.cli.admin.common import (
    EXIT_REFUSED,
    confirm,
    json_option,
    print_json,
    print_table,
    printable,
    yes_option,
)
from broker.cli.admin.topic import parse_settings
from broker.cli.connect import admin_command
from wire.admin.restore import StoredTopic
from wire.client.routing import Client

_EXPLANATIONS: Final = {
    "name_taken": "the cluster has another topic with this name; delete that one, and run the command again",
    "superseded": "a later topic has the same name; to restore this one instead, give its id {topic_id}",
    "no_backup": "it has no manifest, was deleted, or had its tiered storage turned off",
}


@click.command()
@click.argument("topics", nargs=-1, metavar="[TOPIC]...")
@click.option("--dry-run", is_flag=True, help="Show what would be restored, and change nothing.")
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
    dry_run: bool,
    replicas: int | None,
    config: dict[str, str],
    yes: bool,
    as_json: bool,
) -> int:
    """Rebuild tiered topics, with their settings and offsets, from the cluster's object store.

    Each TOPIC is a name or a topic id; the default is all topics in the store. No records are copied: this cluster
    takes over the objects, and the cluster that wrote them can no longer upload. Stop that cluster first.

    The command is safe to run again after an interruption. It exits with 1 if a topic could not be restored.
    """
    restorer = Restorer(client, replicas or -1, config)
    listing = await restorer.list_backups()
    selected = _select(listing.topics, topics, listing.url)
    results = await restorer.plan(selected, _progress("checked", len(selected)))
    restorable = [one for one in results if one.state == "restorable"]
    if restorable and not dry_run:
        if not yes:
            _ask(restorable, listing.url)
        results = await restorer.restore(results, _progress("finished", len(restorable)))
    if as_json:
        described = [
            msgspec.structs.asdict(one) | {"offsets_not_uploaded": one.offsets_not_uploaded}
            for one in results
        ]
        print_json({"url": listing.url, "dry_run": dry_run, "topics": described})
    else:
        _print_results(results)
    usable = {one.topic for one in results if one.state in ("restorable", "restored", "present")}
    refused = any(
        one.state in ("failed", "name_taken") or (topics and one.topic not in usable) for one in results
    )
    return EXIT_REFUSED if refused else 0


def _select(stored: Sequence[StoredTopic], wanted: Sequence[str], url: str) -> list[StoredTopic]:
    def names(one: StoredTopic) -> tuple[str, ...]:
        return one.topic, str(one.topic_id), one.topic_id.hex

    if not stored:
        raise click.ClickException(
            f"{url} holds no topics; start this cluster with the remote_storage.url of the one to restore"
        )
    if missing := sorted(set(wanted).difference(*map(names, stored))):
        raise click.ClickException(printable(f"{url} holds no topic {', '.join(missing)}"))
    return [one for one in stored if not wanted or set(wanted).intersection(names(one))]


def _progress(verb: str, total: int) -> Progress:
    count = itertools.count(1)
    return lambda one: click.echo(printable(f"[{next(count)}/{total}] {verb} {one.topic}"), err=True)


def _ask(plans: Sequence[TopicRestore], url: str) -> None:
    for plan in plans:
        for line in _notes(plan):
            click.echo(line, err=True)
    backups = [plan.backup for plan in plans if plan.backup is not None]
    clusters = ", ".join(sorted({backup.cluster_id for backup in backups}))
    last_write = _time(max(backup.written_ms for backup in backups))
    confirm(
        f"Take over {len(plans)} topic(s) in {url} from cluster {clusters}, which last wrote at {last_write}?",
        False,
    )


def _print_results(results: Sequence[TopicRestore]) -> None:
    def row(one: TopicRestore) -> Sequence[object]:
        if one.backup is None:
            return one.topic, one.state.replace("_", " "), *[None] * 6
        partitions = one.backup.partitions
        return (
            one.topic,
            one.state.replace("_", " "),
            len(partitions),
            one.replication_factor or None,
            sum(partition.end - partition.start for partition in partitions),
            sum(partition.size_bytes for partition in partitions),
            one.offsets_not_uploaded,
            _time(one.backup.written_ms),
        )

    columns = ("topic", "state", "partitions", "replicas", "offsets", "bytes", "not-uploaded", "as-of")
    print_table(columns, map(row, results))
    if notes := [line for one in results for line in _notes(one)]:
        click.echo("\n".join(["", *notes]))
    if any(one.state in ("restorable", "restored") for one in results):
        click.echo(
            "\nRecords written after the times shown are lost too. New records will reuse the lost offsets."
        )


def _notes(one: TopicRestore) -> list[str]:
    lines = [f"{one.topic}: {notice}" for notice in one.notices]
    if one.state in _EXPLANATIONS:
        lines.append(f"{one.topic}: {_EXPLANATIONS[one.state].format(topic_id=one.topic_id)}")
    elif one.backup is not None:
        lines += [
            f"{one.topic}-{partition.partition}: offsets {partition.end} to {partition.high_watermark - 1} "
            f"existed at {_time(partition.observed_ms)}, but were never uploaded"
            for partition in one.backup.partitions
            if partition.high_watermark > partition.end
        ]
    return [printable(line) for line in lines]


def _time(epoch_ms: int) -> str:
    return datetime.fromtimestamp(epoch_ms / 1000, UTC).strftime("%Y-%m-%dT%H:%M:%SZ")
