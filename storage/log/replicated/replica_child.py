"""Creates the replica of a range that results from a split or merge.

Its ancestors are hard links to this node's parent replicas, or files copied from another node
(`storage.log.replicated.ancestry`). Its own Raft log is empty and starts at entry 1, in a first segment that is
identical on every replica.
"""

from __future__ import annotations

import uuid
from collections.abc import Iterable
from dataclasses import dataclass

from storage.io.disk import Disk
from storage.io.small_files import then
from storage.log.replicated import ancestry
from storage.log.replicated.ancestry import Ancestry, Done, Parent
from storage.segment.cache import SegmentCache
from storage.segment.format import Numbered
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


def make_child(disk: Disk, new: NewRange, parents: Iterable[Parent], config: LogConfig, done: Done) -> None:
    """Create a range's directory from retired local parents, replacing any earlier attempt.

    Only creating the links blocks. Calls `done(None)` when the directory is durable and ready for `open_replica`,
    or `done(error)`.
    """
    before = ancestry.of_child(parents, new.first, new.last)

    linked = then(lambda: complete_child(disk, new, before.ancestry, config, done), done)
    try:
        ancestry.begin(disk, new.directory)
        ancestry.link_all(disk, new.directory, before, linked)
    except OSError as error:
        done(error)


def complete_child(disk: Disk, new: NewRange, before: Ancestry, config: LogConfig, done: Done) -> None:
    """Like `make_child`, for a directory that already holds the durable ancestors. Raises OSError."""
    identity = RangeIdentity(new.directory, new.topic_id, new.first, new.last, 0)
    numbered = Numbered(1, 0, new.members)
    segment = Segment.create(
        disk, identity, new.segment_id, (), new.created_ms, config, SegmentCache(), numbered
    )

    def finished(error: OSError | None) -> None:
        segment.close()
        done(error)

    ancestry.finish(disk, new.directory, before, segment, finished)
