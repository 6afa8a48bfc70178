"""The fetching part of ShareFetch: read batches at the group's cursors, offer them to its shard, return what it grants.

See docs/internals/queues.md, "Delivery".
"""

from __future__ import annotations

from bisect import bisect_right
from dataclasses import dataclass, field
from functools import partial
from typing import Final, NamedTuple

from broker.api.context import NodeContext
from broker.api.data.current_offsets import CurrentOffsets
from broker.api.data.fetch import UNSURE_MS, may_read
from broker.api.data.list_offsets import start_offset
from broker.api.waits import result_of
from broker.net.call import Call, Fields, Steps, error_fields
from broker.net.pacing import Step
from broker.peers.queues import AcquireRequest, Grant, Offer, PartitionId, Span
from broker.queues.dispatcher import PARTITIONS_PER_REQUEST, Cursor, ShareSession
from broker.queues.logs import batches_of
from storage.io.clock import Timer
from storage.io.disk import MAX_LOADS, ColdRead
from txn.participant.partition import Partition
from wire.codec.building import to_ms
from wire.errors import ErrorCode, KafkaError
from wire.request_types import ShareFetchRequest

CONFIRM_MS: Final = 1_000
"""A waiting fetch confirms a cursor of this age, because `RecordsAvailable` may be lost or the shard may have moved."""
FIRST_READ_BYTES: Final = 16 << 10
"""The first read of a partition shows how large its records are."""
COUNT_READ_BYTES: Final = 256 << 10
MAX_OFFERED_BATCHES: Final = 500
MAX_LATE_ROUNDS: Final = 4
"""The offers that a fetch may make after its time is up. A new share-partition needs three."""
MAX_DELIVERY_COUNT: Final = (1 << 15) - 1
_BATCH_OPTIMIZED: Final = 0


def led_partition(node: NodeContext, call: Call, wanted: PartitionId) -> Partition:
    """Return a partition that the caller may read, and that this node leads or is about to. Raises KafkaError."""
    topic = node.topics.get_by_id(wanted[0])
    if topic is None:
        raise KafkaError(ErrorCode.unknown_topic_id, "no topic has this id")
    authorizer = node.access.authorizer
    if authorizer.enabled and authorizer.restricts(call.caller) and not may_read(node, call, topic.name):
        raise KafkaError(ErrorCode.topic_authorization_failed)
    partition = node.topics.partition(topic, wanted[1])
    is_led = node.cluster.leads(partition) or node.cluster.is_held_for_split_or_merge(partition)
    if not is_led or wanted[1] in topic.restoring:
        raise KafkaError(ErrorCode.not_leader_or_follower)
    return partition


@dataclass(slots=True)
class _Read:
    """The batches that one partition offers."""

    partition: Partition
    cursor: Cursor
    first: int = 0
    end: int = 0
    batches: dict[Span, memoryview] = field(default_factory=dict)
    records: int = 0
    size_bytes: int = 0


class _Counted(NamedTuple):
    """The size of a partition's batches from a cursor's offset `first` up to `end`."""

    first: int
    end: int
    size_bytes: int


