"""Log start offsets. They are stored in the metadata under `/log-start/<topic>`.

1. A partition's leader sends `AdvanceLogStarts` to the controller, for DeleteRecords or retention. It repeats the
message until it sees the change in the committed metadata.
2. The controller records the highest requested offset of each partition (`record`).
3. Each node applies the committed offsets to its replicas, which delete the segments below them.

A log start never moves back. No client sees it and no replica deletes anything for it before it is committed. A
replica's log start never exceeds its high watermark; a replica that is behind advances it as it catches up.

For a tiered topic these are the local log start offsets; see `broker.tiering.records`.
"""

from __future__ import annotations

import logging
from collections.abc import Callable, Mapping
from dataclasses import dataclass
from typing import Final
from uuid import UUID

from broker.metadata.records import RangeRecord
from broker.peers.ranges import AdvanceLogStarts
from broker.replicas.topics import RangeTopics, ReplicatedTopic
from broker.tiering import records as tiering
from storage.io.clock import Scheduler, Timer
from storage.log.replicated.log_start import SegmentDeleter
from storage.log.replicated.replica import RangeReplica
from txn import keys
from txn.store import Event, MetaStore, Op, Put, Snapshot, StoreFailed
from wire.errors import ErrorCode, KafkaError

log = logging.getLogger("sealog")

RESEND_MS: Final = 300
"""The message to the controller may be lost. The watch on the metadata, not this timer, completes a request."""
TIMEOUT_MS: Final = 10_000
"""How long a request waits. It may still take effect after the timeout."""

Done = Callable[[KafkaError | None], None]


@dataclass(slots=True, eq=False)
class _Request:
    topic: str
    topic_id: UUID
    offsets: dict[int, int]
    done: Done
    deadline_ms: int
    local_only: bool
    timer: Timer | None = None


