"""Gives the shard of a share group access to partitions: `LogClient` asks, and `LogServer` answers at their leaders."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator
from contextlib import suppress
from functools import partial
from typing import Any, Final, TypeVar

from broker.metadata.cluster_view import NO_NODE
from broker.peers.queues import (
    CopyRecordsRequest,
    CreateDeadLetterTopicRequest,
    LogSpans,
    LogSpansRequest,
    PartitionId,
    RecordCopies,
    RecordCopy,
    Span,
    WriteDeadLettersRequest,
)
from broker.peers.transactions import Ack, Refused
from broker.replicas.topics import RangeTopics
from broker.replicas.transactions.participants import RangeParticipants
from broker.replicas.view import RangesView
from broker.tiering.reads import RemoteReads
from raftish.net.envelope import Request
from raftish.net.rpc import Retry, RpcEndpoint, RpcFailed
from raftish.tasks import Future, Signal, TimedOut, completion, gather, timeout
from storage.io.clock import Scheduler
from storage.io.disk import MAX_LOADS, ColdRead
from txn.participant.partition import Partition, Slice
from wire.errors import ErrorCode, KafkaError
from wire.records.batch import BatchHeader, parse_header
from wire.records.encoding import iterate_records
from wire.records.validation import validate_batch

T = TypeVar("T")
Offload = Callable[[Callable[[], Any], Callable[[Callable[[], Any]], None]], None]
"""`offload(job, done)` runs `job` in a worker thread. `done` gets a function that returns its result or raises."""

COPY_READ_BYTES: Final = 256 << 10
FIELD_BYTES: Final = 10
"""At least what the lengths of a header, or of a key and a value, take in a batch."""
COPY_WAIT_MS: Final = 3_000
"""How long a copy waits for the disk or for tiered storage. It ends before the caller's `_RETRY` does."""
_RETRY: Final = Retry(first_ms=200, max_ms=1_600, max_attempts=5)
_SPANS_RETRY: Final = Retry(first_ms=200, max_ms=400, max_attempts=3)


def batches_of(found: Slice) -> Iterator[tuple[BatchHeader, memoryview]]:
    for buffer in found.records:
        rest = memoryview(buffer)
        while rest:
            header = parse_header(rest)
            yield header, rest[: header.size_bytes]
            rest = rest[header.size_bytes :]


class LogClient:
    """Sends requests to the leaders of partitions, and to the controller."""

    def __init__(self, rpc: RpcEndpoint, topics: RangeTopics, view: RangesView) -> None:
        self._rpc = rpc
        self._topics = topics
        self._view = view

    async def spans(self, partitions: Iterable[PartitionId]) -> dict[PartitionId, Span]:
        """Return the earliest offset and the high watermark of those partitions whose leaders answer."""
        by_leader: dict[int, list[PartitionId]] = {}
        for partition in partitions:
            if (leader := self._leader(partition)) is not None:
                by_leader.setdefault(leader, []).append(partition)
        found: dict[PartitionId, Span] = {}

        async def ask(node: int, led: list[PartitionId]) -> None:
            with suppress(RpcFailed):
                response = await self._rpc.call(node, LogSpansRequest(led), _SPANS_RETRY)
                found.update((at, span) for at, span in zip(led, response.spans, strict=False) if span)

        await gather(ask(node, led) for node, led in by_leader.items())
        return found

    async def call(self, partition: PartitionId, request: Request[Any]) -> Any:
        """Return the leader's response. Raises KafkaError if it refuses or does not answer."""
        return await self._call(partial(self._leader, partition), "a partition's leader", request)

    async def create_dead_letter_topic(self, name: str, owner: str) -> None:
        """Have the controller create a topic unless it exists. Raises KafkaError."""
        request = CreateDeadLetterTopicRequest(name, owner)
        await self._call(self._view.members.controller_id, "the controller", request)

    async def _call(self, node: Callable[[], int | None], role: str, request: Request[Any]) -> Any:
        try:
            response = await self._rpc.call(node, request, _RETRY)
        except RpcFailed:
            raise KafkaError(ErrorCode.leader_not_available, f"{role} does not answer") from None
        if isinstance(response, Refused):
            raise KafkaError(response.code, response.message)
        return response

    def _leader(self, partition: PartitionId) -> int | None:
        topic = self._topics.get_by_id(partition[0])
        if topic is None or partition[1] >= len(topic.partitions):
            return None
        leader = self._view.leadership(topic.partitions[partition[1]]).leader
        return None if leader == NO_NODE else leader


