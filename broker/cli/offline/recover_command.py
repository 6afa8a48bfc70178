"""`sealog cluster recover-unsafe`: on the folder of a node that is stopped."""

from __future__ import annotations

import uuid
from collections.abc import Callable, Iterator
from datetime import UTC, datetime
from pathlib import Path
from typing import Final

import click

from broker.cli.offline.unsafe_recovery import CannotRecover, Recovery, name_of
from broker.metadata.fatal import Fatal
from broker.replicas.raft.raft_log import CorruptRaftLog
from storage.io.real_disk import LockHeld, RealDisk
from storage.segment.format import CorruptLog
from txn.store import MetaStoreError

SHOWN: Final = 10
"""Of each kind, at most so many are named."""


def recover(data: str, say: Callable[[str], None], *, accept_data_loss: bool, replace_lost: bool) -> None:
    """Raises ClickException for what cannot be, or was not confirmed."""
    if not Path(data).is_dir():
        raise click.ClickException(f"{data} is not a folder")
    disk = RealDisk(data, lambda callback, *args: None)
    try:
        lock = disk.lock("lock")
        try:
            now = datetime.now(UTC)
            number = uuid.uuid4().int >> 65
            recovery = Recovery(disk, int(now.timestamp() * 1000), number, replace_lost=replace_lost)
            for line in warning(recovery, replace_lost=replace_lost):
                say(line)
            if not accept_data_loss:
                raise click.ClickException("nothing was changed. To do it: --accept-data-loss")
            say(recovery.carry_out(now.strftime("%Y-%m-%d %H:%M:%SZ")))
            say(
                "Start it as before; it leads. Then add nodes with empty folders and new numbers: sealog cluster add"
            )
        finally:
            lock.release()
    except LockHeld as error:
        raise click.ClickException(f"{data}: the node is running ({error}): stop it first") from error
    except (CannotRecover, CorruptRaftLog, CorruptLog, MetaStoreError, Fatal, OSError) as error:
        raise click.ClickException(f"{data}: {error}") from error
    finally:
        disk.close()


def warning(recovery: Recovery, *, replace_lost: bool) -> Iterator[str]:
    """What is here, what would be done, and what may be lost."""
    found, plan = recovery.found, recovery.plan
    others = ", ".join(str(node) for node in sorted(plan.out)) or "none"
    if recovery.is_cut_short:
        yield "a recovery was begun here and cut short; it goes on"
    yield f"node {found.node}: the metadata end with entry {found.last_index} of term {found.last_term}"
    members = ", ".join(str(node) for node in found.members)
    yield f"the members are {members}; without {others} it will be alone"
    entries = sum(one.last_index for one in found.replicas.values())
    yield f"ranges: {len(found.ranges)} on record, {len(plan.alone)} here with {entries} entries"
    yield from _worst(recovery)
    yield from _some(
        "begin here, empty or from the ranges before them",
        [name_of(found.ranges[group]) for group in plan.fresh],
    )
    yield from _some(
        "were being replaced by fetched ones, which are gone on with",
        [name_of(found.ranges[group]) for group in found.replaced],
    )
    if plan.lost:
        what = (
            "EMPTY RANGES take their place"
            if replace_lost
            else "NOBODY LEADS THEM (--replace-lost-ranges: empty)"
        )
        yield from _some(f"ARE LOST, with all records; {what}", recovery.lost_names())
    yield from _some(
        "are shorter here than the metadata say; transactions that wrote there may be seen by halves",
        [f"{topic} {index} (ends at {end}, not {last})" for (topic, index), (end, last) in plan.cut.items()],
        "partitions",
    )
    yield from _some(
        "are aborted, as a part of them is lost",
        [f"{producer}/{epoch}/{seq}" for producer, epoch, seq in plan.halves],
        "committed transactions",
    )
    yield from _some("have no record, and go", [str(group) for group in found.unnamed], "range groups")
    yield "WHAT MAY BE LOST: every record, commit and abort that the others acknowledged and these logs do not have;"
    yield "  transactions that were committed there may be aborted here, and offsets are given again."
    yield "  What these logs have and nobody had acknowledged yet becomes committed."
    yield f"Nodes {others} must NEVER start again with the folders that they had: they could go on as another cluster."
    yield "If more nodes are left, run this without --accept-data-loss on each: the one whose metadata end highest, by"
    yield "  (term, entry), knows most; of such that are alike in that, the one with more ranges and entries here."


def _worst(recovery: Recovery) -> Iterator[str]:
    """Those of the ranges of which others may have most."""
    found = recovery.found
    behind: list[tuple[int, str]] = []
    for group, replica in found.replicas.items():
        record, promised = found.ranges[group], found.promised[group]
        what = f"{name_of(record)}: entry {replica.last_index} of term {replica.last_term}"
        if found.node not in replica.members.voters:
            behind.append((2, f"{what}, and this node was no voter"))
        elif promised > replica.last_term:
            behind.append((1, f"{what}, and term {promised} has begun without a word of it here"))
    behind.sort(key=lambda one: -one[0])
    yield from _some("may lack most", [what for _, what in behind])


def _some(what: str, names: list[str], kind: str = "ranges") -> Iterator[str]:
    if not names:
        return
    yield f"{kind} that {what}: {len(names)}"
    yield from (f"  {name}" for name in names[:SHOWN])
    if len(names) > SHOWN:
        yield f"  and {len(names) - SHOWN} more"
