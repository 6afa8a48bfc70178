"""Validates the directory of a replica as startup would, without modifying it."""

from __future__ import annotations

from typing import NamedTuple

from storage.io.disk import Disk, join
from storage.log.replicated import ancestry
from storage.log.replicated.install_snapshot import named_chain
from storage.recovery.replica_recovery import ReplicaRecovery
from storage.segment.cache import SegmentCache
from storage.segment.format import (
    HEADER_BLOCK_BYTES,
    SEGMENT_SUFFIX,
    CorruptLog,
    HeaderBlock,
    decode_header_block,
    parse_name,
)
from storage.segment.layout import LogConfig, RangeIdentity


class Judged(NamedTuple):
    """The verdict on a directory. `left_over` maps each file that startup would remove to the reason."""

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
    for name in disk.list(folder):
        parsed = parse_name(name)
        if parsed is None or parsed.suffix != SEGMENT_SUFFIX:
            continue
        file = disk.open_readonly(join(folder, name))
        try:
            header = decode_header_block(file.pread(HEADER_BLOCK_BYTES, 0), file.path)
        except CorruptLog:
            continue
        finally:
            file.close()
        found = header
        if parsed.segment_id not in before:
            return found
    return found


def judge(disk: Disk, folder: str, header: HeaderBlock) -> Judged:
    """Validate a replica's directory. `header` is that of any of its segments. Raises OSError."""
    before = f"{folder}/" if folder else ""
    try:
        chain = named_chain(disk, folder)
    except CorruptLog as error:
        return Judged({}, error)
    if chain is not None:
        kept = {name: aside for aside, name in chain.copies().items()}
        replaced = [
            name
            for name in disk.list(folder)
            if (parsed := parse_name(name)) is not None
            and parsed.suffix == SEGMENT_SUFFIX
            and (name not in kept or kept[name] in disk.list(folder))
        ]
        return Judged(
            {f"{before}{name}": "a snapshot from another replica replaces it" for name in replaced}, None
        )
    identity = RangeIdentity(folder, header.topic_id, header.first, header.last)
    scan = ReplicaRecovery(disk, identity, LogConfig(), SegmentCache(), 0, readonly=True)
    try:
        scan.scan_chain()
    except CorruptLog as error:
        return Judged({}, error)
    finally:
        scan.close()
    segments = scan.segments
    reached = {(segment.segment_id, segment.generation) for segment in segments}
    ids = {segment.segment_id for segment in segments}
    parts = {number for segment in segments for number in segment.header.ids}
    left_over: dict[str, str] = {}
    for name in disk.list(folder):
        parsed = parse_name(name)
        if parsed is None or parsed.suffix != SEGMENT_SUFFIX:
            continue
        if (parsed.segment_id, parsed.generation) in reached:
            continue
        if parsed.segment_id in ids:
            left_over[f"{before}{name}"] = "another generation of this segment is current"
        elif parsed.segment_id in parts:
            left_over[f"{before}{name}"] = "compaction merged it into another file"
        else:
            left_over[f"{before}{name}"] = "the log does not reach it"
    return Judged(left_over, None)
