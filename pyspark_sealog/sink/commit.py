"""The driver side of the sink: commits or aborts a batch after its tasks have finished.

A commit names the tasks that Spark accepted. One metadata write in the broker makes exactly their rows visible, and
discards the rows of failed tasks, speculative copies and earlier runs.
"""

from __future__ import annotations

import logging
from collections.abc import Sequence
from typing import Final

from pyspark.sql.datasource import WriterCommitMessage

from pyspark_sealog.client.cluster import Cluster
from pyspark_sealog.errors import BatchConflictError, SealogError
from pyspark_sealog.sink.fingerprint import Fingerprint, RowDigest, plan_digest
from pyspark_sealog.sink.options import SinkOptions
from pyspark_sealog.sink.task import Attempt, TaskResult
from wire.admin import multi_producer as messages
from wire.errors import ErrorCode, KafkaError

_log = logging.getLogger(__name__)
_ATTEMPT_IS_OVER: Final = frozenset({ErrorCode.producer_fenced, ErrorCode.invalid_txn_state})


def commit_batch(options: SinkOptions, task_messages: Sequence[WriterCommitMessage | None]) -> None:
    """Make the batch visible, or verify that it already is. Idempotent.

    Raises:
        BatchConflictError: The batch id is already committed, but not provably with this batch.
        SealogError: The attempt was superseded or timed out, or retries timed out.
    """
    results = [message for message in task_messages if isinstance(message, TaskResult)]
    attempts = {result.attempt for result in results}
    if len(results) != len(task_messages) or len(attempts) > 1:
        raise SealogError("Spark asked to commit a batch whose tasks did not all finish in the same attempt")
    if not results:
        return
    (attempt,) = attempts
    with_rows = [result for result in results if result.digest.rows]
    members = tuple(result.member for result in with_rows if result.member is not None)
    digests = [result.digest for result in with_rows]
    plan = plan_digest(options.checkpoint_location, attempt.query, attempt.batch)
    with Cluster(options.client) as cluster:
        if not with_rows:
            _abort_open_attempts(cluster, attempt)
        elif len(members) < len(with_rows):
            # A task found the batch id committed and wrote nothing. A Commit request could succeed without its rows
            # if the broker's record has expired since, so only read the record.
            _verify_replay(cluster, attempt, digests, plan)
        elif _commit(cluster, attempt, members, Fingerprint.of(digests, plan)).repeated:
            _verify_replay(cluster, attempt, digests, plan)


def _commit(
    cluster: Cluster, attempt: Attempt, members: tuple[messages.Member, ...], fingerprint: Fingerprint
) -> messages.Response:
    request = messages.Commit(
        sink=attempt.sink,
        batch=attempt.batch,
        attempt=attempt.name,
        members=members,
        fingerprint=str(fingerprint),
    )
    try:
        return cluster.call_multi_producer(request)
    except KafkaError as error:
        if error.code not in _ATTEMPT_IS_OVER:
            raise
        raise SealogError(
            f"batch {attempt.batch} of sink {attempt.sink!r} timed out or was taken over by another run. "
            f"None of this run's rows are visible; restart the query to write them ({error})"
        ) from error


def _verify_replay(cluster: Cluster, attempt: Attempt, digests: Sequence[RowDigest], plan: str) -> None:
    """Raise unless the sink's last committed batch is provably the batch of `attempt`."""
    topic_ids = tuple({topic_id for digest in digests for topic_id in digest.sums})
    last = cluster.call_multi_producer(messages.Describe(sink=attempt.sink, topic_ids=topic_ids))
    if last.batch < attempt.batch:
        raise SealogError(
            f"the broker's record of sink {attempt.sink!r} expired while batch {attempt.batch} was running. "
            "None of this run's rows were written; restart the query to write them"
        )
    reason: str | None
    if last.attempt.partition("/")[0] != attempt.query:
        reason = "it came from another query or another checkpoint"
    elif last.batch > attempt.batch:
        reason = "the broker can only verify a replay of the last batch"
    else:
        # The batch may have been committed before a restore gave its topics new ids.
        former = (
            Fingerprint.of(digests, plan, dict(zip(topic_ids, ids, strict=True))) for ids in last.former_ids
        )
        matching = (one for one in former if one.has_topics_of(last.fingerprint))
        reason = next(matching, Fingerprint.of(digests, plan)).mismatch(last.fingerprint)
    if reason is not None:
        raise BatchConflictError(
            f"batch {attempt.batch} was not written: sink {attempt.sink!r} has already committed batch "
            f"{last.batch}, and {reason}. This happens when a checkpoint was restored or replaced, when two writes "
            "share a sinkId and batchId, or when a replayed query is not deterministic. To write this batch and "
            "continue, set the option sinkId to a new value; rows that were committed before may then appear twice"
        )
    _log.info(
        "batch %d of sink %r is already committed and was not written again", attempt.batch, attempt.sink
    )


def _abort_open_attempts(cluster: Cluster, attempt: Attempt) -> None:
    """Abort what earlier runs left of a batch that now has no rows, because no task has superseded them.

    An empty batch is not recorded, so a later run that does have rows can still use the batch id.
    """
    for undecided in cluster.call_multi_producer(messages.Describe(sink=attempt.sink)).undecided:
        if undecided.batch == attempt.batch and undecided.attempt:
            cluster.call_multi_producer(
                messages.Abort(sink=attempt.sink, batch=attempt.batch, attempt=undecided.attempt)
            )


def abort_batch(options: SinkOptions, task_messages: Sequence[WriterCommitMessage | None]) -> None:
    """Discard the attempt's rows. Does nothing to a committed batch.

    A failure is only logged, so that it does not hide the error that made Spark abort.
    """
    attempts = {message.attempt for message in task_messages if isinstance(message, TaskResult)}
    try:
        with Cluster(options.client) as cluster:
            for attempt in attempts:
                cluster.call_multi_producer(
                    messages.Abort(sink=attempt.sink, batch=attempt.batch, attempt=attempt.name)
                )
    except (KafkaError, SealogError) as error:
        _log.warning("could not abort the batch; the next run or the transaction timeout will: %s", error)
