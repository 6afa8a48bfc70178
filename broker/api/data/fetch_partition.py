"""Reads one partition for a Fetch: checks its leader, epoch and offset, and takes records from where they are."""

from __future__ import annotations

from typing import Any

from msgspec import Struct

from broker.api.context import NodeContext
from broker.api.data import leader_hints
from broker.api.data.current_offsets import CurrentOffsets
from broker.metadata.cluster_view import NO_NODE
from broker.net.call import Call
from broker.net.fetch_session import FetchSession
from broker.net.read_ahead import Wanted
from broker.replicas.topics import ReplicatedTopic
from broker.replicas.transactions.read_barrier import prepared_transactions
from txn.participant.partition import Partition, Slice
from wire.codec.fetch_codec import (
    FIRST_WITH_ENDPOINTS,
    FIRST_WITH_TOPIC_ID,
    FetchPartitionResult,
)
from wire.errors import ErrorCode, KafkaError
from wire.request_types import FetchPartition, FetchRequest

_READ_COMMITTED = 1
UNKNOWN_OFFSET = -1
_READ_COST_US = 30
_SKIP_COST_US = 1_000
"""Charged for a read that may have passed over aborted batches, which its result does not show."""


class PartitionRead(Struct, frozen=True):
    """The result of reading one partition.

    `next` is where the next fetch will find more data, if any. `is_cut` means that the read stopped at the size
    limit of the response, not at that of the partition.
    """

    result: FetchPartitionResult
    size_bytes: int
    next: Wanted | None
    is_cut: bool
    available_bytes: int = 0
    """What counts towards `min_bytes`. As in Kafka, that is the log's bytes up to the limits, sent or not."""


