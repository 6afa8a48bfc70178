"""Installs a Raft snapshot, which is a chain of sealed segments copied from another replica.

1. Each copy is received as `<segment>.tmp`, verified and flushed. Startup discards copies in this state.
2. The `taking-over` file durably lists the copies. From here on, startup resumes the installation.
3. All other log files are removed, the copies are renamed, `compacted` and `ancestors` are rewritten, and the last
   copy's child segment is created.
4. `taking-over` is durably removed.

The snapshot includes the range's ancestors. Replicas compact independently, so mixing files from two nodes could
keep a record whose tombstone is gone.

A crash leaves either the old files or, once `take_over` has finished, the new chain. Only copies that are durable
and verified entry by entry are listed. Their contents are committed, because a segment is sealed only then. The
child is created from the last segment's roll entry, so it is identical on all replicas. See docs/raft.md,
"Snapshots of ranges".
"""

from __future__ import annotations

import uuid
from collections.abc import Callable, Iterator
from contextlib import closing
from typing import Final, NamedTuple

from storage.io.disk import Disk, File
from storage.io.small_files import replace_file, then
from storage.log.replicated.ancestry import NONE, Ancestry, check_copy, is_whole
from storage.log.replicated.compacted_names import (
    Compacted,
    packed,
    read_checked,
    write_durably,
    write_names_now,
)
from storage.log.replicated.entry_reader import read_entries, read_roll
from storage.segment.cache import SegmentCache
from storage.segment.format import (
    ANCESTORS_NAME,
    HEADER_BLOCK_BYTES,
    ROLL_FLAG,
    SEGMENT_SUFFIX,
    TAKING_OVER_NAME,
    TEMPORARY_SUFFIX,
    CorruptLog,
    parse_name,
    segment_name,
)
from storage.segment.layout import LogConfig
from storage.segment.numbering import Numbering
from storage.segment.scan import ControlEntry, ScannedEntry, Scanner
from storage.segment.segment_file import Segment

CHECK_STEP_BYTES: Final = 1 << 20
"""Bytes of a copy that are verified per event-loop iteration."""

Done = Callable[[OSError | None], None]
SegmentFile = tuple[int, int]
"""(segment id, generation)"""


class SnapshotStaging:
    """Receives and verifies the files of a snapshot. Methods raise OSError, or CorruptLog for an invalid copy."""

    def __init__(self, disk: Disk, directory: str, topic_id: uuid.UUID, first: int, last: int) -> None:
        """Start receiving, after removing the leftovers of any earlier attempt."""
        self.chain: list[SegmentFile] = []
        """The verified files: the ancestors, then the range's own consecutive segments."""
        self._ancestry: Ancestry = NONE
        self._packed: bytes | None = None
        """The sender's `ancestors` file, as received."""
        self._disk = disk
        self._directory = directory
        self._wanted = (topic_id, first, last)
        self._before: Numbering | None = None
        self.discard()

    @property
    def last_index(self) -> int:
        """The Raft index of the last verified entry, or 0 if there is none."""
        return self._before.last_index if self._before is not None else 0

    @property
    def last_term(self) -> int:
        """The term of the last entry; 0 if there is none."""
        return (self._before.last_term or 0) if self._before is not None else 0

    def listed(self, packed: bytes | None) -> bool:
        """Set the sender's `ancestors` file, if any, and return whether the files received so far are still valid.

        Raises CorruptLog.
        """
        before, self._packed = self._packed, packed
        path = f"{self._directory}/{ANCESTORS_NAME}"
        self._ancestry = Ancestry.unpacked(packed, path) if packed is not None else NONE
        return before == packed

    def path(self, file: SegmentFile) -> str:
        return f"{self._directory}/{segment_name(*file)}{TEMPORARY_SUFFIX}"

    def create(self, file: SegmentFile) -> File:
        return self._disk.open(self.path(file), create=True)

    def start_over(self) -> None:
        """Remove the verified files, because the sender has dropped or replaced them."""
        for file in self.chain:
            self._disk.remove(self.path(file))
        self.chain.clear()
        self._before = None

    def discard(self) -> None:
        """Remove all temporary segment files, including those of earlier attempts."""
        for name in self._disk.list(self._directory):
            parsed = parse_name(name)
            if parsed is not None and parsed.suffix == SEGMENT_SUFFIX + TEMPORARY_SUFFIX:
                self._disk.remove(f"{self._directory}/{name}")

    def check(self, file: SegmentFile) -> Iterator[None]:
        """Verify a received file, one piece per iteration, and append it to `chain`."""
        ancestor = self._ancestry.by_file.get(file)
        if ancestor is not None:
            topic_id = self._wanted[0]
            yield from check_copy(self._disk, self.path(file), topic_id, file[0], ancestor.spans)
            self.chain.append(file)
        else:
            yield from self._check_own(file)

    def _check_own(self, file: SegmentFile) -> Iterator[None]:
        path = self.path(file)
        segment = Segment.open_path(self._disk, path, SegmentCache())
        try:
            numbering = self._check_header(segment, file)
            scanner = Scanner(segment.file(), segment.header, HEADER_BLOCK_BYTES, segment.end)
            count, pause_at = 0, CHECK_STEP_BYTES
            roll: ControlEntry | None = None
            ends: dict[int, int] = {}
            for entry in scanner.all():
                count += 1
                roll = entry if isinstance(entry, ControlEntry) and entry.flag == ROLL_FLAG else None
                if isinstance(entry, ScannedEntry):
                    if entry.header.base_offset < ends.get(entry.partition, 0):
                        raise CorruptLog(
                            path, entry.position, f"the offsets of partition {entry.partition} decrease"
                        )
                    ends[entry.partition] = entry.header.last_offset + 1
                if entry.end > pause_at:
                    pause_at = entry.end + CHECK_STEP_BYTES
                    yield
            last = numbering.last_index
            missing = last - numbering.first_index + 1 - count
            if missing < 0 or (missing and not segment.header.generation) or scanner.position != segment.end:
                raise CorruptLog(path, scanner.position, f"the valid entries end here, after {count} entries")
            if roll is None:
                raise CorruptLog(path, scanner.position, "the segment does not end with a roll entry")
            for index in segment.indexes.values():
                segment.load(index)
                if index.runs and ends.get(index.partition) != index.end_offset:
                    raise CorruptLog(
                        path, scanner.position, f"the end of partition {index.partition} is missing"
                    )
            segment.load_numbering()
            if read_entries(segment, last, last, 1)[0].payload != roll.payload:
                raise CorruptLog(path, roll.position, f"entry {last} is not at its indexed position")
            segment.load_producers()
            segment.load_unresolved()
        finally:
            segment.close()
        self.chain.append(file)
        self._before = numbering

    def _check_header(self, segment: Segment, file: SegmentFile) -> Numbering:
        header, numbering = segment.header, segment.numbering
        is_it = (header.segment_id, header.generation) == file
        if (header.topic_id, header.first, header.last) != self._wanted or not is_it:
            raise CorruptLog(segment.path, 0, "the file belongs to another range or segment")
        if segment.state != "SEALED":
            raise CorruptLog(segment.path, 0, "the file is not a sealed segment")
        before = self._before
        if (
            self._packed is None
            and header.numbered.first_index == 1
            and is_whole(self._disk, self._directory)
        ):
            raise CorruptLog(segment.path, 0, "the snapshot lacks the range's ancestors")
        if before is not None and (
            header.parents != (self.chain[-1][0],)
            or header.numbered.first_index != before.last_index + 1
            or header.numbered.previous_term != before.last_term
        ):
            raise CorruptLog(segment.path, 0, f"the file does not continue segment {self.chain[-1][0]}")
        return numbering

    def name(self, done: Done) -> None:
        """Durably write `taking-over` in the background, which commits the replica to this snapshot, then call
        `done`.

        After an error, a restart may find either the old log or the snapshot.
        """
        disk, directory = self._disk, self._directory

        def write() -> None:
            own = [file for file in self.chain if file not in self._ancestry.by_file]
            before = [file for file in self.chain if file in self._ancestry.by_file]
            write_durably(disk, directory, TAKING_OVER_NAME, packed([own, before, self._packed]), done)

        # Flush the copies' names first, so that a durable list never refers to a missing file.
        disk.start_flush_dir(directory, then(write, done))


