"""Finds a transaction's positions in the log of a range that this node leads.

After a split or merge, the child ranges serve the partitions. If the children are on other nodes, this node does
not track their outcomes and scans the retired range's log instead. That case is needed because a transaction can
outlive a range (KIP-939).
"""

from __future__ import annotations

import logging
from collections.abc import Iterable

from broker.peers.transactions import WrittenSpan
from broker.replicas.topics import AbsentRange
from broker.replicas.transactions.outcomes import Outcomes, spans_of
from storage.log.replicated.replica import RangeReplica
from txn import keys
from txn.participant.partition import Partition
from txn.transaction import WritesBySegment, extend, joined, within
from wire.errors import KafkaError

logger = logging.getLogger("sealog")


def written_spans(
    key: keys.TxnKey, group: int, outcomes: Outcomes, log: RangeReplica, partitions: Iterable[Partition]
) -> tuple[list[WrittenSpan], int | None] | None:
    """Find an unresolved transaction's writes to these partitions in the log of a range.

    Returns:
        The offsets per partition and segment, and the log position that must be committed for all of them to be, or
        None if they already are. None instead of the pair if the log cannot be read.
    """
    committed = outcomes.writes(key)
    batches, lsn = log.uncommitted_batches(key)
    uncommitted: dict[int, WritesBySegment] = {}
    for index, segment_id, first, last in batches:
        extend(uncommitted.setdefault(index, {}), segment_id, first, last)
    spans: list[WrittenSpan] = []
    for partition in partitions:
        writes = committed.get(partition, {})
        if isinstance(partition.log, AbsentRange):
            try:
                writes = written_to(log, partition.index, key)
            except KafkaError as error:
                logger.warning(
                    "cannot read the writes of transaction %s in %s: %s", key, log.directory, error
                )
                return None
        spans += spans_of(
            joined(within(writes, group), uncommitted.get(partition.index, {})), partition.index
        )
    return spans, lsn


def written_to(log: RangeReplica, index: int, key: keys.TxnKey) -> WritesBySegment:
    """Scan the whole log for a transaction's writes to a partition. Raises KafkaError(KAFKA_STORAGE_ERROR)."""
    found: WritesBySegment = {}
    state = log.partition(index)
    for batch in log.transactional_batches(index, 0):
        if (batch.producer_id, batch.producer_epoch, batch.txn_seq) == key:
            segment = state.indexes[state.chain_position(batch.base_offset)].segment
            extend(found, segment.segment_id, batch.base_offset, batch.last_offset)
    return found


def is_position_committed(
    log: RangeReplica, partition: Partition, key: keys.TxnKey, term: int, last: int
) -> bool | None:
    """Check T1 for one position. Returns None if it is not known yet. The leader must have committed in its term."""
    is_served = not isinstance(partition.log, AbsentRange)
    place = partition if is_served else log.partition(partition.index)
    if last < place.log_start_offset:
        return True  # records were deleted, the transaction's too
    if last >= place.high_watermark:
        return None if last < place.end_offset else False
    batch = (partition.log if is_served else log).batch_at(partition.index, last)
    return (
        batch is not None
        and (batch.producer_id, batch.producer_epoch, batch.txn_seq) == key
        and batch.term <= term
        and batch.last_offset == last
    )


def forget_sequences(partition: Partition, producer_id: int, txn_seq: int) -> None:
    """Drop a producer's sequence numbers, because its transactions up to `txn_seq` may have lost batches.

    The request may be delayed or duplicated, so the state is kept if the producer has written since. Otherwise a
    retry of that write would be accepted as new. The leader has committed in its term, so any uncommitted batch
    counts as such a later write.
    """
    state = partition.producers.states.get(producer_id)
    if state is None:
        return
    *_, last = state.batches[-1]
    if last >= partition.high_watermark:
        return
    try:
        batch = partition.log.batch_at(partition.index, last)
    except KafkaError as error:
        logger.warning("cannot read the last batch of producer %d in %s: %s", producer_id, partition, error)
        return
    if batch is None or batch.txn_seq <= txn_seq:
        partition.producers.forget(producer_id)
