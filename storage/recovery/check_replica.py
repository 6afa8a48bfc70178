"""Validates the directory of a replica as startup would, without modifying it."""

from __future__ import annotations

from contextlib import closing, suppress
from typing import NamedTuple

from storage.io.disk import Disk, join
from storage.log.replicated import ancestry
from storage.log.replicated.install_snapshot import named_chain
from storage.recovery.replica_recovery import ReplicaRecovery
from storage.segment.cache import SegmentCache
from storage.segment.files import read_header, segment_files
from storage.segment.format import (
    CorruptLog,
    HeaderBlock,
)
from storage.segment.layout import LogConfig, RangeIdentity


class Judged(NamedTuple):
    """The verdict on a directory. `left_over` maps each file that startup would remove or repair to the reason."""

    left_over: dict[str, str]
    damage: CorruptLog | None


def ancestor_ids(disk: Disk, folder: str) -> set[int]:
    """Return the ids of the range's inherited segments, or an empty set if `ancestors` is damaged."""
    try:
        return ancestry.read(disk, folder).ids
    except CorruptLog:
        return set()


def any_header(disk: Disk, folder: str) -> HeaderBlock | None:
    """Return a valid segment header if there is one, preferring an own segment to an ancestor."""
    before = ancestor_ids(disk, folder)
    found: HeaderBlock | None = None
    for path, parsed in segment_files(disk, folder):
        with suppress(CorruptLog):
            found = read_header(disk, path)
            if parsed.segment_id not in before:
                break
    return found


def judge(disk: Disk, folder: str, header: HeaderBlock) -> Judged:
    """Validate a replica's directory. `header` is that of any of its segments. Raises OSError."""
    files = segment_files(disk, folder)
    identity = RangeIdentity(folder, header.topic_id, header.first, header.last)
    try:
        if (chain := named_chain(disk, folder)) is not None:
            copies = chain.copies().items()
            installed = {join(folder, name) for copy, name in copies if not disk.exists(join(folder, copy))}
            replaced = [path for path, _ in files if path not in installed]
            return Judged(dict.fromkeys(replaced, "a snapshot from another replica replaces it"), None)
        with closing(ReplicaRecovery(disk, identity, LogConfig(), SegmentCache(), 0, readonly=True)) as scan:
            scan.scan_chain()
    except CorruptLog as error:
        return Judged({}, error)
    segments = scan.segments
    reached = {(segment.segment_id, segment.generation) for segment in segments}
    ids = {segment.segment_id for segment in segments}
    parts = {number for segment in segments for number in segment.header.ids}
    left_over: dict[str, str] = {}
    for path, parsed in files:
        if (parsed.segment_id, parsed.generation) in reached:
            continue
        if parsed.segment_id in ids:
            left_over[path] = "another generation of this segment is current"
        elif parsed.segment_id in parts:
            left_over[path] = "compaction merged it into another file"
        elif segments[-1].state == "FULL" and parsed.segment_id in scan.unreadable:
            left_over[path] = "startup writes its header block again and keeps its entries"
        else:
            left_over[path] = "the log does not reach it"
    return Judged(left_over, None)
