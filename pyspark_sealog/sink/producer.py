"""A producer for one task and one transaction, using transactions v2 (KIP-890).

Each partition receives its batches once and in order, even across broker restarts and leader changes, because a batch
without a response is sent again with the same sequence number.
"""

from __future__ import annotations

import time
from collections import deque
from collections.abc import Iterable
from typing import Any, Final, NamedTuple

from pyspark_sealog.client.cluster import Cluster
from pyspark_sealog.client.encode import EncodedBatch, Rows, encode_batches, next_sequence
from pyspark_sealog.client.frames import PRODUCE_VERSION, encode_produce_request
from pyspark_sealog.errors import SealogError
from wire.admin.multi_producer import Member
from wire.apis import ApiKey
from wire.client import Connection
from wire.client.metadata import TopicPartition
from wire.client.routing import check
from wire.errors import ErrorCode, KafkaError

_FENCED: Final = frozenset(
    {ErrorCode.invalid_producer_epoch, ErrorCode.producer_fenced, ErrorCode.invalid_txn_state}
)
_WRITTEN: Final = frozenset({ErrorCode.none, ErrorCode.duplicate_sequence_number})
_TOO_LARGE: Final = frozenset({ErrorCode.message_too_large, ErrorCode.record_list_too_large})


class _InFlight(NamedTuple):
    """A Produce request that carries the first queued batch of each of `parts`."""

    connection: Connection
    correlation_id: int
    parts: list[TopicPartition]


