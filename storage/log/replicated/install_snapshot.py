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
"Refilling a replica".
"""

from __future__ import annotations

import uuid
from collections.abc import Iterator
from contextlib import closing
from typing import NamedTuple

from storage.io.disk import Disk, FlushDone
from storage.io.small_files import replace_file, then
from storage.log.replicated.ancestry import NONE, is_whole
from storage.log.replicated.compacted_names import (
    Compacted,
    packed,
    read_checked,
    write_durably,
    write_names_now,
)
from storage.log.replicated.entry_reader import read_roll
from storage.log.replicated.staging import SegmentFile, Staging, check_content
from storage.segment.cache import SegmentCache
from storage.segment.format import (
    ANCESTORS_NAME,
    TAKING_OVER_NAME,
    TEMPORARY_SUFFIX,
    CorruptLog,
    parse_name,
    segment_name,
)
from storage.segment.layout import LogConfig
from storage.segment.segment_file import Segment


class SnapshotStaging(Staging):
    """Receives the files of a snapshot, beside the old log."""

    suffix = TEMPORARY_SUFFIX
    last_term = 0
    """The term of the entry at `last_index`."""

    def __init__(self, disk: Disk, directory: str, topic_id: uuid.UUID, first: int, last: int) -> None:
        """Start receiving, after removing the leftovers of any earlier attempt."""
        super().__init__(disk, directory, topic_id)
        self._span = first, last
        self.discard()

    def start_over(self) -> None:
        super().start_over()
        self.last_term = 0

    def _check_own(self, segment: Segment, file: SegmentFile) -> Iterator[None]:
        header, numbering = segment.header, segment.numbering
        if (header.first, header.last) != self._span or header.generation != file[1]:
            raise CorruptLog(segment.path, 0, "the file belongs to another range or segment")
        if self.ancestry is NONE and numbering.first_index == 1 and is_whole(self._disk, self._directory):
            raise CorruptLog(segment.path, 0, "the snapshot lacks the range's ancestors")
        if self.last_index and (
            header.parents != (self.chain[-1][0],)
            or numbering.first_index != self.last_index + 1
            or header.numbered.previous_term != self.last_term
        ):
            raise CorruptLog(segment.path, 0, f"the file does not continue segment {self.chain[-1][0]}")
        count = yield from check_content(segment, [self._span])
        missing = numbering.last_index - numbering.first_index + 1 - count
        if missing < 0 or (missing and not header.generation):
            raise CorruptLog(segment.path, segment.end, f"the valid entries end here, after {count} entries")
        read_roll(segment)
        self.last_index, self.last_term = numbering.last_index, numbering.last_term or 0

    def name(self, done: FlushDone) -> None:
        """Durably write `taking-over` in the background, which commits the replica to this snapshot, then call
        `done`.

        After an error, a restart may find either the old log or the snapshot.
        """
        disk, directory = self._disk, self._directory

        def write() -> None:
            ancestors = self.ancestry.by_file
            own = [file for file in self.chain if file not in ancestors]
            before = [file for file in self.chain if file in ancestors]
            ancestry = None if self.ancestry is NONE else self.ancestry.packed()
            write_durably(disk, directory, TAKING_OVER_NAME, packed([own, before, ancestry]), done)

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
