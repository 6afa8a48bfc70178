"""Creates the replica of a range that results from a split or merge.

Its ancestors are hard links to this node's parent replicas, or files copied from another node
(`storage.log.replicated.ancestry`). Its own Raft log is empty and starts at entry 1, in a first segment that is
identical on every replica.
"""

from __future__ import annotations

import uuid
from collections.abc import Iterable
from dataclasses import dataclass
from functools import partial

from storage.io.disk import Disk, FlushDone
from storage.io.small_files import then
from storage.log.replicated import ancestry
from storage.log.replicated.ancestry import Ancestry, Parent
from storage.log.replicated.compacted_names import packed_names, write_durably
from storage.segment.cache import SegmentCache
from storage.segment.files import flush_first
from storage.segment.format import ANCESTORS_NAME, COMPACTED_NAME, Numbered
from storage.segment.layout import LogConfig, RangeIdentity
from storage.segment.segment_file import Segment


@dataclass(frozen=True, slots=True)
class NewRange:
    """A new range: its directory and partitions, and the id, creation time and Raft membership of its first
    segment.
    """

    directory: str
    topic_id: uuid.UUID
    first: int
    last: int
    segment_id: int
    created_ms: int
    members: bytes


def make_child(
    disk: Disk, new: NewRange, parents: Iterable[Parent], config: LogConfig, done: FlushDone
) -> None:
    """Create a range's directory from retired local parents, replacing any earlier attempt.

    Only creating the links blocks. Calls `done(None)` when the directory is durable and ready for `open_replica`,
    or `done(error)`.
    """
    before = ancestry.of_child(parents, new.first, new.last)

    linked = then(lambda: complete_child(disk, new, before.ancestry, config, done), done)
    try:
        ancestry.begin(disk, new.directory)
        for one in before.ancestry.segments:
            disk.link(before.paths[one.file], f"{new.directory}/{one.name}")
        if before.names:
            write_durably(disk, new.directory, COMPACTED_NAME, packed_names(before.names), linked)
        else:
            linked(None)
    except OSError as error:
        done(error)


def complete_child(disk: Disk, new: NewRange, before: Ancestry, config: LogConfig, done: FlushDone) -> None:
    """Like `make_child`, for a directory that already holds the durable ancestors. Raises OSError.

    After an error the directory may or may not be complete; startup recreates an incomplete one.
    """
    identity = RangeIdentity(new.directory, new.topic_id, new.first, new.last)
    numbered = Numbered(1, 0, new.members)
    segment = Segment.create(
        disk, identity, new.segment_id, (), new.created_ms, config, SegmentCache(), numbered
    )

    def finished(error: OSError | None) -> None:
        segment.close()
        done(error)

    complete = partial(write_durably, disk, new.directory, ANCESTORS_NAME, before.packed(), finished)
    flush_first(disk, segment, then(complete, finished))
