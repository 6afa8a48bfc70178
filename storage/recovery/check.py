"""Verifies all segment files under a directory without modifying them.

It checks both CRCs of every entry, compares the indexes of sealed segments with their entries, and validates each
directory's segment chain as the next startup would.
"""

from __future__ import annotations

import dataclasses
from collections.abc import Container, Iterator
from contextlib import closing, suppress
from dataclasses import dataclass
from typing import Literal

from storage.io.disk import Disk, join
from storage.recovery.check_replica import Judged, ancestor_ids, any_header, judge
from storage.recovery.check_sidecar import SidecarCheck
from storage.segment.cache import SegmentCache
from storage.segment.files import segment_files
from storage.segment.format import (
    HEADER_BLOCK_BYTES,
    SIDECAR_SUFFIX,
    CorruptLog,
    FileName,
    parse_name,
    segment_name,
    sidecar_path,
)
from storage.segment.scan import ScannedEntry, Scanner
from storage.segment.segment_file import PartitionIndex, Segment

Status = Literal["ok", "torn tail", "unfinished footer", "left over", "corrupt"]


@dataclass(frozen=True, slots=True)
class Finding:
    """The result for one segment file, or for a sidecar with a problem.

    A torn tail, an unfinished footer and a left-over file are normal after a crash, and startup repairs them.
    """

    path: str
    status: Status
    position: int
    """The position of the problem, or the end of the entries if there is none."""
    detail: str
    entries: int
    sealed: bool
    size_bytes: int
    settled: bool = False
    """Whether the segment has a sidecar that matches it."""

    @property
    def damaged(self) -> bool:
        """Whether the problem is real damage that a crash cannot explain."""
        return self.status == "corrupt"

    def __str__(self) -> str:
        state = ("sealed, settled" if self.settled else "sealed") if self.sealed else "active"
        where = f" at byte {self.position}: {self.detail}" if self.detail else ""
        return f"{self.path}: {self.status}{where} ({state}, {self.entries} entries, {self.size_bytes} bytes)"


def check_directory(disk: Disk, directory: str = "") -> list[Finding]:
    """Check every segment in the directory tree, in path order. Raises OSError if a file cannot be read."""
    findings: list[Finding] = []
    if files := segment_files(disk, directory):
        sidecars = list(_left_over(disk, directory, [path for path, _ in files]))
        before = ancestor_ids(disk, directory)
        for _, parsed in files:
            _check_file(disk, directory, parsed, before, findings, sidecars)
        header = any_header(disk, directory)
        if header is not None:
            findings = _judged(findings, judge(disk, directory, header))
        findings += sidecars
    for name in disk.list(directory):
        if parse_name(name) is None:
            with suppress(NotADirectoryError):
                findings += check_directory(disk, join(directory, name))
    return findings


def _judged(found: list[Finding], judged: Judged) -> list[Finding]:
    """Merge the chain verdict for a range into the per-file findings."""
    found = [
        dataclasses.replace(one, status="left over", detail=judged.left_over[one.path])
        if one.path in judged.left_over
        else one
        for one in found
    ]
    damage = judged.damage
    if damage is None or any(one.damaged and one.path != damage.path for one in found):
        return found
    if all(one.path != damage.path for one in found):
        return [*found, Finding(damage.path, "corrupt", damage.position, damage.reason, 0, False, 0)]
    return [
        dataclasses.replace(
            one, status="corrupt", position=damage.position, detail=damage.reason, settled=False
        )
        if one.path == damage.path
        else one
        for one in found
    ]


def _check_file(
    disk: Disk,
    folder: str,
    parsed: FileName,
    before: Container[int],
    found: list[Finding],
    sidecars: list[Finding],
) -> None:
    """Append the segment's finding to `found`, and any problem with its sidecar to `sidecars`."""
    path = join(folder, segment_name(parsed.segment_id, parsed.generation))
    try:
        segment = Segment.open(
            disk,
            folder,
            parsed.segment_id,
            SegmentCache(),
            readonly=True,
            generation=parsed.generation,
            is_ancestor=parsed.segment_id in before,
        )
    except CorruptLog as error:
        found.append(Finding(path, "corrupt", error.position, error.reason, 0, False, _size(disk, path)))
        return
    outcomes = SidecarCheck(disk, segment)
    try:
        finding = _check_entries(segment, outcomes)
        found.append(finding)
        if not finding.damaged:
            found[-1] = dataclasses.replace(finding, settled=outcomes.verdict())
    except CorruptLog as error:
        size, wrong = _size(disk, error.path), found if error.path == path else sidecars
        wrong.append(Finding(error.path, "corrupt", error.position, error.reason, 0, True, size))
    finally:
        segment.close()