class LogStarts:
    """Requests new log start offsets and applies the committed ones to this node's replicas.

    Args:
        send: Sends a message to the controller. It may be lost.
        on_moved: Called with the Raft group when its log starts may have advanced.
    """

    def __init__(
        self,
        scheduler: Scheduler,
        topics: RangeTopics,
        replica_of: Callable[[int], RangeReplica | None],
        deleter_of: Callable[[int], SegmentDeleter | None],
        send: Callable[[AdvanceLogStarts], None],
        on_moved: Callable[[int], None],
    ) -> None:
        self._on_moved = on_moved
        self._scheduler = scheduler
        self._topics = topics
        self._replica_of = replica_of
        self._deleter_of = deleter_of
        self._send = send
        self._starts: dict[str, dict[int, int]] = {}
        self._behind: set[int] = set()
        """The groups whose local replica has a high watermark below a recorded log start."""
        self._requests: list[_Request] = []

    # Watching the metadata.

    def watch(self, view: MetaStore) -> None:
        view.watch(self._on_change, prefix=keys.LOG_STARTS)
        view.watch(self._on_remote_change, prefix=keys.TIERED)

    def _on_remote_change(self, _: list[Event]) -> None:
        for request in [one for one in self._requests if not one.local_only]:
            self._check(request)

    def _on_change(self, events: list[Event]) -> None:
        changed: set[str] = set()
        for event in events:
            if isinstance(event, Snapshot):
                changed |= set(self._starts)
                self._starts = {
                    entry.key[len(keys.LOG_STARTS) :]: dict(entry.record.value) for entry in event.entries
                }
                changed |= set(self._starts)
                continue
            name = event.key[len(keys.LOG_STARTS) :]
            changed.add(name)
            if event.new is None:
                self._starts.pop(name, None)
            else:
                self._starts[name] = dict(event.new.value)
        for group in sorted(group for name in changed for group in self._topics.groups_of(name)):
            self._apply(group)
        for request in [one for one in self._requests if one.topic in changed]:
            self._check(request)

    # Applying log starts to replicas.

    def opened(self, group: int) -> None:
        """Apply the log starts to a replica that was opened or replaced."""
        self._apply(group)

    def progressed(self, group: int) -> None:
        """Advance the log starts of a replica that was behind, because its high watermarks have moved."""
        if group in self._behind:
            self._apply(group)

    def _apply(self, group: int) -> None:
        self._behind.discard(group)
        record = self._topics.ranges.get(group)
        replica = self._replica_of(group)
        starts = self._starts.get(record.topic) if record is not None else None
        if record is None or replica is None or not starts:
            return
        topic = self._topics.get(record.topic)
        served = topic.partitions if topic is not None and topic.id.bytes == record.topic_id else ()
        for index in range(record.first, record.last + 1):
            wanted = starts.get(index, 0)
            log_ = replica.partition(index)
            offset = min(wanted, log_.high_watermark)
            if offset < wanted:
                self._behind.add(group)
            if offset <= log_.log_start_offset:
                continue
            if index < len(served) and served[index].log is replica:
                served[index].advance_log_start(offset)
            else:
                log_.advance_log_start(offset)
        self._on_moved(group)
        deleter = self._deleter_of(group)
        if deleter is not None:
            dropped = deleter.drop()
            if dropped:
                log.info(
                    "%s: deleting segments %s, which are below the log start offsets",
                    replica.directory,
                    list(dropped),
                )

    def find_gap(self, record: RangeRecord, replica: RangeReplica) -> str | None:
        """Describe the replica's oldest records if they are gone although the log start has not passed them.

        A gap is certain only if the applied metadata is at least as new as the replica's files.
        """
        for index in range(record.first, record.last + 1):
            wanted = self._starts.get(record.topic, {}).get(index, 0)
            found = replica.partition(index).log_start_offset
            if found > wanted:
                return (
                    f"a segment is missing from {replica.directory}: offsets {wanted} to {found - 1} "
                    f"of {record.topic}-{index} are in no file"
                )
        return None

    # Requests of partition leaders.

    def move_log_starts(
        self, topic: ReplicatedTopic, offsets: Mapping[int, int], done: Done, *, local_only: bool = False
    ) -> None:
        """Advance the log starts of partitions that this node leads.

        Args:
            offsets: By partition index. None may exceed the partition's high watermark.
            done: Gets None once the offsets are committed and applied on this node, or UNKNOWN_TOPIC_OR_PARTITION or
                REQUEST_TIMED_OUT.
            local_only: Keep the records in tiered storage.
        """
        request = _Request(
            topic.name, topic.id, dict(offsets), done, self._scheduler.monotonic_ms() + TIMEOUT_MS, local_only
        )
        self._requests.append(request)
        self._scheduler.call_soon(self._check, request)

    def _check(self, request: _Request) -> None:
        if request not in self._requests:
            return
        if request.timer is not None:
            request.timer.cancel()
        topic = self._topics.get(request.topic)
        if topic is None or topic.id != request.topic_id:
            self._finish(
                request, KafkaError(ErrorCode.unknown_topic_or_partition, f"{request.topic} was deleted")
            )
            return
        starts = self._starts.get(request.topic, {})
        left = {
            index: offset
            for index, offset in request.offsets.items()
            if starts.get(index, 0) < offset
            or (not request.local_only and topic.partitions[index].remote_start < offset)
        }
        if not left:
            self._finish(request, None)
        elif self._scheduler.monotonic_ms() >= request.deadline_ms:
            self._finish(
                request,
                KafkaError(
                    ErrorCode.request_timed_out, f"timed out advancing the log starts of {request.topic}"
                ),
            )
        else:
            self._send(AdvanceLogStarts(request.topic, request.topic_id.bytes, left, request.local_only))
            request.timer = self._scheduler.call_later(RESEND_MS, self._check, request)

    def _finish(self, request: _Request, error: KafkaError | None) -> None:
        self._requests.remove(request)
        request.done(error)

    def close(self) -> None:
        for request in self._requests:
            if request.timer is not None:
                request.timer.cancel()
        self._requests.clear()


def record(
    store: MetaStore, name: str, topic_id: bytes, offsets: Mapping[int, int], *, local_only: bool = False
) -> None:
    """Record requested log starts at the controller.

    Offsets that are not higher than the recorded ones are ignored. If the write fails, the leader sends its request
    again.
    """
    topic = store.get(keys.topic(name))
    if topic is None or topic.value["id"] != topic_id:
        return
    known = store.get(keys.log_starts(name))
    before: dict[int, int] = dict(known.value) if known is not None else {}
    starts = dict(before)
    offsets = {index: offset for index, offset in offsets.items() if 0 <= index < topic.value["partitions"]}
    ops: list[Op] = []
    if local_only:
        offsets = tiering.uploaded_only(store, topic_id, offsets)
    else:
        ops += tiering.log_start_ops(store, topic_id, offsets)
    for index, offset in offsets.items():
        starts[index] = max(offset, starts.get(index, 0))
    if starts != before:
        ops.append(Put(keys.log_starts(name), starts))
    if not ops:
        return
    try:
        store.apply(ops)
    except (KafkaError, StoreFailed) as error:
        log.info("cannot record the log starts of %s now: %s", name, error)
