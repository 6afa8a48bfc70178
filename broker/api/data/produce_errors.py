"""Decides which error a produced batch gets, and which gaps in its sequence numbers are forgiven."""

from __future__ import annotations

from collections.abc import Hashable

from broker.api.data import leader_hints, retried_batches
from broker.api.data.produce_response import ProduceState
from broker.net.call import Call
from broker.replicas.topics import ReplicatedTopic
from broker.replicas.transactions.read_barrier import prepared_transactions
from storage.segment.layout import Appended
from storage.segment.producers import SequenceGap, SequenceOverlap
from txn.core.identities import wrong_producer
from txn.keys import TxnKey
from txn.participant.participant import Writer
from txn.participant.partition import Partition
from wire.codec.produce_codec import ProducePartitionResult
from wire.errors import ErrorCode, KafkaError
from wire.records.batch import BatchHeader
from wire.records.validation import RejectedRecordsError
from wire.request_types import ProducePartitionProduceData

IMPLICIT_ADD_VERSION = 12
"""From this version on, a write adds its partition to the transaction (KIP-890)."""
ABORTABLE_VERSION = 11
_WITH_LOG_START = frozenset(
    {
        ErrorCode.out_of_order_sequence_number,
        ErrorCode.invalid_producer_epoch,
        ErrorCode.invalid_timestamp,
    }
)
"""Errors that Kafka reports together with the log start offset."""


class OpenTransactionError(KafkaError):
    """A producer with an open transaction has sent a non-transactional batch. The code is the same in all versions."""

    def __init__(self) -> None:
        super().__init__(
            ErrorCode.invalid_txn_state,
            "non-transactional batch from a producer that has an open transaction",
        )


def rejected(
    state: ProduceState,
    topic: ReplicatedTopic | None,
    key: Hashable,
    part: ProducePartitionProduceData,
    error: KafkaError,
) -> ProducePartitionResult:
    """Return the result of a batch that was not appended. `key` is the topic's name or id, as in the request."""
    partition = topic.partitions[part.index] if topic and 0 <= part.index < len(topic.partitions) else None
    code = error.code if isinstance(error, OpenTransactionError) else _code_for(state.call, error.code)
    result = ProducePartitionResult(part.index, code, error_message=error.message)
    state.call.stats.errors[result.error] += 1
    if isinstance(error, RejectedRecordsError):
        result.record_errors = error.record_errors[: state.record_errors_left]
        state.record_errors_left -= len(result.record_errors)
    if partition is not None and (
        error.code in _WITH_LOG_START or isinstance(error, RejectedRecordsError | OpenTransactionError)
    ):
        result.log_start_offset = partition.earliest_offset
    if error.code in leader_hints.OF_PRODUCE:
        state.name_leader(partition, result)
    if error.retriable:
        retried_batches.remember_rejected(state.call, key, part.index, part.records)
    return result


def not_joined(
    state: ProduceState, partition: Partition, producer: tuple[int, int], joined: Writer | None
) -> KafkaError:
    """Return the error for a transactional batch whose transaction may not write to the partition."""
    if state.transactional_id is None:
        return KafkaError(
            ErrorCode.transactional_id_authorization_failed,
            "a transactional batch requires a transactional id",
        )
    if joined is not None and joined.transactional_id != state.transactional_id:
        return wrong_producer(state.transactional_id, producer[0])
    if (refusal := state.refused.get(producer)) is not None:
        return KafkaError(
            refusal.code, refusal.message
        )  # Raising the stored one would make a reference cycle.
    return KafkaError(
        ErrorCode.not_leader_or_follower,
        f"the leader of {partition} or the transaction changed while the write waited for its coordinator",
    )


