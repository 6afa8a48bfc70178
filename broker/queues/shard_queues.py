"""The share-partitions of one coordinator shard, during one term of its leader.

Each is one record in the shard's store, which includes its pending acknowledgements. The shard's log therefore orders
ordinary acknowledgements, archiving and transactions (Q2). Nothing is rolled back: if the store fails, the term ends.
"""

from __future__ import annotations

import logging
from collections.abc import Callable, Collection, Iterable, Mapping
from contextlib import suppress
from dataclasses import dataclass, field, replace
from typing import Final, Protocol
from uuid import UUID

from broker.config.group_settings import ShareSettings
from broker.groups.pending_offsets import Offsets
from broker.metadata.truncations import Truncation
from broker.peers.queues import (
    AcknowledgeRequest,
    AcquireRequest,
    Grant,
    Offer,
    PartitionId,
    RecordsAvailable,
    ReleaseRequest,
    Span,
)
from broker.queues import offset_lists
from broker.queues.share_partition import END, Lock, SharePartition
from storage.io.clock import Scheduler, Timer
from txn import keys
from txn.keys import TxnKey
from txn.ledger import Charges, Resource
from txn.store import Delete, MetaStore, Op, Put, StoreFailed
from wire.errors import ErrorCode, KafkaError

log = logging.getLogger("sealog")

QUEUE_BYTES: Final = 1_500
RUN_BYTES: Final = 300
"""The memory of a share-partition and of each run. It counts towards `limits.offset_bytes`."""
MAX_LISTED: Final = 10_000
"""The items of all lists in one TxnOffsetCommit request."""
RUNS_PER_LOCK: Final = 4
"""Limits the runs that transactions create by acknowledging records which were never delivered."""
LOG_INTERVAL_MS: Final = 1_000
"""A shard logs at most one conflict in this time."""


class QueueHost(Protocol):
    """What `ShardQueues` needs from its shard and its node."""

    def share_settings(self, group_id: str) -> ShareSettings: ...

    def is_reserved(self, group_id: str) -> bool:
        """Return whether no group has this id yet, and its settings are those of an exactly-once share group."""

    def share_group_owner(self, group_id: str) -> str | None:
        """Return who is charged for a share group, or None if there is no such group."""

    def topic_name(self, topic_id: UUID) -> str | None: ...

    def truncations(self, partition: PartitionId) -> list[Truncation]: ...

    def notify_leader(self, node: int, message: RecordsAvailable) -> None: ...

    def write_dead_letters(self, group_id: str) -> None:
        """Make sure that the group's archiving records get their dead letters, in a later event-loop iteration."""


@dataclass(slots=True, eq=False)
class Queue:
    """A share-partition, and what the shard knows about it only in memory."""

    group_id: str
    partition: PartitionId
    records: SharePartition
    log: Span = (0, 0)
    """The offsets that its leader has last reported."""
    leader: int | None = None
    leader_epoch: int = -1
    process: int | None = None
    """The `AcquireRequest.process` through which all present locks were acquired."""
    told: int | None = None
    """The last `next_offset` that the leader was sent."""
    created_lsn: int = 0
    finished_lsn: int = 0
    """Of the last change that may have finished records outside a transaction."""
    timer: Timer | None = None
    timer_at_ms: int = 0


@dataclass(slots=True)
class GroupQueues:
    """The share-partitions of one group, and its problems during this term."""

    partitions: dict[PartitionId, Queue] = field(default_factory=dict)
    conflicts: int = 0
    last_conflict: str = ""
    dead_letter_error: str = ""


