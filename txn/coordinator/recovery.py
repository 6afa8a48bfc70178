"""Transaction recovery of a single broker, which runs before any request is served (T3).

The range logs must be open and flushed. Then:

- A PREPARING transaction commits if every position that it lists is present (T1), and aborts otherwise.
- An OPEN transaction continues if none of its writes can be missing: it is durable, or the stop was clean, or the
  kernel was not rebooted (D2). Otherwise it aborts.
- Batches above the resolved offset whose transaction has no record are aborted.

See docs/design.md, "Recovery".
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass, field
from typing import Any

from txn import keys
from txn.coordinator.resolution import Resolution
from txn.core.id_blocks import IdBlocks
from txn.core.offsets import GroupOffsets
from txn.multi_producer.state import GroupState, MultiProducerTransaction
from txn.participant.partition import Partition
from txn.store import Delete, MetaStore, Op, Put
from txn.transaction import (
    State,
    Transaction,
    TransactionalId,
    WritesBySegment,
    extend,
    span,
)


class LostCommit(Exception):
    """The disk lost flushed data of a committed transaction. The broker refuses to start."""


@dataclass(slots=True)
class Recovered:
    """The result of recovery, with transaction counts. `lsn` must be durable before requests are served."""

    ids: list[TransactionalId] = field(default_factory=list)
    groups: list[MultiProducerTransaction] = field(default_factory=list)
    """The undecided multi-producer transactions, with their members."""
    committed: int = 0
    aborted: int = 0
    resumed: int = 0
    unknown: int = 0
    lsn: int = 0


_Writes = dict[Partition, WritesBySegment]


class TransactionRecovery:
    """One recovery pass over the store and the logs. `topics` maps each topic name to its partitions, by index."""

    def __init__(
        self,
        store: MetaStore,
        topics: Mapping[str, Sequence[Partition]],
        segment_topics: Mapping[int, str],
        offsets: GroupOffsets,
        settlement: Resolution,
        *,
        now_ms: int,
        nothing_lost: bool,
    ) -> None:
        self._store = store
        self._topics = topics
        self._segment_topics = segment_topics
        self._offsets = offsets
        self._settlement = settlement
        self._now_ms = now_ms
        self._nothing_lost = nothing_lost
        self._result = Recovered()
        self._new_ids = IdBlocks(store, keys.PRODUCER_IDS)
        self._resolved_offsets: dict[Partition, int] = {}
        self._batch: list[Op] = []
        self._groups: dict[tuple[str, int], MultiProducerTransaction] = {}

    def run(self) -> Recovered:
        """Decide the pending transactions, rebuild the in-memory state and store the outcomes.

        Raises:
            LostCommit: Flushed data of a committed transaction is missing.
        """
        self._load_aborted()
        ids = {
            key[len(keys.TXIDS) :]: TransactionalId.from_record(key[len(keys.TXIDS) :], record.value)
            for key, record in self._store.scan(keys.TXIDS)
        }
        self._load_groups()
        ops = self._load_ops()
        found = self._scan_logs()
        for key, record in list(self._store.scan(keys.TXNS)):
            txn_key = keys.parse_txn(key)
            transaction = Transaction.from_record(txn_key, record.value, ops.get(txn_key, ()))
            transaction.writes = found.pop(txn_key, {})
            self._decide(transaction, ops.get(txn_key, ()), ids)
        by_identity = {(held.producer_id, held.epoch): held for held in ids.values()}
        for txn_key, writes in found.items():
            self._unknown(txn_key, writes, by_identity.get(txn_key[:2]))
        self._result.ids = list(ids.values())
        self._collect_groups()
        if self._batch:
            self._result.lsn = self._store.apply(self._batch).lsn
        return self._result

    # -- loading

    def _partition(self, topic: str, index: int) -> Partition | None:
        partitions = self._topics.get(topic, ())
        return partitions[index] if index < len(partitions) else None

    def _load_aborted(self) -> None:
        for key, record in self._store.scan(keys.ABORTED):
            segment_id, index, first = keys.parse_aborted(key)
            topic = self._segment_topics.get(segment_id)
            partition = self._partition(topic, index) if topic is not None else None
            last, producer_id = record.value
            if partition is not None and last >= partition.log_start_offset:
                partition.transactions.add_aborted(producer_id, first, last)

    def _load_groups(self) -> None:
        for key, record in self._store.scan(keys.TXN_GROUPS):
            group = MultiProducerTransaction.from_record(
                *keys.parse_txn_group(key), record.value, record.version
            )
            self._groups[group.sink, group.batch] = group

    def _collect_groups(self) -> None:
        """Delete the records of decided multi-producer transactions. The same batch stores each member's outcome."""
        for group in self._groups.values():
            if group.state is GroupState.OPEN:
                self._result.groups.append(group)
            else:
                self._batch.append(Delete(keys.txn_group(group.sink, group.batch)))

    def _load_ops(self) -> dict[keys.TxnKey, list[dict[str, Any]]]:
        ops: dict[keys.TxnKey, list[dict[str, Any]]] = {}
        for key, record in self._store.scan(keys.TXN_OPS):
            ops.setdefault(keys.parse_txn(key), []).append(record.value)
        return ops

    def _resolved(self) -> dict[Partition, int]:
        offsets: dict[Partition, int] = {}
        for key, record in self._store.scan(keys.RESOLVED):
            topic = self._segment_topics.get(int(key[len(keys.RESOLVED) :]))
            for index, offset in record.value.items():
                partition = self._partition(topic, index) if topic is not None else None
                if partition is not None:
                    offsets[partition] = max(offset, offsets.get(partition, 0))
        return offsets

    def _scan_logs(self) -> dict[keys.TxnKey, _Writes]:
        """Return the unresolved transactional writes by transaction, and register them as open in offset order."""
        resolved = self._resolved_offsets = self._resolved()
        found: dict[keys.TxnKey, _Writes] = {}
        for partitions in self._topics.values():
            for partition in partitions:
                start = max(resolved.get(partition, 0), partition.log_start_offset)
                for batch in partition.log.transactional_batches(partition.index, start):
                    key = (batch.producer_id, batch.producer_epoch, batch.txn_seq)
                    segments = found.setdefault(key, {}).setdefault(partition, {})
                    segment_id = partition.segment_of(batch.base_offset)
                    extend(segments, segment_id, batch.base_offset, batch.last_offset)
                    if key not in partition.transactions:
                        partition.transactions.opened(key, batch.base_offset)
        return found

    # -- decisions

    def _decide(
        self, transaction: Transaction, ops: Sequence[dict[str, Any]], ids: dict[str, TransactionalId]
    ) -> None:
        held = ids.get(transaction.transactional_id)
        if held is not None and transaction.state is State.OPEN:
            held.used_ms = self._now_ms
        if transaction.membership is not None and transaction.state in (State.OPEN, State.PREPARING):
            if self._decide_member(transaction, ops, held):
                return
        elif transaction.state is State.OPEN:
            if held is not None and self._try_resume(transaction, held):
                return
            self._verdict(transaction, State.ABORTED)
            if held is not None and (held.producer_id, held.epoch) == transaction.key[:2]:
                held.lost = True
                held.note_lost()
                self._batch.append(Put(keys.txid(held.name), held.record()))
        elif transaction.state is State.PREPARING:
            if self._has_all_writes(transaction, ops):
                self._commit_verdict(transaction)
            else:
                self._verdict(transaction, State.ABORTED)
                self._record_abort(held)
        elif transaction.state is State.COMMITTED and not self._has_all_writes(transaction, ops):
            raise LostCommit(
                f"transaction {transaction.key} of {transaction.transactional_id!r} was committed, but flushed data "
                "of it is missing from the log: the disk lost it; restore it, or remove what depends on it"
            )
        self._finish(transaction)

    def _decide_member(
        self, transaction: Transaction, ops: Sequence[dict[str, Any]], held: TransactionalId | None
    ) -> bool:
        """Give a member the outcome of its multi-producer transaction (T10). Returns True if it stays undecided."""
        assert transaction.membership is not None
        sink, batch, attempt = transaction.membership
        group = self._groups.get((sink, batch))
        current = group is not None and group.state is GroupState.OPEN and group.attempt == attempt
        if transaction.state is State.PREPARING and self._has_all_writes(transaction, ops):
            if group is not None and group.state is GroupState.COMMITTED and group.is_winner(transaction):
                self._commit_verdict(transaction)
                return False
            if current:
                assert group is not None
                transaction.move(State.PREPARED)
                group.members[transaction.key] = transaction
                for group_id, offsets in list(transaction.offsets.items()):
                    self._offsets.hold(transaction, group_id, offsets)
                self._result.resumed += 1
                return True
        elif (
            transaction.state is State.OPEN
            and current
            and held is not None
            and self._try_resume(transaction, held)
        ):
            assert group is not None
            group.members[transaction.key] = transaction
            return True
        self._verdict(transaction, State.ABORTED)
        if held is not None and held.open is None:
            # Finish the fencing that the stop interrupted, because the producer may still be running.
            held.producer_id, held.epoch = held.next_epoch(1, lambda: self._new_ids.allocate()[0])
            self._batch.append(Put(keys.txid(held.name), held.record()))
        return False

    def _commit_verdict(self, transaction: Transaction) -> None:
        self._verdict(transaction, State.COMMITTED)
        for group_id, offsets in transaction.offsets.items():
            self._batch += self._offsets.put_ops(group_id, offsets, self._now_ms)

    def _try_resume(self, transaction: Transaction, held: TransactionalId) -> bool:
        if not (self._nothing_lost or transaction.durable):
            return False
        # Only KIP-939 lets a newer producer keep the transaction of an older one.
        if (held.producer_id, held.epoch) != transaction.key[:2] and not held.two_phase:
            return False
        held.open = transaction
        for group_id, offsets in list(transaction.offsets.items()):
            self._offsets.hold(transaction, group_id, offsets)
        self._result.resumed += 1
        return True

    # fault point: recovery.has-all-writes
    def _has_all_writes(self, transaction: Transaction, ops: Iterable[dict[str, Any]]) -> bool:
        """Check T1: every listed position exists and was written by this transaction, no later than the listed
        term.
        """
        for op in ops:
            if op["kind"] != "write":
                continue
            for index, _, last in op["writes"]:
                partition = self._partition(op["topic"], index)
                if partition is None or last < max(
                    partition.log_start_offset, self._resolved_offsets.get(partition, 0)
                ):
                    # The topic or the records were deleted, or they are resolved and may have been compacted.
                    continue
                if not self._is_present(partition, transaction.key, op["segment"], op["term"], last):
                    return False
        return True

    @staticmethod
    def _is_present(partition: Partition, key: keys.TxnKey, segment_id: int, term: int, last: int) -> bool:
        batch = partition.log.batch_at(partition.index, last)
        return (
            batch is not None
            and (batch.producer_id, batch.producer_epoch, batch.txn_seq) == key
            and batch.term <= term
            and batch.last_offset == last
            and partition.segment_of(last) == segment_id
        )

    def _verdict(self, transaction: Transaction, state: State) -> None:
        transaction.move(state)
        transaction.finalized_ms = self._now_ms
        self._batch.append(Put(keys.txn(transaction.key), transaction.header()))

    def _record_abort(self, held: TransactionalId | None) -> None:
        if held is not None and held.last_end is not None:
            # `last_end` describes this transaction, because no other can begin until it is decided.
            held.commit_refused()
            self._batch.append(Put(keys.txid(held.name), held.record()))

    def _finish(self, transaction: Transaction, *, has_header: bool = True) -> None:
        aborted = transaction.state is State.ABORTED
        for partition, segments in transaction.writes.items():
            if aborted:
                first, last = span(segments)
                partition.transactions.add_aborted(transaction.producer_id, first, last)
            partition.transactions.closed(transaction.key)
        if has_header:
            if aborted:
                self._result.aborted += 1
            else:
                self._result.committed += 1
        self._settlement.finished(transaction, has_header=has_header)

    # fault point: recovery.unknown-transaction
    def _unknown(self, key: keys.TxnKey, writes: _Writes, held: TransactionalId | None) -> None:
        """Abort the batches of a transaction without a record. Its header was never flushed, so it never committed.

        If its producer is still current, it must abort too, because these batches would make its retries look like
        duplicates. That does not apply if the producer has ended a transaction in a later term: every restart finds
        the batches again until they are resolved, and a retried EndTxn refers to that later end (T5).
        """
        self._result.unknown += 1
        ended_since = held is not None and held.term > keys.term_of(key[2])
        if held is not None and held.open is None and not held.lost and not ended_since:
            held.lost = True
            held.note_lost()
            self._batch.append(Put(keys.txid(held.name), held.record()))
        lost = Transaction("", *key, created_ms=0, deadline_ms=0, state=State.ABORTED, writes=writes)
        self._finish(lost, has_header=False)
