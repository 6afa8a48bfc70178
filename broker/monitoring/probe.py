"""The interface through which monitoring reads the engine. `broker.app.probes` implements it."""

from __future__ import annotations

from collections.abc import Collection, Iterable, Mapping, Sequence
from typing import NamedTuple, Protocol

from broker.monitoring.problems import Finding
from txn.core.stats import TransactionStats
from txn.participant.partition import Partition
from txn.transaction import Transaction
from wire.admin.cluster import Node, Range
from wire.admin.inspection import Phase


class TieringStats(NamedTuple):
    """Tiered storage on one node. The mappings are by topic, and cover the partitions that the node leads."""

    remote_bytes: Mapping[str, int]
    backlog_bytes: Mapping[str, int]
    uploaded_segments: int
    uploaded_bytes: int
    downloaded_bytes: int
    cached_bytes: int
    write_errors: int
    read_errors: int


class Probe(Protocol):
    """A read-only view of one node. No method blocks, and each works in every phase."""

    @property
    def transaction_stats(self) -> TransactionStats:
        """The coordinator's counters since the process started."""

    def phase(self) -> Phase:
        """Whether the node is catching up with the cluster, serving, or shutting down."""

    def cluster_id(self) -> str:
        """The cluster's id, or "" before the first election."""

    def controller(self) -> int:
        """The controller's node id, or -1."""

    def nodes(self) -> Sequence[Node]:
        """The cluster's members as this node sees them."""

    def down_nodes(self) -> Collection[int]:
        """The ids of the `nodes` that are unreachable."""

    def node_at(self, address: str) -> int | None:
        """The id of the node that clients reach at HOST:PORT."""

    def ranges(self) -> Sequence[Range]:
        """All Raft groups as this node sees them."""

    def ranges_at_risk(self) -> Sequence[Range]:
        """Those of `ranges` that may be leaderless or under-replicated. Cheap while the cluster is healthy."""

    def elections_won(self) -> Mapping[str, int]:
        """How often this node became a leader, by kind of Raft group."""

    def topics(self) -> Iterable[tuple[str, Sequence[Partition]]]:
        """Every topic's name and partitions, including partitions without a replica here."""

    def leads(self, partition: Partition) -> bool:
        """Whether this node is the partition's leader."""

    def open_transactions(self) -> Iterable[Transaction]:
        """The undecided transactions that this node coordinates."""

    def uncollected_records(self) -> tuple[int, int]:
        """How many transaction records and pending offsets this node's coordinator shards still store."""

    def committed_offsets(self) -> Iterable[tuple[str, str, int, int]]:
        """(group, topic, partition, offset) for the consumer groups that this node coordinates."""

    def tiering_stats(self) -> TieringStats:
        """The sizes and counters of tiered storage."""

    def faults(self) -> Iterable[Finding]:
        """The problems that only the engine can see, such as a failed log."""
