"""Read-only checks of a node's metadata, its hard states, and its set of replicas.

States that a crash or a lagging replica can leave behind are not damage. They get a status other than "corrupt",
and the next start repairs them.
"""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import closing
from dataclasses import dataclass
from typing import Literal

from broker.app.fenced_nodes import RECOVERING
from broker.cli.offline.stopped_node import Metadata, has_files, inspect_replica, is_range, open_hard_states
from broker.metadata.data_directory import HARD_STATES, METADATA_DIRECTORY, has_marker, owner_of
from broker.metadata.fatal import Fatal
from broker.metadata.records import RangeRecord, directory
from broker.replicas.raft.hard_states import HardStateTable
from broker.replicas.raft.metadata_group import METADATA_GROUP
from storage.io.disk import Disk
from storage.segment.format import CorruptLog

Status = Literal["ok", "torn tail", "left over", "not here yet", "corrupt"]


@dataclass(frozen=True, slots=True)
class Finding:
    path: str
    status: Status
    detail: str

    @property
    def damaged(self) -> bool:
        """Whether a crash cannot explain this finding."""
        return self.status == "corrupt"

    def __str__(self) -> str:
        return f"{self.path}: {self.status} ({self.detail})"


def check_node(disk: Disk) -> Iterator[Finding]:
    """Yield the findings; none unless the directory belongs to a node that has joined a cluster. Raises OSError."""
    if not has_marker(disk):
        return
    if disk.exists(RECOVERING):
        yield Finding(RECOVERING, "corrupt", "an unsafe recovery was interrupted: run it again")
    if not disk.exists(HARD_STATES):
        if disk.list("ranges"):
            yield Finding(HARD_STATES, "corrupt", "the file is missing, but the node has replicas")
        return
    try:
        table = open_hard_states(disk)
    except Fatal as error:
        yield Finding(HARD_STATES, "corrupt", str(error))
        return
    with closing(table):
        yield Finding(HARD_STATES, "ok", f"hard states of {len(table.groups)} Raft groups")
        try:
            metadata = Metadata(disk)
        except CorruptLog as error:
            yield Finding(METADATA_DIRECTORY, "corrupt", str(error))
            return
        yield from _check_metadata(metadata, table)
        yield from _check_ranges(disk, owner_of(disk), metadata, table)


def _check_metadata(metadata: Metadata, table: HardStateTable) -> Iterator[Finding]:
    if METADATA_GROUP not in table:
        if metadata.last_index:
            yield Finding(HARD_STATES, "corrupt", "the metadata group has a log but no hard state")
        return
    promised = table.state(METADATA_GROUP).term
    newest = metadata.last_term
    if promised < newest:
        yield Finding(
            HARD_STATES,
            "corrupt",
            f"the metadata group has term {promised} in its hard state, but term {newest} in its log",
        )
        return
    yield Finding(
        METADATA_DIRECTORY,
        "ok",
        f"{len(metadata.records)} records as of entry {metadata.last_index} of term {metadata.last_term}",
    )


def _check_ranges(disk: Disk, node: int, metadata: Metadata, table: HardStateTable) -> Iterator[Finding]:
    ranges = metadata.ranges
    for group, record in ranges.items():
        yield from _check_range(disk, node, group, record, table)
    for group in table.groups:
        if is_range(group) and group not in ranges and not table.has_left(group):
            yield Finding(directory(group), "left over", "this node's metadata has no record of the range")
    known = {directory(group) for group in table.groups if not table.has_left(group)}
    for name in disk.list("ranges"):
        if f"ranges/{name}" not in known:
            yield Finding(f"ranges/{name}", "left over", "it has no hard state; the next start removes it")


def _check_range(
    disk: Disk, node: int, group: int, record: RangeRecord, table: HardStateTable
) -> Iterator[Finding]:
    folder = directory(group)
    name = f"{record.topic} {record.first}-{record.last}"
    if group not in table or table.has_left(group):
        if node in record.replicas and not record.lost:
            # A founder may not have seen the record yet. A later replica is recorded only after it has a hard
            # state.
            status: Status = "corrupt" if node not in record.founders else "not here yet"
            yield Finding(folder, status, f"{name} is assigned to node {node}, which has no replica of it")
        return
    state = table.state(group)
    if not has_files(disk, group, record):
        is_new = state.is_initial(record.base_term) or table.is_coming(group)
        if node not in record.holders:
            yield Finding(folder, "left over", f"{name} is not assigned to node {node}, and is being removed")
        elif is_new:
            yield Finding(folder, "not here yet", f"{name} is about to be created")
        else:
            yield Finding(
                folder, "corrupt", f"the files of {name} are gone, but its hard state has term {state.term}"
            )
        return
    try:
        replica = inspect_replica(disk, group, record)
    except CorruptLog:
        return  # The segment check reports this.
    if replica.last_term > state.term:
        yield _log_ahead_of_hard_state(
            name, state.term, replica.last_term, is_sound=replica.known_term <= state.term
        )
    elif node not in record.holders:
        yield Finding(folder, "left over", f"{name} is not assigned to node {node}, and will be removed")


def _log_ahead_of_hard_state(what: str, promised: int, term: int, *, is_sound: bool) -> Finding:
    """Report a log that is ahead of its hard state.

    A term's hard state and first entries are flushed in parallel, and nothing is acknowledged before both are
    durable. A power cut can therefore lose only the hard state, provided that those entries are uncommitted.
    """
    detail = f"{what} has term {promised} in its hard state, but term {term} in its log"
    return Finding(HARD_STATES, "torn tail" if is_sound else "corrupt", detail)