class PartitionReader:
    """Reads the partitions of one Fetch request, and collects what the request must act on.

    Attributes:
        current: The partitions that the read barrier has covered.
        beyond_end: The partitions whose fetch offset was above their end.
        is_unsure: A read met a leader that has not committed in its term. That is temporary, so the fetch waits.
        awaits_remote: A read has asked tiered storage for records that have yet to arrive.
        has_remote_records: A read has returned records from tiered storage. It stops at the end of a block, so waiting
            for `min_bytes` would not add to it.
        sent: The bytes read, by partition. They are counted if these reads become the response.
    """

    __slots__ = (
        "_call",
        "_node",
        "_session",
        "_view",
        "awaits_remote",
        "beyond_end",
        "current",
        "has_remote_records",
        "is_read_committed",
        "is_unsure",
        "rack",
        "sent",
    )

    def __init__(
        self, node: NodeContext, call: Call, request: FetchRequest, session: FetchSession | None
    ) -> None:
        self._node = node
        self._call = call
        call.history.fetch_offsets = {}
        self._session = session
        self._view = node.cluster
        self.is_read_committed = request.isolation_level == _READ_COMMITTED
        self.rack: str = getattr(request, "rack_id", "")
        self.current: CurrentOffsets | None = None
        self.beyond_end: list[Partition] = []
        self.is_unsure = self.awaits_remote = self.has_remote_records = False
        self.sent: list[tuple[Partition, int]] = []

    def read(
        self, topic: ReplicatedTopic | None, one: FetchPartition, left: int, *, first: bool, cached_only: bool
    ) -> PartitionRead:
        """Read one partition. An error becomes part of the result.

        Args:
            left: The bytes that the response still has room for.
            first: No other partition has returned records yet.
            cached_only: Whether to raise `ColdRead` instead of waiting for the device.
        """
        partition: Partition | None = None
        try:
            if topic is None and self._call.version >= FIRST_WITH_TOPIC_ID:
                raise KafkaError(ErrorCode.unknown_topic_id)
            partition = self._node.topics.partition(topic, one.partition)
            if self._node.topics.get(partition.topic) is not topic:
                raise KafkaError(ErrorCode.unknown_topic_or_partition)
            leads = self._view.leads(partition)
            if not self.rack and not leads:
                if self._view.is_held_for_split_or_merge(partition):
                    self.is_unsure = True  # This node may be about to lead the partition's new range.
                raise KafkaError(ErrorCode.not_leader_or_follower)
            epoch = getattr(one, "current_leader_epoch", -1)
            if epoch != -1:
                check_leader_epoch(partition, epoch)
                self._call.history.fetch_offsets[partition] = one.fetch_offset
            if leads and not self._view.has_committed_in_term(partition):
                # The high watermark may still be below acknowledged writes, so a consumer could stop too early.
                self.is_unsure = True
                raise KafkaError(ErrorCode.not_leader_or_follower)
            high_watermark, stable = partition.high_watermark, partition.last_stable_offset
            replica = self._replica_for(partition, one.fetch_offset, leads=leads) if self.rack else NO_NODE
            if one.fetch_offset > partition.end_offset:
                self.beyond_end.append(partition)
                raise KafkaError(ErrorCode.offset_out_of_range)
            if one.fetch_offset < partition.earliest_offset:
                raise KafkaError(ErrorCode.offset_out_of_range)
            limit = stable if self.is_read_committed else high_watermark
            if (
                stable < high_watermark
                and self.current is not None
                and leads
                and partition not in self.current
                and not (self._session is not None and self._session.was_idle(partition))
                and prepared_transactions(partition)
            ):
                # The consumer still gets the records below the limit, but must not take that limit for the end.
                stable = UNKNOWN_OFFSET
                self.is_unsure |= not self.current.is_in_doubt(partition)
            records: list[Any] = []
            size = available = 0
            wanted: Wanted | None = None
            is_cut = False
            if one.fetch_offset < limit and replica == NO_NODE:
                wanted = Wanted(partition, one.fetch_offset, self.is_read_committed, one.partition_max_bytes)
                # The first batch of a response is returned even if it exceeds the limits (KIP-74).
                if left > 0 or first:
                    found = self._fetch(wanted, left, first=first, cached_only=cached_only)
                    records, size = found.records, found.size_bytes
                    has_more = found.next_offset < limit
                    # A remote partition whose data has yet to arrive must not hold up the partitions after it.
                    is_remote = one.fetch_offset < partition.log_start_offset
                    is_cut = has_more and left < one.partition_max_bytes and not is_remote
                    allowed = min(left, one.partition_max_bytes)
                    is_full = has_more and not is_remote and (size > 0 or not first)
                    available = max(size, allowed if is_full else min(allowed, size + found.skipped_bytes))
                    if size:
                        self.sent.append((partition, size))
                        wanted = wanted._replace(offset=found.next_offset) if has_more else None
                if wanted is not None and wanted.offset < partition.log_start_offset:
                    wanted = None  # tiered storage does its own reading ahead
            return PartitionRead(
                FetchPartitionResult(
                    one.partition,
                    ErrorCode.none,
                    high_watermark,
                    stable,
                    partition.earliest_offset,
                    preferred_read_replica=replica,
                    records=records,
                ),
                size,
                wanted,
                is_cut,
                available,
            )
        except KafkaError as refused:
            result = FetchPartitionResult(one.partition, refused.code)
            if refused.code in leader_hints.OF_FETCH and self._call.version >= FIRST_WITH_ENDPOINTS:
                stale_epoch = refused.code is ErrorCode.fenced_leader_epoch
                leader_hints.name_leader(self._view, partition, result, even_self=stale_epoch)
            return PartitionRead(result, 0, None, False)

    def _fetch(self, wanted: Wanted, left: int, *, first: bool, cached_only: bool) -> Slice:
        allowed = min(left, wanted.max_bytes)
        if wanted.offset < wanted.partition.log_start_offset:
            return self._fetch_remote(wanted, allowed, first=first)
        ahead = self._call.read_ahead
        if ahead is not None and not ahead.is_empty:
            kept = ahead.take(wanted._replace(max_bytes=allowed))
            if kept is not None:
                return kept
        found = wanted.partition.fetch(
            wanted.offset,
            read_committed=wanted.read_committed,
            max_bytes=allowed,
            at_least_one=first,
            cached_only=cached_only,
        )
        self._call.meter.spent_us += _READ_COST_US + 2 * len(found.records) + found.size_bytes // 2048
        if wanted.read_committed and wanted.partition.transactions.aborted_count:
            self._call.meter.spent_us += min(_SKIP_COST_US, max(0, found.next_offset - wanted.offset))
        return found

    def _fetch_remote(self, wanted: Wanted, max_bytes: int, *, first: bool) -> Slice:
        found = self._node.tiering.reads.fetch(
            wanted.partition,
            wanted.offset,
            read_committed=wanted.read_committed,
            max_bytes=max_bytes,
            at_least_one=first,
        )
        self._call.meter.spent_us += _READ_COST_US + (2 * len(found.records) if found is not None else 0)
        self.awaits_remote |= found is None
        self.has_remote_records |= found is not None and found.size_bytes > 0
        return found or Slice([], 0)

    def _replica_for(self, partition: Partition, fetch_offset: int, *, leads: bool) -> int:
        """Return the preferred read replica for the client's rack (KIP-392), or NO_NODE if this node serves the fetch.

        Raises:
            KafkaError: This node has no replica, or is a follower that lacks the offset.
        """
        view = self._view
        if leads:
            if not partition.earliest_offset <= fetch_offset <= partition.high_watermark:
                return NO_NODE
            near = {one.id for one in view.brokers() if one.rack == self.rack}
            if view.node_id in near:
                return NO_NODE
            # An in-sync follower is at most one heartbeat behind the leader's offsets.
            return min(near.intersection(view.leadership(partition).in_sync), default=NO_NODE)
        if view.node_id not in view.leadership(partition).replicas:
            raise KafkaError(ErrorCode.not_leader_or_follower)
        if fetch_offset > partition.end_offset:
            # The offset may be valid at the leader, and this error sends the client back there.
            raise KafkaError(ErrorCode.offset_not_available)
        if fetch_offset < partition.earliest_offset:
            raise KafkaError(ErrorCode.offset_out_of_range)
        return NO_NODE


def check_leader_epoch(partition: Partition, current_leader_epoch: int) -> None:
    """Raise FENCED_LEADER_EPOCH or UNKNOWN_LEADER_EPOCH if the client's epoch is older or newer (KIP-320)."""
    if current_leader_epoch == -1:
        return
    if current_leader_epoch < partition.log.term:
        raise KafkaError(ErrorCode.fenced_leader_epoch)
    if current_leader_epoch > partition.log.term:
        raise KafkaError(ErrorCode.unknown_leader_epoch)
