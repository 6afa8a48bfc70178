"""Coordinator load: what a new coordinator of a cluster does with the transactions in the metadata store.

- OPEN continues if no replicated metadata was lost since the last coordinator, or if the transaction is durable.
  Otherwise it is aborted.
- PREPARING is decided by its recorded positions, however long that takes. Requests for its id wait (T3).
- COMMITTED goes on to resolution.
- ABORTED needs no record, because a batch from an earlier coordinator term without one is aborted. The record is kept
  only until the range leaders have closed the transaction.

See docs/design.md, "Coordinator failover".
"""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, field
from typing import Any

from txn import keys
from txn.coordinator.resolution import deletions
from txn.core.offsets import GroupOffsets
from txn.multi_producer.state import GroupState, MultiProducerTransaction
from txn.participant.partition import Partition
from txn.store import Delete, MetaStore, Op, Put
from txn.transaction import (
    UNKNOWN_RANGE,
    UNKNOWN_TERM,
    SegmentWrite,
    State,
    Transaction,
    TransactionalId,
)

FindPartition = Callable[[str, int], Partition | None]


@dataclass(slots=True)
class LoadResult:
    """The result of a coordinator load.

    The caller must apply `ops` as one batch before any other write. They are then durable before the new
    coordinator acknowledges anything as durable.
    """

    ids: dict[str, TransactionalId] = field(default_factory=dict)
    groups: dict[tuple[str, int], MultiProducerTransaction] = field(default_factory=dict)
    """The undecided multi-producer transactions, without their members."""
    open: list[Transaction] = field(default_factory=list)
    """Transactions that stay open, including multi-producer members and kept KIP-939 transactions."""
    preparing: list[Transaction] = field(default_factory=list)
    """Transactions to decide by their positions, including multi-producer members."""
    committed: list[Transaction] = field(default_factory=list)
    aborted: list[Transaction] = field(default_factory=list)
    """Aborted transactions whose writes range leaders may still accept.

    The caller closes them on those leaders, then deletes their records and releases their ids.
    """
    ops: list[Op] = field(default_factory=list)


def take_over(
    store: MetaStore,
    find_partition: FindPartition,
    now_ms: int,
    *,
    nothing_lost: bool,
) -> LoadResult:
    """Classify the stored transactions. Writes nothing to the store.

    Args:
        nothing_lost: Whether the store has everything that the previous coordinator acknowledged.
    """
    found = LoadResult()
    decided = {}
    for key, record in store.scan(keys.TXN_GROUPS):
        group = MultiProducerTransaction.from_record(*keys.parse_txn_group(key), record.value, record.version)
        if group.state is GroupState.OPEN:
            found.groups[group.sink, group.batch] = group
        else:
            # The record is no longer needed, because this batch also writes the outcome of each member.
            decided[group.sink, group.batch] = group
            found.ops.append(Delete(key))
    for key, record in store.scan(keys.TXIDS):
        name = key[len(keys.TXIDS) :]
        found.ids[name] = TransactionalId.from_record(name, record.value)
    ops: dict[keys.TxnKey, list[dict[str, Any]]] = {}
    for key, record in store.scan(keys.TXN_OPS):
        ops.setdefault(keys.parse_txn(key), []).append(record.value)
    ended: dict[str, Transaction] = {}
    dropped: list[Transaction] = []
    for key, record in store.scan(keys.TXNS):
        txn_key = keys.parse_txn(key)
        transaction = _rebuilt(txn_key, record.value, ops.get(txn_key, ()), find_partition)
        held = found.ids.get(transaction.transactional_id)
        if transaction.state is State.PREPARING and transaction.membership is not None:
            sink, batch, attempt = transaction.membership
            group_ended = decided.get((sink, batch))
            if (
                group_ended is not None
                and group_ended.state is GroupState.COMMITTED
                and group_ended.is_winner(transaction)
            ):
                transaction.move(State.COMMITTED)
                transaction.finalized_ms = now_ms
                found.ops.append(Put(key, transaction.header()))
                for group_id, offsets in transaction.offsets.items():
                    found.ops += GroupOffsets.put_ops(group_id, offsets, now_ms)
            elif (sink, batch) not in found.groups or found.groups[sink, batch].attempt != attempt:
                transaction.move(State.ABORTED)
                if held is not None:
                    # Finish the interrupted fencing, because the producer may still be running.
                    held.producer_id, held.epoch = held.next_epoch(1)
                    found.ops.append(Put(keys.txid(held.name), held.record()))
        match transaction.state:
            case State.COMMITTED:
                found.committed.append(transaction)
            case State.PREPARING:
                found.preparing.append(transaction)
                if held is not None:
                    held.open = transaction
            case State.OPEN if _may_continue(found, transaction, held, nothing_lost=nothing_lost):
                assert held is not None
                held.open = transaction
                found.open.append(transaction)
            case _:
                if transaction.state is State.OPEN:
                    _aborted(found, transaction, held)
                elif transaction.terms and held is not None:
                    ended[held.name] = transaction  # keys are in order, so the latest transaction wins
                dropped.append(transaction)
    found.aborted += _perhaps_not_closed(found, ended)
    to_close = set(found.aborted)
    for transaction in dropped:
        if transaction in to_close:
            # Should this coordinator fail too, the next one must know that the transaction is not closed yet.
            found.ops.append(Put(keys.txn(transaction.key), transaction.header()))
        else:
            found.ops += deletions(transaction.key, transaction.op_count)
    return found