def _left_over(disk: Disk, folder: str, segments: list[str]) -> Iterator[Finding]:
    """Yield a finding for each sidecar without a segment."""
    known = {sidecar_path(path) for path in segments}
    for name in disk.list(folder):
        parsed, path = parse_name(name), join(folder, name)
        if parsed is not None and parsed.suffix == SIDECAR_SUFFIX and path not in known:
            yield Finding(path, "left over", 0, "its segment is gone", 0, True, _size(disk, path))


def _size(disk: Disk, path: str) -> int:
    with closing(disk.open_readonly(path)) as file:
        return file.size()


def _check_entries(segment: Segment, outcomes: SidecarCheck) -> Finding:
    sealed = segment.state == "SEALED"
    limit = segment.end if sealed else segment.file_size
    scanner = Scanner(segment.file(), segment.header, HEADER_BLOCK_BYTES, limit)
    rebuilt: dict[int, PartitionIndex] = {}
    entries = 0
    for entry in scanner:
        entries += 1
        outcomes.add(entry)
        index = rebuilt.get(entry.partition)
        if index is None:
            index = rebuilt[entry.partition] = PartitionIndex(
                segment, entry.partition, entry.header.base_offset
            )
        elif index.end_offset != entry.header.base_offset and not _may_skip(segment, index, entry):
            raise CorruptLog(
                segment.path,
                entry.position,
                f"partition {entry.partition} goes from offset {index.end_offset} to {entry.header.base_offset}",
            )
        end_offset = entry.header.last_offset + 1
        # Make every entry its own run. The footer's runs must be a subset of these.
        index.add(
            entry.header.base_offset,
            end_offset,
            entry.position,
            entry.end - entry.position,
            entry.term,
            entry.header.max_timestamp,
            0,
        )
    rest = scanner.rest()

    def finding(status: Status, detail: str) -> Finding:
        return Finding(segment.path, status, scanner.position, detail, entries, sealed, segment.file_size)

    if sealed:
        if scanner.position != segment.end:
            return finding("corrupt", rest.reason or "the entries end before the footer")
        _compare_indexes(segment, rebuilt)
        return finding("ok", "")
    if rest.proof:
        return finding(
            "corrupt", f"{rest.reason}; the entry at byte {rest.proof} was written after this was durable"
        )
    if rest.ended:
        return finding("unfinished footer", "the entries are complete, but the footer is not")
    if rest.dropped:
        return finding("torn tail", f"{rest.dropped} bytes are not valid entries: {rest.reason}")
    return finding("ok", "")


def _may_skip(segment: Segment, index: PartitionIndex, entry: ScannedEntry) -> bool:
    """Return whether an offset gap is allowed, which it is only in compacted segments."""
    return segment.header.generation > 0 and entry.header.base_offset > index.end_offset


def _compare_indexes(segment: Segment, rebuilt: dict[int, PartitionIndex]) -> None:
    segment.load_producers()
    segment.load_unresolved()
    for partition, index in segment.indexes.items():
        segment.load(index)
        found = rebuilt.pop(partition, None)
        if found is None:
            if index.runs:
                raise CorruptLog(segment.path, index.blob_position, f"partition {partition} has no entries")
            continue
        places = dict(zip(found.bases, found.positions, strict=True))
        if segment.header.generation:
            # The footer's start offset and epochs also cover batches that compaction removed.
            found.start_offset, found.epochs = min(index.start_offset, found.start_offset), index.epochs
        if (
            (index.start_offset, index.end_offset) != (found.start_offset, found.end_offset)
            or index.max_timestamp != found.max_timestamp
            or index.epochs != found.epochs
            or not index.size_bytes == sum(index.sizes) == found.size_bytes
            or any(places.get(base) != at for base, at in zip(index.bases, index.positions, strict=True))
        ):
            raise CorruptLog(
                segment.path,
                index.blob_position,
                f"the index of partition {partition} does not match its entries",
            )
    for partition in rebuilt:
        raise CorruptLog(segment.path, segment.end, f"partition {partition} is missing in the footer")
