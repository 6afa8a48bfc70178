"""Messages of the SEALOG_LAYOUT API, which describes and changes the ranges and segments of a topic.

See docs/design.md, "Splits and merges".
"""

from __future__ import annotations

from typing import Annotated, Literal

from msgspec import Meta, Struct

from wire.admin.private_answer import Answer

Name = Annotated[str, Meta(min_length=1, max_length=249)]
Index = Annotated[int, Meta(ge=0, lt=1 << 31)]


class _Request(Struct, frozen=True, kw_only=True, forbid_unknown_fields=True, tag_field="op"):
    topic: Name


class Split(_Request, frozen=True, kw_only=True, tag="split"):
    """Split ranges so that a range starts at each partition in `at`."""

    at: Annotated[tuple[Index, ...], Meta(min_length=1, max_length=10_000)]


class Merge(_Request, frozen=True, kw_only=True, tag="merge"):
    """Merge partitions `first` to `last`, inclusive, into one range. They must cover whole ranges."""

    first: Index
    last: Index


class Seal(_Request, frozen=True, kw_only=True, tag="seal"):
    """Seal the active segment of the range that holds `partition`, and start a new segment."""

    partition: Index


class Replicate(_Request, frozen=True, kw_only=True, tag="replicate"):
    """Set the replication factor of all ranges. The response does not wait for replicas to be added or removed."""

    factor: Annotated[int, Meta(ge=1, lt=1 << 15)]


class Describe(_Request, frozen=True, kw_only=True, tag="describe"):
    """Ask for all segments of the topic, and for what the layout policy would do now."""


Request = Split | Merge | Seal | Replicate | Describe


class Segment(Struct, frozen=True, kw_only=True):
    """One segment, which holds partitions `first` to `last`, inclusive.

    Attributes:
        created_ms: Milliseconds since the Unix epoch.
        records: The number of offsets assigned in the segment.
        open: The number of open or ending transactions that have records in the segment.
    """

    id: int
    first: int
    last: int
    state: Literal["ACTIVE", "SEALED"]
    parents: tuple[int, ...]
    created_ms: int
    term: int
    size_bytes: int
    records: int
    open: int = 0


class Advice(Struct, frozen=True, kw_only=True):
    """What the layout policy would do with partitions `first` to `last`, or why it would do nothing."""

    action: Literal["split", "merge", "none"]
    first: int
    last: int
    reason: str


class Response(Answer, frozen=True, kw_only=True):
    """The response to every SEALOG_LAYOUT request.

    Attributes:
        ranges: (first partition, last partition) of each range after the request.
        changed: Whether the request changed the layout.
        segments: Set for `Describe`, as is `advice`.
    """

    ranges: tuple[tuple[int, int], ...] = ()
    changed: bool = False
    segments: tuple[Segment, ...] = ()
    advice: tuple[Advice, ...] = ()
    progress: tuple[str, ...] = ()
    """Human-readable descriptions of splits and merges that are in progress or were abandoned."""
