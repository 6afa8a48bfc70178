"""The executor side of the sink: one task writes its rows as a member of a multi-producer transaction."""

from __future__ import annotations

import itertools
import logging
import time
import uuid
from collections.abc import Iterable, Iterator
from dataclasses import dataclass
from typing import Final

import pyarrow as pa
from pyspark.sql.datasource import WriterCommitMessage

from pyspark_sealog.client.cluster import Cluster
from pyspark_sealog.errors import SealogError
from pyspark_sealog.sink.fingerprint import RowDigest
from pyspark_sealog.sink.member_ids import MemberIds
from pyspark_sealog.sink.options import SinkOptions
from pyspark_sealog.sink.producer import Producer
from pyspark_sealog.sink.rows import Router, TopicRows
from pyspark_sealog.worker_memory import tune_worker_memory
from wire.admin import multi_producer as messages
from wire.errors import KafkaError

_log = logging.getLogger(__name__)
_member_ids: Final = MemberIds()


@dataclass(frozen=True, slots=True)
class Attempt:
    """One run's attempt to write one batch."""

    sink: str
    """The name under which the broker records the last committed batch."""
    batch: int
    query: str
    """The streaming query's id, which Spark keeps in the checkpoint; "batch" outside a streaming query."""
    run: str
    generation: int
    """When the driver planned the attempt, in ms. A later attempt supersedes an earlier, uncommitted one."""

    @property
    def name(self) -> str:
        """The attempt's name in the multi-producer transaction API."""
        return f"{self.query}/{self.run}"


@dataclass
class TaskResult(WriterCommitMessage):
    """What a task reports to the driver."""

    attempt: Attempt
    member: messages.Member | None
    """The transaction with the task's rows. None if there were no rows, or the batch id was already committed."""
    digest: RowDigest


def write_task(options: SinkOptions, attempt: Attempt, batches: Iterable[pa.RecordBatch]) -> TaskResult:
    """Write one task's rows and vote to commit them. They stay invisible until the driver commits the batch.

    If the batch id is already committed, the task only hashes its rows, and the driver decides whether that is safe.

    Raises:
        SealogError: A row is invalid, the attempt was superseded, or retries timed out.
        KafkaError: The broker refused a request.
    """
    tune_worker_memory()
    digest = RowDigest()
    remaining = (batch for batch in batches if batch.num_rows)
    first = next(remaining, None)
    if first is None:
        return TaskResult(attempt, None, digest)
    with Cluster(options.client) as cluster:
        router = Router(cluster, options.topic, first_partition=uuid.uuid4().int & 0xFFFF)
        groups = (router.by_topic(batch) for batch in itertools.chain([first], remaining))
        transactional_id = _member_ids.acquire(attempt.sink, attempt.batch)
        producer = Producer(cluster, transactional_id)
        producer.init()
        if _enlist(cluster, attempt, producer.member).repeated:
            for group in itertools.chain.from_iterable(groups):
                digest.add(group)
            return TaskResult(attempt, None, digest)
        try:
            for of_batch in map(list, _extending_deadline(cluster, attempt, groups)):
                for group in of_batch:
                    digest.add(group)
                producer.send(itertools.chain.from_iterable(map(router.by_partition, of_batch)))
            producer.commit()
        except BaseException:
            _abort(producer)
            raise
    _member_ids.release(attempt.sink, attempt.batch, transactional_id)
    return TaskResult(attempt, producer.member, digest)


def _enlist(cluster: Cluster, attempt: Attempt, member: messages.Member) -> messages.Response:
    return cluster.call_multi_producer(
        messages.Enlist(
            sink=attempt.sink,
            batch=attempt.batch,
            attempt=attempt.name,
            generation=attempt.generation,
            member=member,
            timeout_ms=cluster.settings.transaction_timeout_ms,
        )
    )


def _extending_deadline(
    cluster: Cluster, attempt: Attempt, items: Iterable[Iterator[TopicRows]]
) -> Iterator[Iterator[TopicRows]]:
    """Yield `items`, and extend the attempt's deadline whenever a third of the timeout has passed."""
    timeout_ms = cluster.settings.transaction_timeout_ms
    request = messages.Extend(
        sink=attempt.sink, batch=attempt.batch, attempt=attempt.name, timeout_ms=timeout_ms
    )
    extended_at = time.monotonic()
    for item in items:
        if time.monotonic() - extended_at >= timeout_ms / 3000:
            cluster.call_multi_producer(request)
            extended_at = time.monotonic()
        yield item


def _abort(producer: Producer) -> None:
    """Abort at once, so that the open transaction does not hold back read_committed consumers."""
    try:
        producer.abort()
    except (KafkaError, SealogError) as error:
        _log.info(
            "could not abort a failed task's transaction; the batch's commit or timeout will: %s", error
        )