class Producer:
    """Writes one transaction for one Spark task.

    Call `init`, then `send` any number of times, then `commit` or `abort`.

    Methods raise SealogError if the producer is fenced or retries time out, and KafkaError if the broker refuses.
    """

    def __init__(self, cluster: Cluster, transactional_id: str) -> None:
        self._cluster = cluster
        self.member = Member(transactional_id, -1, -1)
        self._sequences: dict[TopicPartition, int] = {}
        self._queues: dict[TopicPartition, deque[EncodedBatch]] = {}
        """Batches that are not acknowledged yet. No queue is empty."""
        self._in_flight: _InFlight | None = None
        self._batch_bytes: dict[str, int] = {}
        """A lower batch size for each topic that has refused a batch as too large."""

    def init(self) -> None:
        """Obtain a producer id and epoch (InitProducerId)."""
        response = self._call_coordinator(
            ApiKey.INIT_PRODUCER_ID,
            transaction_timeout=self._cluster.settings.transaction_timeout_ms,
            producer_id=-1,
            producer_epoch=-1,
        )
        self.member = Member(self.member.transactional_id, response.producer_id, response.producer_epoch)

    def send(self, rows_by_partition: Iterable[tuple[TopicPartition, Rows]]) -> None:
        """Send rows. The last request stays in flight, so the caller can prepare the next rows meanwhile."""
        for part, rows in rows_by_partition:
            sequence = self._sequences.get(part, 0)
            self._queues.setdefault(part, deque()).extend(self._encode(part, rows, sequence))
            self._sequences[part] = next_sequence(sequence, len(rows.values))
        while self._queues:
            if self._in_flight is None:
                self._in_flight = self._cluster.try_once(self._send_request())
            if self._in_flight and len(self._in_flight.parts) == sum(map(len, self._queues.values())):
                return
            self._complete_request()

    def flush(self) -> None:
        """Wait until the brokers have acknowledged all rows."""
        while self._queues:
            self._complete_request()

    def commit(self) -> None:
        """Flush and commit (EndTxn). In a multi-producer transaction this is only a vote; no row is visible yet."""
        self.flush()
        self._end_transaction(committed=True)

    def abort(self) -> None:
        """Discard all rows, sent or not (EndTxn)."""
        self._queues.clear()
        self._in_flight = None
        self._end_transaction(committed=False)

    def _encode(self, part: TopicPartition, rows: Rows, sequence: int) -> list[EncodedBatch]:
        settings = self._cluster.settings
        return encode_batches(
            rows,
            batch_bytes=self._batch_bytes.get(part.topic, min(settings.batch_bytes, settings.request_bytes)),
            compression=settings.compression,
            timestamp_ms=time.time_ns() // 1_000_000,
            producer_id=self.member.producer_id,
            epoch=self.member.epoch,
            sequence=sequence,
        )

    async def _send_request(self) -> _InFlight:
        """Send the first queued batch of as many partitions of one leader as fit into a request."""
        cluster = self._cluster
        leaders = await cluster.client.leaders(self._queues)
        leader = next(iter(leaders.values()))
        parts: list[TopicPartition] = []
        size_bytes = 0
        for part, queue in self._queues.items():
            if leaders[part] == leader:
                size_bytes += queue[0].size_bytes
                if parts and size_bytes > cluster.settings.request_bytes:
                    break
                parts.append(part)
        parts.sort()
        batches = [(*part, (self._queues[part][0].header, self._queues[part][0].records)) for part in parts]
        connection = cluster.transport.connection(leader)
        correlation_id, timeout_ms = (
            connection.next_correlation_id(),
            int(cluster.settings.request_timeout_s * 1000),
        )
        frame = encode_produce_request(
            correlation_id, connection.client_id, self.member.transactional_id, timeout_ms, batches
        )
        connection.send_frame(correlation_id, frame)
        return _InFlight(connection, correlation_id, parts)

    def _complete_request(self) -> None:
        """Wait for the response to one request, sending the request first if none is in flight."""

        async def exchange() -> None:
            request, self._in_flight = self._in_flight or await self._send_request(), None
            self._handle_response(
                request, request.connection.receive(ApiKey.PRODUCE, PRODUCE_VERSION, request.correlation_id)
            )

        self._cluster.retry(f"producing as {self.member.transactional_id}", exchange)

    def _handle_response(self, request: _InFlight, response: Any) -> None:
        results = {
            TopicPartition(topic.name, result.index): result
            for topic in response.responses
            for result in topic.partition_responses
        }
        retriable = None
        for part in request.parts:
            code, message, queue = results[part].error_code, results[part].error_message, self._queues[part]
            if code in _WRITTEN:
                queue.popleft()
                if not queue:
                    del self._queues[part]
            elif code in _TOO_LARGE:
                self._split_first_batch(part)
            else:
                error = KafkaError(code, f"writing to {part}{f': {message}' if message else ''}")
                self._raise_if_fenced(error)
                if not error.retriable:
                    raise error
                retriable = error
        if retriable is not None:
            raise retriable

    def _split_first_batch(self, part: TopicPartition) -> None:
        """Replace a batch that exceeds `max.message.bytes` by smaller ones with the same sequence numbers (KIP-126).

        Reading the limit from the topic instead would need the DescribeConfigs permission.
        """
        queue = self._queues[part]
        batch = queue.popleft()
        if len(batch.rows.values) == 1:
            raise SealogError(
                f"a row of {batch.size_bytes:,} bytes is too large for topic {part.topic!r}: "
                "raise the topic's max.message.bytes"
            )
        limit = batch.estimated_bytes // 2
        self._batch_bytes[part.topic] = min(limit, self._batch_bytes.get(part.topic, limit))
        queue.extendleft(reversed(self._encode(part, batch.rows, batch.sequence)))

    def _raise_if_fenced(self, error: KafkaError) -> None:
        if error.code in _FENCED:
            raise SealogError(
                f"producer {self.member.transactional_id} was fenced and none of its rows are visible. Its batch was "
                "committed, aborted or taken over by another run, or kafka.transaction.timeout.ms "
                f"({self._cluster.settings.transaction_timeout_ms}) has passed ({error})"
            ) from error

    def _end_transaction(self, *, committed: bool) -> None:
        try:
            self._call_coordinator(
                ApiKey.END_TXN,
                producer_id=self.member.producer_id,
                producer_epoch=self.member.epoch,
                committed=committed,
            )
        except KafkaError as error:
            self._raise_if_fenced(error)
            raise

    def _call_coordinator(self, key: ApiKey, **fields: Any) -> Any:
        transactional_id = self.member.transactional_id
        action = f"{key.name} for {transactional_id}"

        async def call() -> Any:
            client = self._cluster.client
            coordinator = await client.coordinator(transactional_id, transactional=True)
            response = await client.request(coordinator, key, transactional_id=transactional_id, **fields)
            check(response.error_code, action)
            return response

        return self._cluster.retry(action, call)
