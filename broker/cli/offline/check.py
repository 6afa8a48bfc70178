"""Inspecting what the folder of a cluster's node has besides segments, without changing a byte: the metadata's log and
snapshot, the promises, and that ranges on record and ranges that are here are the same.

What a crash leaves, or a moment in which one has not caught up with the other, is no damage: a start mends it, and says
so here in another word.
"""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import dataclass
from itertools import pairwise
from typing import Final, Literal

from broker.app.fenced_nodes import RECOVERING
from broker.cli.offline.stopped_node import (
    Metadata,
    Unreadable,
    has_files,
    is_of_a_cluster,
    is_range,
    look_at,
    node_of,
    open_places,
)
from broker.metadata.fatal import Fatal
from broker.metadata.node_marker import HARD_STATES, METADATA_DIRECTORY
from broker.metadata.records import RangeRecord, directory
from broker.replicas.raft.hard_states import HardStateTable
from broker.replicas.raft.metadata_group import METADATA_GROUP
from broker.replicas.raft.raft_log import CorruptRaftLog
from storage.io.disk import Disk
from storage.segment.format import CorruptLog
from txn.store import MetaStoreError

Status = Literal["ok", "torn tail", "left over", "not here yet", "corrupt"]
_LOG: Final = f"{METADATA_DIRECTORY}/log"


@dataclass(frozen=True, slots=True)
class Finding:
    path: str
    status: Status
    detail: str

    @property
    def damaged(self) -> bool:
        """Whether this is what no crash leaves."""
        return self.status == "corrupt"

    def __str__(self) -> str:
        return f"{self.path}: {self.status} ({self.detail})"


def check_node(disk: Disk) -> Iterator[Finding]:
    """Nothing where the folder is of another make, or has never taken part. Raises OSError."""
    if not is_of_a_cluster(disk):
        return
    if disk.exists(RECOVERING):
        yield Finding(RECOVERING, "corrupt", "a recovery without a majority was cut short: run it again")
    try:
        places = open_places(disk)
    except Unreadable:
        return
    except Fatal as error:
        yield Finding(HARD_STATES, "corrupt", str(error))
        return
    try:
        yield Finding(HARD_STATES, "ok", f"promises of {len(places.groups)} groups")
        try:
            metadata = Metadata(disk)
        except (CorruptRaftLog, MetaStoreError, ValueError, TypeError) as error:
            yield Finding(METADATA_DIRECTORY, "corrupt", str(error))
            return
        yield from _check_metadata(metadata, places)
        yield from _check_ranges(disk, node_of(disk), metadata, places)
    finally:
        places.close()


def _check_metadata(metadata: Metadata, places: HardStateTable) -> Iterator[Finding]:
    terms = metadata.terms
    if metadata.torn is not None:
        path, position = metadata.torn
        yield Finding(path, "torn tail", f"what lies behind byte {position} is no entry")
    if not metadata.log_goes_on:
        yield Finding(_LOG, "left over", "the snapshot does not continue in it, and takes its place")
    fallen = next((one for one in pairwise(terms) if one[0] > one[1]), None)
    if fallen is not None:
        yield Finding(_LOG, "corrupt", f"an entry of term {fallen[1]} follows one of term {fallen[0]}")
    if METADATA_GROUP not in places:
        if metadata.last_index:
            yield Finding(
                HARD_STATES, "corrupt", "it has no promise in the metadata's group, which has a log here"
            )
        return
    promised = places.state(METADATA_GROUP).term
    newest = max([metadata.last_term, *terms])
    if promised < newest:
        yield Finding(
            HARD_STATES,
            "corrupt",
            f"it promised in term {promised} of the metadata, and the log has term {newest}",
        )
        return
    yield Finding(
        METADATA_DIRECTORY,
        "ok",
        f"{len(metadata.records)} records, {max(len(terms) - 1, 0)} entries in the log, the last one "
        f"{metadata.last_index} of term {metadata.last_term}, snapshot as of {metadata.snapshot_lsn}",
    )


def _check_ranges(disk: Disk, node: int, metadata: Metadata, places: HardStateTable) -> Iterator[Finding]:
    ranges = metadata.ranges
    for group, record in ranges.items():
        yield from _check_range(disk, node, group, record, places)
    for group in places.groups:
        if is_range(group) and group not in ranges and not places.has_left(group):
            yield Finding(
                directory(group), "left over", "the metadata of this node do not name it, or not yet"
            )
    known = {directory(group) for group in places.groups if not places.has_left(group)}
    for name in disk.list("ranges"):
        if f"ranges/{name}" not in known:
            yield Finding(f"ranges/{name}", "left over", "nothing was promised in it: a start removes it")


def _check_range(
    disk: Disk, node: int, group: int, record: RangeRecord, places: HardStateTable
) -> Iterator[Finding]:
    folder = directory(group)
    name = f"{record.topic} {record.first}-{record.last}"
    if group not in places or places.has_left(group):
        if node in record.replicas and not record.lost:
            # Of one that it began with it may not have heard. It was not added to another without its promise.
            status: Status = "corrupt" if node not in record.founders else "not here yet"
            yield Finding(folder, status, f"{name} is on record with node {node}, and nothing of it is here")
        return
    state = places.state(group)
    if not has_files(disk, group, record):
        is_new = state.is_initial(record.base_term) or places.is_coming(group)
        if node not in record.holders:
            yield Finding(
                folder, "left over", f"{name} is not on record with node {node}, and is being removed"
            )
        elif is_new:
            yield Finding(folder, "not here yet", f"{name} is about to be made")
        else:
            yield Finding(
                folder, "corrupt", f"the files of {name} are gone, in which it promised term {state.term}"
            )
        return
    try:
        replica = look_at(disk, group, record)
    except CorruptLog:
        return  # it is said of the segment
    if replica.last_term > state.term:
        yield _promised_late(name, state.term, replica.last_term, is_sound=replica.known_term <= state.term)
    elif node not in record.holders:
        yield Finding(folder, "left over", f"{name} is not on record with node {node}: it leaves when it may")


def _promised_late(what: str, promised: int, term: int, *, is_sound: bool) -> Finding:
    """The first entries of a term and the promise of it are flushed beside each other, and nothing is answered before
    both are on the device. So a power cut may have taken the promise alone, of entries that are the newest."""
    detail = f"it promised in term {promised} of {what}, and the log has term {term}"
    return Finding(HARD_STATES, "torn tail" if is_sound else "corrupt", detail)