def _perhaps_not_closed(found: LoadResult, ended: Mapping[str, Transaction]) -> list[Transaction]:
    """Return the aborted transactions that a range leader may still treat as open.

    If the producer has the same epoch and no newer transaction, its next write could join the aborted one there.
    """
    aborted = []
    for name, transaction in ended.items():
        held = found.ids[name]
        if held.open is None and (held.producer_id, held.epoch) == transaction.key[:2]:
            transaction.terms = dict.fromkeys(transaction.terms, UNKNOWN_TERM)
            aborted.append(transaction)
    return aborted


# fault point: coordinator-load.may-continue
def _may_continue(
    found: LoadResult, transaction: Transaction, held: TransactionalId | None, *, nothing_lost: bool
) -> bool:
    """Return whether an OPEN transaction survives the load.

    None of it may be lost, its producer must be current or it must be kept (KIP-939), and its multi-producer
    attempt, if any, must be undecided.
    """
    if held is None:
        return False
    if not (transaction.durable or nothing_lost):
        return False
    if (held.producer_id, held.epoch) != transaction.key[:2] and not held.two_phase:
        return False
    if transaction.membership is None:
        return True
    sink, batch, attempt = transaction.membership
    return (sink, batch) in found.groups and found.groups[sink, batch].attempt == attempt


def _aborted(found: LoadResult, transaction: Transaction, held: TransactionalId | None) -> None:
    transaction.move(State.ABORTED)
    transaction.terms = {(UNKNOWN_RANGE, *at): UNKNOWN_TERM for at in sorted(transaction.partitions)}
    found.aborted.append(transaction)
    if held is not None and (held.producer_id, held.epoch) == transaction.key[:2]:
        held.lost = True
        held.note_lost()
        found.ops.append(Put(keys.txid(held.name), held.record()))


def _rebuilt(
    key: keys.TxnKey,
    header: Mapping[str, Any],
    ops: Sequence[Mapping[str, Any]],
    find_partition: FindPartition,
) -> Transaction:
    transaction = Transaction.from_record(key, header, ops)
    for op in ops:
        if op["kind"] != "write":
            continue
        for index, first, last in op["writes"]:
            partition = find_partition(op["topic"], index)
            if partition is not None:  # None if the topic was deleted
                transaction.writes.setdefault(partition, {})[op["segment"]] = SegmentWrite(first, last)
                transaction.terms[keys.range_of(op["segment"]), op["topic"], index] = op["term"]
    return transaction