def is_taking_over(disk: Disk, directory: str) -> bool:
    """Return whether the directory has an unfinished snapshot installation."""
    return disk.exists(f"{directory}/{TAKING_OVER_NAME}")


class NamedChain(NamedTuple):
    """The contents of `taking-over`: the own segments, the ancestors, and the `ancestors` file if there is one."""

    own: list[SegmentFile]
    before: list[SegmentFile]
    ancestry: bytes | None

    def copies(self) -> dict[str, str]:
        """Return the final name of each copy, keyed by its temporary name."""
        names = [segment_name(*file) for file in (*self.before, *self.own)]
        return {name + TEMPORARY_SUFFIX: name for name in names}


def named_chain(disk: Disk, directory: str) -> NamedChain | None:
    """Read `taking-over`, or return None if no installation is in progress. Raises CorruptLog."""
    found = read_checked(disk, directory, TAKING_OVER_NAME)
    if found is None:
        return None
    own, before, packed_ancestry = found
    return NamedChain([(*file,) for file in own], [(*file,) for file in before], packed_ancestry)


def take_over(disk: Disk, directory: str, config: LogConfig) -> bool:
    """Finish the installation that `SnapshotStaging.name` began, and return whether there was one.

    The replica must be closed. This blocks on disk I/O and is safe to repeat after a crash at any point. Raises
    CorruptLog or OSError.
    """
    chain = named_chain(disk, directory)
    if chain is None:
        return False
    path = f"{directory}/{TAKING_OVER_NAME}"
    names = chain.copies()
    kept = {*names, *names.values()}
    for name in disk.list(directory):
        if parse_name(name) is not None and name not in kept:
            disk.remove(f"{directory}/{name}")
    for copy, name in names.items():
        if disk.exists(f"{directory}/{copy}"):
            disk.rename(f"{directory}/{copy}", f"{directory}/{name}")
    # The time of compaction is unknown here, so keep the tombstones until this node has compacted the files itself.
    compacted = {
        (segment_id, 0): Compacted(generation, None, tombstones=True)
        for segment_id, generation in chain.own
        if generation
    }
    write_names_now(disk, directory, compacted)
    if chain.ancestry is not None:
        replace_file(disk, f"{directory}/{ANCESTORS_NAME}", chain.ancestry, TEMPORARY_SUFFIX)
    _make_child(disk, directory, chain.own[-1], config)
    disk.flush_dir(directory)
    disk.remove(path)
    disk.flush_dir(directory)
    return True


def _make_child(disk: Disk, directory: str, last: SegmentFile, config: LogConfig) -> None:
    """Create the segment that follows the last copy. It stays empty while `taking-over` exists."""
    with closing(Segment.open_path(disk, f"{directory}/{segment_name(*last)}", SegmentCache())) as segment:
        index, term = segment.numbering.last_index, segment.numbering.last_term or 0
        with closing(segment.create_child(read_roll(segment), index, term, config)) as child:
            child.file().flush()
