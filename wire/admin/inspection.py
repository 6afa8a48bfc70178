"""SealogInspect: read-only questions about one node that Kafka's APIs cannot ask.

The node that receives a request answers it from its own state and never forwards it, so the API works while the
cluster has no controller. Times are milliseconds since the Unix epoch unless a field says otherwise.
"""

from __future__ import annotations

from typing import Annotated, Literal

from msgspec import Meta, Struct

from wire.admin.cluster import LayoutChange, Node, Range
from wire.admin.private_answer import Answer

Offset = Annotated[int, Meta(ge=0, le=(1 << 63) - 1)]
Severity = Literal["info", "warning", "critical"]
SEVERITIES: tuple[Severity, ...] = ("critical", "warning", "info")
"""The worst comes first. "info" needs an operator's attention, but does not make the cluster unhealthy."""
Phase = Literal["starting", "serving", "stopping"]


class _Request(Struct, frozen=True, kw_only=True, forbid_unknown_fields=True, tag_field="op"):
    pass


class DescribeNode(_Request, frozen=True, kw_only=True, tag="node"):
    """Ask for the node's health and its view of the cluster."""


class DescribeTransactions(_Request, frozen=True, kw_only=True, tag="transactions"):
    """Ask for the oldest undecided and the latest finished transactions that the node coordinates.

    With `producer_ids`, only the undecided transactions of these producers are returned.
    """

    producer_ids: Annotated[tuple[int, ...], Meta(max_length=10_000)] | None = None
    transactional_id: str | None = None


class DescribePartition(_Request, frozen=True, kw_only=True, tag="partition"):
    """Ask a partition's leader for its undecided transactions, and for the aborted ones in [start, end)."""

    topic: Annotated[str, Meta(min_length=1, max_length=249)]
    partition: Annotated[int, Meta(ge=0, lt=1 << 31)]
    start: Offset = 0
    end: Offset = 0


class DescribeQueues(_Request, frozen=True, kw_only=True, tag="queues"):
    """Ask for the share group `name`, or for all that the node coordinates. The node asks their partitions' leaders."""

    name: Annotated[str, Meta(max_length=32_767)] | None = None


Request = DescribeNode | DescribeTransactions | DescribePartition | DescribeQueues


class Problem(Struct, frozen=True, kw_only=True):
    """A state that needs an operator. `kind` is a section of the runbook; `subject` is what it is about."""

    kind: str
    severity: Severity
    subject: str
    message: str
    node: int
    since_ms: int


class Throughput(Struct, frozen=True, kw_only=True):
    """Rates per second over the interval that ended at `time_ms`."""

    time_ms: int
    bytes_in: float = 0.0
    bytes_out: float = 0.0
    records_in: float = 0.0
    commits: float = 0.0
    aborts: float = 0.0


class NodeStatus(Struct, frozen=True, kw_only=True):
    """One node's report. `nodes` and `ranges` are its view; it knows the lag of the ranges that it leads."""

    node_id: int
    cluster_id: str
    controller: int
    phase: Phase
    ready: bool
    now_ms: int
    started_ms: int
    connections: int
    disk_total_bytes: int
    """-1 if unknown, as is `disk_free_bytes`."""
    disk_free_bytes: int
    topics: int
    partitions: int
    open_transactions: int
    nodes: tuple[Node, ...]
    ranges: tuple[Range, ...]
    problems: tuple[Problem, ...]
    throughput: tuple[Throughput, ...]
    last_backup_ms: int | None = None
    """When the newest complete backup began."""
    changes: tuple[LayoutChange, ...] = ()
    """Only the controller reports them."""


class Sink(Struct, frozen=True, kw_only=True):
    """The multi-producer transaction that decides a member's outcome."""

    sink: str
    batch: int
    attempt: str


class OpenTransaction(Struct, frozen=True, kw_only=True):
    """A transaction without an outcome. `deadline_ms` is None for two-phase commit (KIP-939), and with `must_wait`."""

    transactional_id: str
    producer_id: int
    producer_epoch: int
    sequence: int
    """With producer id and epoch, this identifies the transaction: under transactions v1 the epoch is reused."""
    state: str
    started_ms: int
    deadline_ms: int | None
    partitions: tuple[tuple[str, int], ...]
    groups: tuple[str, ...]
    member_of: Sink | None = None
    awaited_partitions: tuple[tuple[str, int], ...] = ()
    awaited_groups: tuple[str, ...] = ()
    """Those of `partitions` and `groups` whose votes its commit waits for."""
    must_wait: str | None = None
    """Why only those votes can end it, and neither its timeout nor an administrator; None if these can."""
    is_stuck: bool = False
    """It has been open for longer than its coordinator's `transaction_stuck_ms`."""


class FinishedTransaction(Struct, frozen=True, kw_only=True):
    """A recent outcome. `abort_cause` is None for a commit."""

    transactional_id: str
    producer_id: int
    started_ms: int
    finished_ms: int
    partitions: int
    abort_cause: str | None


class Transactions(Struct, frozen=True, kw_only=True):
    """The transactions in a SealogInspect response.

    `open` is sorted oldest first, and is shorter than `open_count` if the limit cut it.
    """

    now_ms: int
    open_count: int = 0
    open: tuple[OpenTransaction, ...] = ()
    finished: tuple[FinishedTransaction, ...] = ()


class Undecided(Struct, frozen=True, kw_only=True):
    """A transaction whose outcome the partition does not know yet."""

    producer_id: int
    producer_epoch: int
    sequence: int
    first_offset: int


class PartitionState(Struct, frozen=True, kw_only=True):
    """The transaction state of one partition in a SealogInspect response.

    `undecided` is sorted by offset. `aborted` holds (producer id, first offset, last offset).
    """

    log_start_offset: int
    last_stable_offset: int
    high_watermark: int
    undecided: tuple[Undecided, ...]
    aborted: tuple[tuple[int, int, int], ...]


class QueuePartition(Struct, frozen=True, kw_only=True):
    """A share group's progress in one partition. The last three fields count since its start was last reset."""

    topic: str
    partition: int
    start_offset: int
    backlog: int | None
    """The offsets up to the high watermark that are not finished. None if the leader does not answer."""
    in_flight: int
    """The records that a member has locked or an undecided transaction has acknowledged."""
    archiving: int
    """Those that wait for their dead letters."""
    redeliveries: int
    dead_letters: int
    discarded: int
    """The records that were rejected or reached the delivery limit without a dead-letter topic."""


class QueueStatus(Struct, frozen=True, kw_only=True):
    """One share group. A text is empty if there is no such thing."""

    name: str
    members: int
    exactly_once: bool
    delivery_count_limit: int
    lock_duration_ms: int
    dead_letter_topic: str
    dead_letter_error: str
    conflicts: int
    """The refused acknowledgements of transactions, since the group's coordinator last changed."""
    last_conflict: str
    partitions: tuple[QueuePartition, ...]


class Response(Answer, frozen=True, kw_only=True):
    """Unless `error` is set, the field that matches the request is."""

    node: NodeStatus | None = None
    transactions: Transactions | None = None
    partition: PartitionState | None = None
    queues: tuple[QueueStatus, ...] = ()