class ShardQueues:
    """Stores share-partitions, expires their locks, and implements `pending_offsets.PendingAcknowledgements`."""

    def __init__(self, store: MetaStore, scheduler: Scheduler, charges: Charges, host: QueueHost) -> None:
        self.groups: dict[str, GroupQueues] = {}
        self._store = store
        self._scheduler = scheduler
        self._charges = charges
        self._host = host
        self._listed: dict[TxnKey, dict[Queue, None]] = {}
        """By unresolved transaction: the queues in which it has pending records. A vetoed one may have none."""
        self._next_log_ms = 0
        for key, record in store.scan(keys.SHARE_PARTITIONS):
            queue = self._add(*keys.parse_share_partition(key), SharePartition(*record.value))
            for transaction in queue.records.transactions():
                self._listed.setdefault(transaction, {})[queue] = None
        for key, _ in store.scan(keys.VETOES):
            self._listed.setdefault(keys.parse_txn(key), {})

    def start(self) -> None:
        """Charge for the loaded state and resume its dead letters. Call this when the shard begins to serve."""
        self.forget_deleted_topics()
        self.apply_truncations()
        for group in self.groups.values():
            for queue in group.partitions.values():
                self._changed(queue)

    def of(self, group_id: str) -> Mapping[PartitionId, Queue]:
        group = self.groups.get(group_id)
        return {} if group is None else group.partitions

    def takes(self, group_id: str) -> bool:
        """Return whether a transaction's offsets for this group are acknowledgements."""
        return self._host.share_group_owner(group_id) is not None or self._host.is_reserved(group_id)

    # Requests of partition leaders. A response must wait until the returned lsn is durable.

    def acquire(self, node: int, request: AcquireRequest) -> tuple[list[Grant], int]:
        """Answer the offers of the leader on `node`. As in Kafka, an acquisition itself is not written."""
        settings = self._host.share_settings(request.group_id)
        grants, lsn, left = [], 0, request.max_records
        for offer in request.offers:
            queue = self._queue_for(request, offer, settings)
            if isinstance(queue, Grant):
                grants.append(queue)
                continue
            if queue.process != request.process:
                queue.records.drop_locks()
            queue.leader, queue.leader_epoch, queue.process = node, offer.leader_epoch, request.process
            grant = self._grant(queue, request, offer, left, self._within_budget(queue, settings))
            left -= sum(end - first for first, end, _ in grant.acquired)
            lsn = max(
                lsn, queue.created_lsn
            )  # A lost start at "latest" would be chosen again, and skip records.
            grants.append(grant)
        return grants, lsn

    def _queue_for(self, request: AcquireRequest, offer: Offer, settings: ShareSettings) -> Queue | Grant:
        """Return the queue of an offer, which is created if necessary, or else the answer."""
        if (
            request.read_committed != settings.read_committed
            or not self._host.topic_name(offer.partition[0])
            or offer.truncations != len(self._host.truncations(offer.partition))
        ):
            return Grant([], None)  # One of the two nodes has yet to apply a change of the metadata.
        queue = self.of(request.group_id).get(offer.partition)
        if queue is not None:
            is_deposed = offer.leader_epoch < queue.leader_epoch
            return Grant([], None, error=ErrorCode.not_leader_or_follower) if is_deposed else queue
        if self._host.share_group_owner(request.group_id) is None:
            return Grant([], None, error=ErrorCode.unknown_topic_or_partition)
        if offer.initial_offset is None:
            return Grant([], None, settings.start_timestamp(self._scheduler.now_ms()))
        try:
            return self.reset(
                request.group_id, offer.partition, SharePartition.starting_at(offer.initial_offset)
            )
        except KafkaError as refused:
            return Grant([], None, error=refused.code)

    def _grant(
        self, queue: Queue, request: AcquireRequest, offer: Offer, left: int, settings: ShareSettings
    ) -> Grant:
        records = queue.records
        queue.log = offer.log[0], max(queue.log[1], offer.log[1])
        bounds = [
            0,
            offer.log[0],
            offer.read[0],
            *(at for batch in offer.batches for at in batch),
            offer.read[1],
        ]
        skipped = [
            records.skip(gap) for gap in zip(bounds[::2], bounds[1::2], strict=True) if gap[0] < gap[1]
        ]
        acquired = records.acquired_by(request.number)
        first = records.next_offset(settings.max_record_locks)
        # If an earlier record has become available, the leader reads again, so that redeliveries come first.
        if not acquired and first is not None and offer.read[0] <= first < offer.read[1]:
            lock = Lock(
                request.member_id, request.number, self._scheduler.monotonic_ms() + settings.lock_duration_ms
            )
            records.acquire(offer.batches, lock, left, settings, whole_batches=request.whole_batches)
            acquired, first = (
                records.acquired_by(request.number),
                records.next_offset(settings.max_record_locks),
            )
            self._charge(queue)
            self._arm_timer(queue)
        queue.told = first
        if any(skipped):
            self.save(queue)
        return Grant(acquired, first)

    def _within_budget(self, queue: Queue, settings: ShareSettings) -> ShareSettings:
        """A group whose owner has no memory left gets new records one at a time."""
        has_room = self._charges.ledger.room(Resource.OFFSET_BYTES, self._owner(queue.group_id)) >= 0
        return settings if has_room else replace(settings, max_record_locks=1)

    def acknowledge(self, request: AcknowledgeRequest) -> tuple[list[ErrorCode], int]:
        """Apply a member's acknowledgements, for each partition all or none."""
        settings, now_ms = self._host.share_settings(request.group_id), self._scheduler.monotonic_ms()
        errors, lsn = [], 0
        for partition, acknowledgements in request.partitions:
            queue = self.of(request.group_id).get(partition)
            before = queue.records.runs() if queue else []
            number = request.number if queue and queue.process == request.process else END
            if queue is None or not queue.records.acknowledge(
                request.member_id, acknowledgements, now_ms, settings, number
            ):
                errors.append(ErrorCode.invalid_record_state)
                continue
            if queue.records.runs() != before:
                queue.finished_lsn = self.save(queue)
            errors.append(ErrorCode.none)
            lsn = max(lsn, queue.finished_lsn)
        return errors, lsn

    def release(self, request: ReleaseRequest) -> None:
        """Release what a member has acquired in a share session that has ended."""
        for queue in self.of(request.group_id).values():
            if queue.process == request.process:
                self._release(
                    queue, lambda lock: lock.member_id == request.member_id and lock.request < request.number
                )

    # Transactions.

    def hold(self, transaction: TxnKey, group_id: str, offsets: Offsets) -> str | None:
        """Make the listed records pending, without a flush. Otherwise veto the transaction and return why (Q1, Q6)."""
        listed, reason = self._check(transaction, group_id, offsets)
        if reason is None:
            for queue, spans in listed.items():
                self.hold_spans(transaction, queue, spans)
            return None
        self._listed.setdefault(transaction, {})
        for queue, spans in listed.items():  # Q4 need not wait, because the abort is certain.
            for span in spans:
                queue.records.drop_locks(span)
            self._changed(queue)
        self._apply(Put(keys.veto(transaction), 0))
        if group := self.groups.get(group_id):
            group.conflicts, group.last_conflict = group.conflicts + 1, reason
        if self._scheduler.monotonic_ms() >= self._next_log_ms:
            self._next_log_ms = self._scheduler.monotonic_ms() + LOG_INTERVAL_MS
            log.info(
                "share group %r: the transaction of producer %d must abort: %s",
                group_id,
                transaction[0],
                reason,
            )
        return reason

    def _check(
        self, transaction: TxnKey, group_id: str, offsets: Offsets
    ) -> tuple[dict[Queue, list[Span]], str | None]:
        """Return the records that a request lists, and the first reason to refuse it."""
        listed: dict[Queue, list[Span]] = {}
        if sum(1 + one.metadata.count(",") for one in offsets.values()) > MAX_LISTED:
            return listed, f"a request may list at most {MAX_LISTED} offsets or ranges"
        first_reason = None
        for partition, offset in offsets.items():
            queue = self.of(group_id).get(partition)
            reason: str | None = "the group has not read this partition"
            if queue is not None:
                try:
                    listed[queue] = offset_lists.parse(offset.metadata, offset.offset)
                except ValueError as malformed:
                    reason = str(malformed)
                else:
                    reason = self._refusal(transaction, queue, listed[queue])
            if reason and not first_reason:
                first_reason = f"{self._host.topic_name(partition[0])}-{partition[1]}: {reason}"
        return listed, first_reason

    def _refusal(self, transaction: TxnKey, queue: Queue, spans: list[Span]) -> str | None:
        if spans[-1][1] > queue.log[1]:
            return f"offset {spans[-1][1] - 1} is beyond the log, which ends at {queue.log[1]}"
        # Finishing delivered records frees memory, so it is allowed at the limit.
        undelivered = sum(
            not status.deliveries for span in spans for _, _, status in queue.records.runs(span)
        )
        max_runs = RUNS_PER_LOCK * self._host.share_settings(queue.group_id).max_record_locks
        if undelivered and queue.records.run_count + 2 * undelivered > max_runs:
            return "too many scattered records are acknowledged before their delivery"
        return queue.records.conflict(transaction, spans) or self._charges.ledger.refusal(
            Resource.OFFSET_BYTES, self._owner(queue.group_id), 2 * RUN_BYTES * undelivered
        )

    def hold_spans(self, transaction: TxnKey, queue: Queue, spans: Iterable[Span]) -> None:
        """Make records pending that the caller has checked."""
        before = queue.records.runs()
        queue.records.hold(transaction, spans)
        self._listed.setdefault(transaction, {})[queue] = None
        if queue.records.runs() != before:
            self.save(queue)

    def transactions(self) -> Collection[TxnKey]:
        return self._listed.keys()

    def is_vetoed(self, transaction: TxnKey) -> bool:
        return transaction in self._listed and self._store.get(keys.veto(transaction)) is not None

    def commit(self, transaction: TxnKey) -> None:
        for queue in self._listed.pop(transaction, ()):
            queue.records.commit(transaction)
            self.save(queue)

    def abort(self, transaction: TxnKey) -> None:
        # A deposed leader may be wrong about an abort. It may then deliver the records, but can store nothing (Q5).
        if self.is_vetoed(transaction):
            self._apply(Delete(keys.veto(transaction)))
        for queue in self._listed.pop(transaction, ()):
            queue.records.abort(transaction, self._host.share_settings(queue.group_id))
            queue.finished_lsn = self.save(queue)

    # Administration. The caller waits for the store.

    def has_pending(self, group_id: str) -> bool:
        """Return whether the group has pending records."""
        return any(queue.group_id == group_id for listed in self._listed.values() for queue in listed)

    def reset(self, group_id: str, partition: PartitionId, records: SharePartition) -> Queue:
        """Create or replace the state of a share-partition. Raises KafkaError(POLICY_VIOLATION) at the limit."""
        queue = self.of(group_id).get(partition)
        if queue is None:
            self._charges.ledger.check(Resource.OFFSET_BYTES, self._owner(group_id), QUEUE_BYTES)
            queue = self._add(group_id, partition, records)
        records.truncations = self._host.truncations(partition)
        queue.records = records
        queue.created_lsn = queue.finished_lsn = self.save(queue)
        return queue

    def delete(self, queue: Queue) -> None:
        partitions = self.groups[queue.group_id].partitions
        del partitions[queue.partition]
        if not partitions:
            del self.groups[queue.group_id]
        for listed in self._listed.values():
            listed.pop(queue, None)
        if queue.timer is not None:
            queue.timer.cancel()
        self._charges.set(Resource.OFFSET_BYTES, queue, {})
        self._apply(Delete(keys.share_partition(queue.group_id, *queue.partition)))

    def forget_deleted_topics(self) -> None:
        for group in list(self.groups.values()):
            for (topic_id, _), queue in list(group.partitions.items()):
                if self._host.topic_name(topic_id) is None:
                    self.delete(queue)

    def apply_truncations(self) -> None:
        """Forget lost records, so that the new ones at their offsets are delivered."""
        for group in self.groups.values():
            for queue in group.partitions.values():
                truncations = self._host.truncations(queue.partition)
                if truncations and truncations != queue.records.truncations:
                    queue.records.truncate(truncations)
                    queue.log, queue.leader = (0, 0), None
                    self.save(queue)

    def save(self, queue: Queue) -> int:
        """Store a changed queue without a flush, and return the lsn."""
        records = queue.records
        counters = [records.redeliveries, records.discarded, records.dead_letters]
        value = [records.stored(), counters, [list(one) for one in records.truncations]]
        self._apply(Put(keys.share_partition(queue.group_id, *queue.partition), value))
        self._changed(queue)
        return self._store.lsn

    # Internals.

    def _add(self, group_id: str, partition: PartitionId, records: SharePartition) -> Queue:
        queue = Queue(group_id, partition, records)
        self.groups.setdefault(group_id, GroupQueues()).partitions[partition] = queue
        return queue

    def _owner(self, group_id: str) -> str:
        return self._host.share_group_owner(group_id) or ""

    def _apply(self, op: Op) -> None:
        with suppress(StoreFailed):  # The term is ending, and no response is sent once the store has failed.
            self._store.apply([op], lazily=True)

    def _charge(self, queue: Queue) -> None:
        size_bytes = QUEUE_BYTES + 3 * len(queue.group_id) + RUN_BYTES * queue.records.run_count
        self._charges.set(Resource.OFFSET_BYTES, queue, {self._owner(queue.group_id): size_bytes})

    def _changed(self, queue: Queue) -> None:
        self._charge(queue)
        if next(queue.records.archiving(), None):
            self._host.write_dead_letters(queue.group_id)
        first = queue.records.next_offset(self._host.share_settings(queue.group_id).max_record_locks)
        if queue.leader is not None and first is not None and (queue.told is None or first < queue.told):
            queue.told = first
            self._host.notify_leader(queue.leader, RecordsAvailable(queue.group_id, queue.partition, first))

    def _release(self, queue: Queue, matches: Callable[[Lock], bool]) -> None:
        if queue.records.release(matches, self._host.share_settings(queue.group_id)):
            queue.finished_lsn = self.save(queue)

    def _arm_timer(self, queue: Queue) -> None:
        deadline_ms = queue.records.next_deadline_ms()
        if deadline_ms is None or (queue.timer is not None and queue.timer_at_ms <= deadline_ms):
            return
        if queue.timer is not None:
            queue.timer.cancel()
        delay_ms = max(0, deadline_ms - self._scheduler.monotonic_ms())
        queue.timer, queue.timer_at_ms = (
            self._scheduler.call_later(delay_ms, self._expire_locks, queue),
            deadline_ms,
        )

    def _expire_locks(self, queue: Queue) -> None:
        queue.timer, now_ms = None, self._scheduler.monotonic_ms()
        self._release(queue, lambda lock: lock.deadline_ms <= now_ms)
        self._arm_timer(queue)