def forgive_gap(
    state: ProduceState,
    partition: Partition,
    header: BatchHeader,
    transaction: Writer | None,
    gap: SequenceGap,
    *,
    overtakes: bool,
) -> None:
    """Let the producer continue after a gap that its expired state, or lost batches of an aborted transaction, explain.

    Under transactions v1 the producer keeps its epoch, and continues after the last batch that was acknowledged. Under
    transactions v2 each transaction starts at sequence 0.

    Raises:
        KafkaError: NOT_ENOUGH_REPLICAS, which clients retry, if the missing batch may still arrive. Otherwise `gap`.
    """
    is_explained = header.producer_id not in partition.producers.states
    if transaction is not None:
        may_be_lost = is_explained or state.node.participants.follows_loss(partition, transaction)
        is_explained = may_be_lost and state.call.version < IMPLICIT_ADD_VERSION
    if is_explained and partition.producers.resumes(header):
        return  # No batch is missing.
    if state.node.cluster.sequence_gaps.needs_retry(partition, header):
        raise KafkaError(ErrorCode.not_enough_replicas, gap.message) from gap
    if overtakes or not is_explained:
        raise gap
    partition.producers.forget(header.producer_id)


def check_duplicate(partition: Partition, key: TxnKey, appended: Appended) -> None:
    """Reject a batch that looks like a duplicate of an aborted one.

    Under transactions v1, an abort does not bump the epoch. A client that missed a response and aborted may reuse
    the sequence numbers for other records. Acknowledging those as duplicates would lose them silently (Redpanda
    pull request 5026).
    """
    for other, _ in partition.transactions.open_transactions():
        if other[:2] == key[:2] and other != key and other not in prepared_transactions(partition):
            # The coordinator has lost that transaction. The original may belong to it, and is then about to be aborted.
            raise KafkaError(
                ErrorCode.not_enough_replicas,
                f"an earlier transaction of the producer is open in {partition}",
            )
    if partition.transactions.is_aborted(key[0], appended.base_offset):
        raise KafkaError(
            ErrorCode.transaction_abortable,
            f"the batch reuses the sequence numbers of the aborted batch at offset {appended.base_offset} "
            f"of {partition}",
        )


def overlap_error(partition: Partition, producer_id: int, overlap: SequenceOverlap) -> KafkaError:
    """Return the error for a batch whose sequence numbers overlap earlier batches without matching one.

    After an abort, librdkafka reuses the sequence numbers of a batch whose response was lost.
    OUT_OF_ORDER_SEQUENCE_NUMBER would be fatal to it. On TRANSACTION_ABORTABLE it aborts and continues.
    """
    if not partition.transactions.is_aborted(producer_id, overlap.last_base_offset):
        return overlap
    return KafkaError(
        ErrorCode.transaction_abortable,
        f"the batch reuses the sequence numbers of aborted batches, up to offset {overlap.last_base_offset} "
        f"of {partition}",
    )


def _code_for(call: Call, code: ErrorCode) -> ErrorCode:
    """Translate an error into one that clients of this request version handle correctly.

    A fenced producer gets INVALID_PRODUCER_EPOCH, as in Kafka. A producer whose transaction was lost must get an
    error on which it aborts and continues. Under transactions v2 that is also INVALID_PRODUCER_EPOCH, as after a
    timeout in Kafka, because Kafka Streams 4.3 treats TRANSACTION_ABORTABLE as fatal. Versions without
    TRANSACTION_ABORTABLE get INVALID_PRODUCER_ID_MAPPING, because librdkafka treats INVALID_PRODUCER_EPOCH as
    fatal.
    """
    if code is ErrorCode.producer_fenced:
        return ErrorCode.invalid_producer_epoch
    if code is ErrorCode.invalid_txn_state and call.version >= ABORTABLE_VERSION:
        return ErrorCode.transaction_abortable
    if code is ErrorCode.transaction_abortable and call.version >= IMPLICIT_ADD_VERSION:
        return ErrorCode.invalid_producer_epoch
    if code is ErrorCode.transaction_abortable and call.version < ABORTABLE_VERSION:
        return ErrorCode.invalid_producer_id_mapping
    return code