class LogServer:
    """Reads and writes the partitions that this node leads. Its methods raise KafkaError.

    Args:
        shard_of: Returns the coordinator shard of a transactional id.
    """

    def __init__(
        self,
        scheduler: Scheduler,
        topics: RangeTopics,
        view: RangesView,
        remote: RemoteReads,
        participants: RangeParticipants,
        shard_of: Callable[[str], int],
        offload: Offload | None,
    ) -> None:
        self._scheduler = scheduler
        self._topics = topics
        self._view = view
        self._remote = remote
        self._participants = participants
        self._shard_of = shard_of
        self._offload = offload

    def read(
        self, partition: Partition, offset: int, max_bytes: int, *, read_committed: bool, cached_only: bool
    ) -> Slice | None:
        """Like `Partition.fetch`, but also from tiered storage, which wakes the partition after a result of None."""
        is_remote = offset < partition.log_start_offset
        fetch = (
            partial(self._remote.fetch, partition)
            if is_remote
            else partial(partition.fetch, cached_only=cached_only)
        )
        return fetch(offset, read_committed=read_committed, max_bytes=max_bytes, at_least_one=True)

    async def spans(self, request: LogSpansRequest) -> LogSpans:
        spans: list[Span | None] = []
        for one in request.partitions:
            try:
                partition = self._led(one)
            except KafkaError:
                spans.append(None)
            else:
                spans.append((partition.earliest_offset, partition.high_watermark))
        return LogSpans(spans)

    async def copy(self, request: CopyRecordsRequest) -> RecordCopies:
        first = min(request.offsets, default=0)
        try:
            found = await timeout(self._scheduler, COPY_WAIT_MS, self._load(request.partition, first))
        except TimedOut:
            message = f"offset {first} of {self._led(request.partition)} cannot be read yet"
            raise KafkaError(ErrorCode.offset_not_available, message) from None
        if found is None:
            earliest = self._led(request.partition).earliest_offset
            return RecordCopies([None for one in request.offsets if one < earliest])
        return RecordCopies(await self._in_worker(partial(_copies, found, request)))

    async def _load(self, wanted: PartitionId, offset: int) -> Slice | None:
        """Wait for the batches from `offset` on. Returns None if that record has been deleted."""
        loads, woken = 0, Signal()
        while offset >= (partition := self._led(wanted)).earliest_offset:
            if offset >= partition.high_watermark:
                raise KafkaError(ErrorCode.not_leader_or_follower, f"{partition} has a new leader")
            try:
                found = self.read(
                    partition, offset, COPY_READ_BYTES, read_committed=False, cached_only=loads < MAX_LOADS
                )
            except ColdRead as cold:
                loads += 1
                await completion(cold.load)
                continue
            if found is not None:
                return found
            partition.add_waiter(woken.notify)
            try:
                await woken.wait()
            finally:
                partition.remove_waiter(woken.notify)
        return None

    async def write(self, request: WriteDeadLettersRequest) -> Ack:
        """Do what Produce does under transactions v2. A repeated request appends nothing, by its sequence number."""
        partition, name = self._led(request.partition), request.transactional_id
        topic = self._topics.get(partition.topic)
        assert topic is not None
        header, batch = await self._in_worker(
            partial(validate_batch, request.batch, topic.rules, self._scheduler.now_ms(), True)
        )
        producer = header.producer_id, header.producer_epoch
        if participant := self._participants.of(partition):
            shard = self._shard_of(name)
            await completion(
                partial(participant.join, shard, name, producer, topic.name, [partition.index], True)
            )
        writer = self._participants.writer(partition, producer)
        if writer is None:
            raise KafkaError(ErrorCode.not_leader_or_follower, f"{partition} has a new leader")
        appended = partition.log.append(partition.index, header, batch, writer.key[2], True)
        await completion(partial(partition.log.when_durable, appended.lsn))
        return Ack()

    def _led(self, wanted: PartitionId) -> Partition:
        partition = self._topics.partition(self._topics.get_by_id(wanted[0]), wanted[1])
        is_led = self._view.leads(partition) and self._view.has_committed_in_term(partition)
        if not is_led or self._topics.is_restoring(partition):
            raise KafkaError(ErrorCode.not_leader_or_follower, f"{partition} has a new leader")
        return partition

    async def _in_worker(self, job: Callable[[], T]) -> T:
        if self._offload is None:
            return job()
        outcome: Future[Callable[[], T]] = Future()
        self._offload(job, outcome.set_result)
        return (await outcome)()


def _copies(found: Slice, request: CopyRecordsRequest) -> list[RecordCopy | None]:
    """Return the wanted records that `found` covers, as far as they fit."""
    wanted = [offset for offset in request.offsets if offset < found.next_offset] or request.offsets[:1]
    copies: dict[int, RecordCopy | None] = dict.fromkeys(wanted)
    left = request.max_bytes
    for header, batch in batches_of(found):
        if header.is_control or not any(header.base_offset <= one <= header.last_offset for one in wanted):
            continue
        for record in iterate_records(batch):
            if record.offset not in copies:
                continue
            headers = [(name.encode("utf-8", "surrogateescape"), value) for name, value in record.headers]
            pairs = [(record.key, record.value), *headers]
            size = sum(FIELD_BYTES + len(key or b"") + len(value or b"") for key, value in pairs)
            if size <= left:
                copies[record.offset] = RecordCopy(record.key, record.value, headers)
                left -= size
            elif size <= request.max_bytes:
                return [copy for offset, copy in copies.items() if offset < record.offset]
    return list(copies.values())
