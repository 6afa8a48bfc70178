"""Messages of the SEALOG_MULTI_PRODUCER API for multi-producer transactions (T10).

See docs/design.md, "Multi-producer transactions". `wire.admin.private_api` defines the encoding.
"""

from __future__ import annotations

from typing import Annotated, Final
from uuid import UUID

from msgspec import Meta, Struct

from wire.admin.private_answer import Answer
from wire.apis import MAX_ITEMS

Name = Annotated[str, Meta(min_length=1, max_length=249)]
Text = Annotated[str, Meta(max_length=0x7FFF)]
Batch = Annotated[int, Meta(ge=0, le=(1 << 63) - 1)]
Fingerprint = Annotated[str, Meta(max_length=256)]
Milliseconds = Annotated[int, Meta(ge=1, lt=1 << 53)]


MEMBER_SEPARATOR: Final = "#"
"""A member's transactional id is the name of its sink, this character, and any text."""


def coordinator_key(name: str) -> str:
    """Return the part of a transactional id or a sink's name that selects its coordinator.

    It is the same for a sink and all of its members, so one shard has their records.
    """
    return name.partition(MEMBER_SEPARATOR)[0]


class Member(Struct, frozen=True, array_like=True):
    """Identifies a member by the transactional id, producer id and epoch with which it writes."""

    transactional_id: Text
    producer_id: int
    epoch: int


class Offset(Struct, frozen=True, array_like=True):
    """A consumer offset that is committed atomically with the multi-producer transaction."""

    group: Text
    topic: Text
    partition: int
    offset: int
    leader_epoch: int = -1
    metadata: str = ""


class _Request(Struct, frozen=True, kw_only=True, forbid_unknown_fields=True, tag_field="op"):
    sink: Name
    batch: Batch = 0
    attempt: Name = "-"


class Enlist(_Request, frozen=True, kw_only=True, tag="enlist"):
    """Make a member's transaction part of an attempt. A higher generation supersedes a lower one."""

    member: Member
    timeout_ms: Milliseconds
    generation: Batch = 0


class Commit(_Request, frozen=True, kw_only=True, tag="commit"):
    """Commit exactly these members and offsets, and abort all other members."""

    members: Annotated[tuple[Member, ...], Meta(max_length=MAX_ITEMS)]
    offsets: Annotated[tuple[Offset, ...], Meta(max_length=MAX_ITEMS)] = ()
    fingerprint: Fingerprint = ""
    """Stored with the outcome and never interpreted. A client uses it to tell a replay from a reused batch id."""


class Abort(_Request, frozen=True, kw_only=True, tag="abort"):
    """Abort an attempt."""


class Extend(_Request, frozen=True, kw_only=True, tag="extend"):
    """Extend the deadline of an undecided attempt. `timeout_ms` counts from now."""

    timeout_ms: Milliseconds


class Describe(_Request, frozen=True, kw_only=True, tag="describe"):
    """Ask for a sink's last committed batch and its undecided batches."""

    topic_ids: Annotated[tuple[UUID, ...], Meta(max_length=10_000)] = ()
    """The topics whose `Response.former_ids` are wanted."""


Request = Enlist | Commit | Abort | Extend | Describe


class Undecided(Struct, frozen=True, kw_only=True):
    """An undecided batch. `voted` of its `members` have voted. `deadline_ms` is wall-clock time."""

    batch: int
    attempt: str
    members: int
    voted: int
    deadline_ms: int


class Response(Answer, frozen=True, kw_only=True):
    """The response to every SEALOG_MULTI_PRODUCER request.

    `repeated` means that the batch was decided before this request. `batch`, `attempt` and `members` then describe
    the recorded outcome.
    """

    batch: int = -1
    attempt: str = ""
    members: int = 0
    repeated: bool = False
    undecided: tuple[Undecided, ...] = ()
    fingerprint: str = ""
    """If `repeated` is set: the fingerprint that the sink's last batch was committed with."""
    former_ids: tuple[tuple[UUID, ...], ...] = ()
    """What `Describe.topic_ids` were in each cluster from which all those topics were restored with the sinks."""
