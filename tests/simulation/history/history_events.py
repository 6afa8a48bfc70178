"""The events of a history, as plain data. They are the checker's only input.

A history lists events in the order in which they happened. The `begun` field of a read is the length of the list
when the request was sent, which tells the checker what preceded it. Histories of real processes have no common
clock, so they omit such reads, and the real-time checks do not apply.
"""

from collections.abc import Mapping
from dataclasses import dataclass
from typing import Literal

from wire.admin.snapshots import PartitionSnapshot

Partition = tuple[str, int]
Transaction = tuple[str, int]


@dataclass(frozen=True, slots=True)
class Begun:
    """A transaction begins; `producer` is its transactional id, across all producers that use it."""

    producer: str
    txn: int
    instance: int = 0
    """Identifies the producer instance. Later instances have higher numbers."""
    durable: bool = False
    """The transaction is durable and its timeout outlasts the history: only its producers may end it."""


@dataclass(frozen=True, slots=True)
class Refused:
    """A write or the commit of a transaction got an error that clients do not retry."""

    producer: str
    txn: int
    error: str
    maybe_fenced: bool
    """The error is also the one that a fenced producer gets."""


@dataclass(frozen=True, slots=True)
class Fenced:
    """An instance of a transactional id was initialized, which fences all earlier instances."""

    producer: str
    instance: int


@dataclass(frozen=True, slots=True)
class Sent:
    """A record is about to be sent. `txn` is None outside a transaction."""

    producer: str
    txn: int | None
    topic: str
    partition: int
    value: str
    key: str | None = None
    source: str | None = None
    """In an exactly-once loop, the value of the input record."""
    producer_id: int = -1
    """In a transaction. Only the check of snapshots needs it."""


@dataclass(frozen=True, slots=True)
class Placed:
    """A write was acknowledged at this offset. This says nothing about the outcome of its transaction."""

    value: str
    offset: int


@dataclass(frozen=True, slots=True)
class PlainAcked:
    """A record outside of transactions was acknowledged, at this offset if that is known."""

    value: str
    offset: int | None = None


@dataclass(frozen=True, slots=True)
class OffsetsSent:
    """A group's offset is about to be sent within a transaction."""

    producer: str
    txn: int
    group: str
    topic: str
    partition: int
    offset: int
    start: int | None = None
    """The committed offset from which the transaction consumed, if known. It covers start..offset."""


@dataclass(frozen=True, slots=True)
class ListRead:
    """A transaction read the values of a key before writing to it. It must be the key's only writer."""

    producer: str
    txn: int
    key: str
    values: tuple[str, ...]


@dataclass(frozen=True, slots=True)
class EndCalled:
    """commit or abort is about to be called."""

    producer: str
    txn: int
    commit: bool


@dataclass(frozen=True, slots=True)
class Ended:
    """A commit or abort returned. "failed" means that it was rejected, "unknown" that it may have happened."""

    producer: str
    txn: int
    commit: bool
    outcome: Literal["acked", "failed", "unknown"]


@dataclass(frozen=True, slots=True)
class Unusable:
    """A new producer could not be initialized with this transactional id, despite retries."""

    producer: str
    error: str


@dataclass(frozen=True, slots=True)
class Seen:
    """A consumer received a record during the run. `committed` is true for read_committed."""

    topic: str
    partition: int
    offset: int
    value: str
    committed: bool


@dataclass(frozen=True, slots=True)
class Read:
    """A response to a fetch from offset `first`. The consumer continues at `position`.

    `begun` is the number of events before the request was sent.
    """

    topic: str
    partition: int
    committed: bool
    first: int
    position: int
    records: tuple[tuple[int, str], ...]
    high_watermark: int
    last_stable: int
    log_start: int
    begun: int
    superseded: bool = False
    """Some node was in a later leader epoch than the one that responded. Only the simulator can know this."""
    after_disk_error: bool = False


@dataclass(frozen=True, slots=True)
class OffsetListed:
    """A ListOffsets response. `kind` is the name of the same offset in `Read`."""

    topic: str
    partition: int
    kind: Literal["log_start", "last_stable", "high_watermark"]
    offset: int
    begun: int


@dataclass(frozen=True, slots=True)
class OffsetSeen:
    """The result of an OffsetFetch with `require_stable`. `offset` is None if nothing is committed."""

    group: str
    topic: str
    partition: int
    offset: int | None
    begun: int


@dataclass(frozen=True, slots=True)
class SnapshotTaken:
    """A SealogSnapshot response. `offsets` is by (group, topic, partition), for the requested `groups`."""

    partitions: Mapping[Partition, PartitionSnapshot]
    groups: tuple[str, ...]
    offsets: Mapping[tuple[str, str, int], int]
    begun: int


@dataclass(frozen=True, slots=True)
class Deleted:
    """Deletion of the topic was requested, so its records may disappear at any time."""

    topic: str


@dataclass(frozen=True, slots=True)
class Compacted:
    """The topic is compacted, so only the last record of each key must remain."""

    topic: str


@dataclass(frozen=True, slots=True)
class StoppedWaiting:
    """A coordinator ended this producer's overdue abort without a participant that had not answered (C6)."""

    producer_id: int


@dataclass(frozen=True, slots=True)
class ShardHadLoss:
    """A coordinator shard was loaded after a new Loss entry, so it may have forgotten open transactions (E3)."""


@dataclass(frozen=True, slots=True)
class FinalRead:
    """All records of a final read from the log start, and the position that it reached."""

    topic: str
    partition: int
    committed: bool
    records: tuple[tuple[int, str], ...]
    position: int


@dataclass(frozen=True, slots=True)
class FinalEnds:
    """A partition's offsets at the end."""

    topic: str
    partition: int
    log_start: int
    last_stable: int
    high_watermark: int


@dataclass(frozen=True, slots=True)
class FinalOffset:
    """A group's final committed offset, or None if it has none. `error` is set if the fetch failed."""

    group: str
    topic: str
    partition: int
    offset: int | None
    error: str | None = None


@dataclass(frozen=True, slots=True)
class Delivered:
    """A member of a `read_committed` share group has acquired a job."""

    group: str
    value: str
    begun: int
    superseded: bool
    """The group's shard may have had a deposed leader when the fetch began (Q5)."""


@dataclass(frozen=True, slots=True)
class Listed:
    """A transaction's acknowledgement of these jobs was answered."""

    producer: str
    txn: int
    group: str
    values: tuple[str, ...]
    is_conflict: bool


@dataclass(frozen=True, slots=True)
class Accepted:
    """An ordinary acceptance of these jobs has succeeded, in a group without transactions."""

    group: str
    values: tuple[str, ...]


@dataclass(frozen=True, slots=True)
class Drained:
    """A share group's state after its last worker has finished. A history has at most one exactly-once group."""

    group: str
    exactly_once: bool
    starts: Mapping[Partition, int]
    backlog: int
    dead_letters: tuple[str, ...]


ClientEvent = (
    Begun
    | Refused
    | Fenced
    | Sent
    | Placed
    | PlainAcked
    | OffsetsSent
    | ListRead
    | EndCalled
    | Ended
    | Unusable
    | Seen
    | Read
    | OffsetListed
    | OffsetSeen
    | SnapshotTaken
    | Deleted
    | Compacted
)
QueueEvent = Delivered | Listed | Accepted | Drained
Event = ClientEvent | QueueEvent | ShardHadLoss | StoppedWaiting | FinalRead | FinalEnds | FinalOffset