class Acquisition:
    """Acquires records for one ShareFetch request. It ends with the first records or errors, or after `max_wait`.

    As in Kafka, it locks no record while it waits for the logs to have `min_bytes` beyond the group's cursors.
    """

    def __init__(
        self, node: NodeContext, call: Call, session: ShareSession, request: ShareFetchRequest
    ) -> None:
        self._node = node
        self._call = call
        self._session = session
        self._request = request
        self._settings = node.settings.share(session.group_id)
        self._results: dict[PartitionId, Fields] = {}
        self._watched: dict[Cursor, Partition] = {}
        self._busy: list[Cursor] = []
        self._counted: dict[Cursor, _Counted] = {}
        self._lacks_bytes = False
        self._is_woken = False
        self._pause_ms = CONFIRM_MS
        self._sleep: tuple[Step, Timer] | None = None
        self._records_left = self._bytes_left = self._batches_left = 0
        """For the current round of offers."""

    def run(self) -> Steps[dict[PartitionId, Fields]]:
        """Return the fields of each partition that has records or an error."""
        session, clock = self._session, self._node.scheduler.monotonic_ms
        deadline_ms, epoch, late_rounds = clock() + to_ms(self._request.max_wait), session.epoch, 0
        if self._request.max_records <= 0:
            return {}
        self._call.on_abandoned = self._stop
        while session.cursors and session.epoch == epoch and late_rounds < MAX_LATE_ROUNDS:
            self._is_woken, self._pause_ms = False, CONFIRM_MS
            has_moved = yield from self._round(may_wait=clock() < deadline_ms)
            left_ms = deadline_ms - clock()
            has_moved |= self._lacks_bytes and left_ms <= 0
            if self._results or self._call.abandoned or (left_ms <= 0 and not has_moved):
                break
            late_rounds += left_ms <= 0
            if not (has_moved or self._is_woken):
                yield partial(self._wait, min(left_ms, self._pause_ms))
        self._stop()
        return self._results

    def _round(self, *, may_wait: bool) -> Steps[bool]:
        """Make one request to the shard, if there is a reason. Returns whether another round might get further."""
        node, request, tenant = self._node, self._request, self._call.tenant
        self._records_left = min(request.max_records, self._settings.max_record_locks)
        self._bytes_left = max(1, min(request.max_bytes, node.config.limits.fetch_answer_bytes))
        if tenant is not None:
            self._bytes_left = min(self._bytes_left, max(1, tenant.spare_bytes()))
        self._batches_left = MAX_OFFERED_BATCHES
        offered: list[tuple[Offer, _Read]] = []
        cursors = list(self._session.cursors.items())
        start = self._session.epoch % len(cursors)  # The order rotates, so that no partition starves.
        min_bytes = min(request.min_bytes, self._bytes_left)
        self._lacks_bytes = (
            may_wait and min_bytes > 1 and not (yield from self._has_bytes(cursors, min_bytes))
        )
        for wanted, cursor in cursors[start:] + cursors[:start]:
            if not self._has_room() or len(offered) == PARTITIONS_PER_REQUEST or self._call.abandoned:
                break
            try:
                read = _Read(led_partition(node, self._call, wanted), cursor)
                if offer := (yield from self._offer(wanted, read)):
                    offered.append((offer, read))
            except KafkaError as refused:
                self._results[wanted] = error_fields(refused)
            yield 20
        has_moved = bool(offered) and (yield from self._ask(offered))
        self._free_cursors(wake=bool(offered))
        return has_moved or len(offered) == PARTITIONS_PER_REQUEST

    def _has_bytes(self, cursors: list[tuple[PartitionId, Cursor]], min_bytes: int) -> Steps[bool]:
        """Return whether the logs have `min_bytes` beyond the cursors. Errors and old records also end the wait."""
        for wanted, cursor in cursors:
            try:
                partition = led_partition(self._node, self._call, wanted)
                self._watch(cursor, partition)
                min_bytes -= yield from self._count_bytes(partition, cursor, min_bytes)
            except (KafkaError, ColdRead):
                return True
            if min_bytes <= 0:
                return True
            yield 10
        return False

    def _count_bytes(self, partition: Partition, cursor: Cursor, enough: int) -> Steps[int]:
        """Continue the count of an earlier round, unless the cursor has moved. Raises as `Partition.fetch` does."""
        first, committed = cursor.next_offset, self._settings.read_committed
        if first is None:
            return 0
        counted = self._counted.get(cursor)
        if counted is None or counted.first != first:
            counted = _Counted(first, first, 0)
        while counted.size_bytes < enough and counted.end < partition.readable_end(read_committed=committed):
            found = partition.fetch(
                counted.end,
                read_committed=committed,
                max_bytes=min(enough, COUNT_READ_BYTES),
                at_least_one=True,
                cached_only=True,
            )
            if found.next_offset <= counted.end:
                break
            size_bytes = found.size_bytes + found.skipped_bytes
            counted = self._counted[cursor] = _Counted(
                first, found.next_offset, counted.size_bytes + size_bytes
            )
            yield 30 + 5 * len(found.records) + size_bytes // 2048
        return counted.size_bytes

    def _has_room(self) -> bool:
        return min(self._records_left, self._bytes_left, self._batches_left) > 0

    def _offer(self, wanted: PartitionId, read: _Read) -> Steps[Offer | None]:
        node, partition, cursor, committed = (
            self._node,
            read.partition,
            read.cursor,
            self._settings.read_committed,
        )
        self._watch(cursor, partition)
        if cursor.leader_epoch != partition.log.term and partition.earliest_offset:
            # The shard finishes all offsets below the log start, and a new leader may not know its remote log yet.
            current = CurrentOffsets(node.read_barrier, node.cluster)
            yield from current.for_list_offsets(stable=(), starts=[partition])
            if partition not in current:
                self._pause_ms = UNSURE_MS
                return None
        if not (node.cluster.leads(partition) and node.cluster.has_committed_in_term(partition)):
            self._pause_ms = UNSURE_MS
            return None
        if cursor.is_busy:
            return None
        epoch, log = (
            partition.log.term,
            (partition.earliest_offset, partition.readable_end(read_committed=committed)),
        )
        truncations = len(node.topics.truncations_of(*wanted))
        is_due = cursor.leader_epoch != epoch or node.scheduler.monotonic_ms() >= cursor.asked_ms + CONFIRM_MS
        offset, initial = cursor.next_offset, None
        has_records = offset is not None and offset < log[1] and not self._lacks_bytes
        if not (is_due or cursor.start_timestamp is not None or has_records):
            return None
        cursor.is_busy, cursor.was_moved = True, False
        self._busy.append(cursor)
        if cursor.start_timestamp is not None:
            offset = initial = yield from start_offset(
                node, self._call, partition, cursor.start_timestamp, log[1]
            )
        if offset is not None and not self._lacks_bytes:
            read.first = read.end = max(offset, log[0])
            yield from self._read(read, log[1])
        if not is_due and initial is None and read.end == offset:
            return None  # Tiered storage has yet to load the records.
        return Offer(wanted, epoch, log, (read.first, read.end), list(read.batches), initial, truncations)

    def _read(self, read: _Read, log_end: int) -> Steps[None]:
        """Add batches to `read` until the round has enough."""
        partition, log, loads = read.partition, read.partition.log, 0
        while partition.log is log and partition.earliest_offset <= read.end < log_end and self._has_room():
            guess = self._records_left * read.size_bytes // read.records if read.records else 0
            try:
                found = self._node.dispatcher.logs.read(
                    partition,
                    read.end,
                    min(self._bytes_left, FIRST_READ_BYTES + guess),
                    read_committed=self._settings.read_committed,
                    cached_only=loads < MAX_LOADS,
                )
            except ColdRead as cold:
                load = cold.load
            else:
                if found is None or found.next_offset <= read.end:
                    return
                for header, batch in batches_of(found):
                    if read.batches and len(batch) > self._bytes_left:
                        self._bytes_left = 0
                    if not self._has_room():
                        break
                    first, read.end = max(header.base_offset, read.end), header.last_offset + 1
                    self._batches_left -= 1
                    if header.record_count and not header.is_control:
                        read.batches[first, read.end] = batch
                        read.records += header.record_count
                        read.size_bytes += len(batch)
                        self._records_left -= read.end - first
                        self._bytes_left -= len(batch)
                yield 30 + 5 * len(found.records) + (found.size_bytes + found.skipped_bytes) // 2048
                continue
            loads += 1
            yield load

    def _ask(self, offered: list[tuple[Offer, _Read]]) -> Steps[bool]:
        """Send the offers, and return whether any cursor has moved."""
        build = partial(
            AcquireRequest,
            read_committed=self._settings.read_committed,
            max_records=self._request.max_records,
            whole_batches=getattr(self._request, "share_acquire_mode", _BATCH_OPTIMIZED) == _BATCH_OPTIMIZED,
            offers=[offer for offer, _ in offered],
        )
        size_bytes = sum(read.size_bytes for _, read in offered)
        self._call.retain(size_bytes)
        response = yield from result_of(partial(self._node.dispatcher.acquire, self._session, build))
        has_moved = False
        for (offer, read), grant in zip(offered, response.grants if response else (), strict=False):
            cursor = read.cursor
            has_moved |= (grant.next_offset, grant.start_timestamp) != (
                cursor.next_offset,
                cursor.start_timestamp,
            )
            cursor.leader_epoch, cursor.asked_ms = offer.leader_epoch, self._node.scheduler.monotonic_ms()
            cursor.start_timestamp = grant.start_timestamp
            if not cursor.was_moved:
                cursor.next_offset = grant.next_offset
            if grant.error:
                self._results[offer.partition] = {"error_code": grant.error}
            elif grant.acquired:
                self._results[offer.partition] = _acquired_fields(read, grant)
        if not self._results:
            self._call.retain(-size_bytes)
        return has_moved

    # Waiting.

    def _watch(self, cursor: Cursor, partition: Partition) -> None:
        if cursor not in self._watched:
            self._watched[cursor] = partition
            cursor.waiters[self._wake] = None
            partition.add_waiter(self._wake)

    def _wait(self, delay_ms: int, resume: Step) -> None:
        self._sleep = resume, self._node.scheduler.call_later(delay_ms, self._wake)

    def _wake(self) -> None:
        self._is_woken = True
        if self._sleep is not None:
            (resume, timer), self._sleep = self._sleep, None
            timer.cancel()
            resume()

    def _free_cursors(self, *, wake: bool) -> None:
        busy, self._busy, was_woken = self._busy, [], self._is_woken
        for cursor in busy:
            cursor.is_busy = False
            if wake:
                cursor.wake()
        self._is_woken = was_woken

    def _stop(self) -> None:
        self._call.on_abandoned = None
        if self._sleep is not None:
            self._sleep[1].cancel()
            self._sleep = None
        for cursor, partition in self._watched.items():
            cursor.waiters.pop(self._wake, None)
            partition.remove_waiter(self._wake)
        self._free_cursors(wake=True)


def _acquired_fields(read: _Read, grant: Grant) -> Fields:
    """Return the batches that have acquired records. The consumer ignores their other records."""
    ends = [end for _, end, _ in grant.acquired]
    records = b"".join(
        batch
        for (first, end), batch in read.batches.items()
        if first < ends[-1] and grant.acquired[bisect_right(ends, first)][0] < end
    )
    read.partition.bytes_out += len(records)
    acquired = [
        {"first_offset": first, "last_offset": end - 1, "delivery_count": min(count, MAX_DELIVERY_COUNT)}
        for first, end, count in grant.acquired
    ]
    return {"records": records, "acquired_records": acquired}
