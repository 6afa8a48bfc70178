"""`sealog cluster recover-unsafe`: prints the plan for a stopped node and, if confirmed, carries it out."""

from __future__ import annotations

import uuid
from collections.abc import Iterator
from datetime import UTC, datetime
from functools import partial
from pathlib import Path
from typing import Final

import click

from broker.cli.admin.common import print_json
from broker.cli.offline.unsafe_recovery import CannotRecover, Recovery, name_of
from broker.metadata.fatal import Fatal
from storage.io.real_disk import LockHeld, RealDisk
from storage.segment.format import CorruptLog
from txn.store import MetaStoreError

SHOWN: Final = 10
"""The most items that each list in the report shows."""


def recover(data: str, *, as_json: bool, accept_data_loss: bool, replace_lost: bool) -> None:
    """Run the command. With `as_json` it prints a summary, and the report goes to standard error.

    Raises:
        ClickException: The recovery is impossible or not confirmed.
    """
    if not Path(data).is_dir():
        raise click.ClickException(f"{data} is not a directory")
    disk = RealDisk(data, lambda callback, *args: None)
    try:
        lock = disk.lock("lock")
        try:
            now = datetime.now(UTC)
            number = uuid.uuid4().int >> 65
            recovery = Recovery(disk, int(now.timestamp() * 1000), number, replace_lost=replace_lost)
            say = partial(click.echo, err=as_json)
            for line in warning(recovery, replace_lost=replace_lost):
                say(line)
            summary = _summary(recovery)
            if accept_data_loss:
                say(recovery.carry_out(now.strftime("%Y-%m-%d %H:%M:%SZ")))
            if as_json:
                print_json(summary | {"recovered": accept_data_loss})
            if not accept_data_loss:
                raise click.ClickException("nothing was changed. To recover, pass --accept-data-loss")
            say(
                "Start the node as before. Then add nodes with new ids and empty data directories: sealog cluster add"
            )
        finally:
            lock.release()
    except LockHeld as error:
        raise click.ClickException(f"{data}: the node is running ({error}): stop it first") from error
    except (CannotRecover, CorruptLog, MetaStoreError, Fatal, OSError) as error:
        raise click.ClickException(f"{data}: {error}") from error
    finally:
        disk.close()


def _summary(recovery: Recovery) -> dict[str, object]:
    """The figures by which an operator chooses among several surviving nodes."""
    found = recovery.found
    return {
        "node": found.node,
        "metadata_last_term": found.last_term,
        "metadata_last_index": found.last_index,
        "removed_nodes": sorted(recovery.plan.out),
        "ranges": len(found.ranges),
        "ranges_on_node": len(recovery.plan.alone),
        "lost_ranges": recovery.lost_names(),
        "groups_that_may_skip_input": recovery.transactions.skipping_groups,
    }


def warning(recovery: Recovery, *, replace_lost: bool) -> Iterator[str]:
    """Yield the report: the node's state, the plan, and what may be lost."""
    found, plan = recovery.found, recovery.plan
    others = ", ".join(str(node) for node in sorted(plan.out)) or "none"
    if recovery.is_cut_short:
        yield "an earlier recovery was interrupted; this run continues it"
    yield f"node {found.node}: the metadata log ends with entry {found.last_index} of term {found.last_term}"
    members = ", ".join(str(node) for node in found.members)
    yield f"the members are {members}; the recovery removes {others}"
    entries = sum(one.last_index for one in found.replicas.values())
    yield f"ranges: {len(found.ranges)} in the metadata, {len(plan.alone)} on this node with {entries} entries"
    yield from _worst(recovery)
    yield from _some(
        "will be created on this node, empty or from their parents",
        [name_of(found.ranges[group]) for group in plan.fresh],
    )
    yield from _some(
        "have an unfinished snapshot installation, which will be completed",
        [name_of(found.ranges[group]) for group in found.replaced],
    )
    if plan.lost:
        what = (
            "EMPTY RANGES replace them"
            if replace_lost
            else "THEY STAY WITHOUT A LEADER (--replace-lost-ranges creates empty ones)"
        )
        yield from _some(f"ARE LOST, with all records; {what}", recovery.lost_names())
    yield from _some(
        "are shorter than the metadata says; transactions that wrote to them may be partly visible",
        [f"{topic} {index} (ends at {end}, not {last})" for (topic, index), (end, last) in plan.cut.items()],
        "partitions",
    )
    yield from _some(
        "will be aborted because some of their writes may be lost",
        [f"{producer}/{epoch}/{seq}" for producer, epoch, seq in recovery.transactions.halves],
        "committed transactions",
    )
    yield from _some(
        "may be partly visible, because this node cannot tell whether it has all their writes",
        [f"{producer}/{epoch}/{seq}" for producer, epoch, seq in recovery.transactions.doubtful],
        "transactions",
    )
    if groups := recovery.transactions.skipping_groups:
        yield "consumer groups that MAY SKIP INPUT, because their offsets outlive the output of a transaction."
        yield (
            "  Move them back with `sealog group seek` or `sealog queue reset` before they run again: "
            + ", ".join(groups)
        )
    yield from _some(
        "have no record and will be deleted", [str(group) for group in found.unnamed], "range groups"
    )
    yield "WHAT MAY BE LOST: every acknowledged record, commit and abort that is not in this node's logs."
    yield "  Committed transactions may become aborted, and offsets will be reused."
    yield "  Consumer offsets are kept, and may lie beyond the end of a log. Check them with `sealog group describe`."
    yield "  A transaction may be partly visible if its coordinator's log is lost, or trimmed beyond its record."
    yield "  Entries in this node's logs that were never acknowledged become committed."
    yield f"Nodes {others} must NEVER start again with their old data directories: they could form a second cluster."
    yield "If several nodes survive, run this without --accept-data-loss on each. Recover the one whose metadata log"
    yield "  ends with the highest (term, entry); on a tie, the one with more ranges and entries."


def _worst(recovery: Recovery) -> Iterator[str]:
    """List the ranges in which this node is most likely to be behind the others."""
    found = recovery.found
    behind: list[tuple[int, str]] = []
    for group, replica in found.replicas.items():
        record, promised = found.ranges[group], found.promised[group]
        what = f"{name_of(record)}: entry {replica.last_index} of term {replica.last_term}"
        if found.node not in replica.members.voters:
            behind.append((2, f"{what}, and this node was not a voter"))
        elif promised > replica.last_term:
            behind.append((1, f"{what}, and this node has no entry of the later term {promised}"))
    behind.sort(key=lambda one: -one[0])
    yield from _some("are most likely to be behind", [what for _, what in behind])


def _some(what: str, names: list[str], kind: str = "ranges") -> Iterator[str]:
    if not names:
        return
    yield f"{kind} that {what}: {len(names)}"
    yield from (f"  {name}" for name in names[:SHOWN])
    if len(names) > SHOWN:
        yield f"  and {len(names) - SHOWN} more"
