"""Messages of the SEALOG_SNAPSHOT API, which names a set of whole transactions across topics.

See docs/concepts/snapshots.md.
"""

from __future__ import annotations

from typing import Annotated
from uuid import UUID

from msgspec import Meta, Struct

from wire.admin.layouts import Name
from wire.admin.private_answer import Answer

Excluded = tuple[tuple[int, int, int], ...]
"""(producer id, first, last) items: the producer's transactional batches that start in first..last are left out."""


class TakeSnapshot(Struct, frozen=True, kw_only=True, forbid_unknown_fields=True, tag_field="op", tag="take"):
    """Take a snapshot of `topics`, with the offsets that the consumer groups in `groups` have in those topics.

    Errors: UNKNOWN_TOPIC_OR_PARTITION, THROTTLING_QUOTA_EXCEEDED while too many snapshots are being taken, and
    REQUEST_TIMED_OUT with the cause of the last failed attempt. No attempt begins after `timeout_ms`.
    """

    topics: Annotated[tuple[Name, ...], Meta(min_length=1, max_length=10_000)]
    groups: Annotated[tuple[Annotated[str, Meta(max_length=1_000)], ...], Meta(max_length=100)] = ()
    timeout_ms: Annotated[int, Meta(ge=0, le=60_000)] = 10_000


Request = TakeSnapshot


class PartitionSnapshot(Struct, frozen=True, array_like=True):
    """The snapshot has what `read_committed` returns below `stable`, and the batches from there to `end` (exclusive)
    that are not `excluded`. The second stretch may lie beyond the last stable offset: read it with `read_uncommitted`.
    """

    partition: int
    stable: int
    end: int
    excluded: Excluded
    """The transactions from `stable` on that were aborted or had not committed yet."""

    def excludes(self, producer_id: int, offset: int) -> bool:
        """Return whether `excluded` covers a record of a transactional batch."""
        return any(one == producer_id and first <= offset <= last for one, first, last in self.excluded)


class TopicSnapshot(Struct, frozen=True):
    topic: str
    topic_id: UUID
    partitions: tuple[PartitionSnapshot, ...]


class GroupOffset(Struct, frozen=True, array_like=True):
    """A committed offset of a consumer group."""

    group: str
    topic_id: UUID
    partition: int
    offset: int
    metadata: str


class Response(Answer, frozen=True, kw_only=True):
    topics: tuple[TopicSnapshot, ...] = ()
    offsets: tuple[GroupOffset, ...] = ()
