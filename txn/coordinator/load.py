"""Coordinator load: what a shard's new leader does with the transactions in its store.

- OPEN continues if nothing that the shard replicated was lost since its last leader, or if the transaction is durable.
  Otherwise it is aborted.
- PREPARING is decided by sending Prepare again, however long that takes (T3).
- COMMITTED and ABORTED go on to resolution.

Requests for a transactional id wait until its last transaction has ended. See docs/design.md, "Coordinator failover".
"""

from __future__ import annotations

from dataclasses import dataclass, field
from functools import partial

from storage.io.clock import Scheduler
from txn import keys
from txn.coordinator.coordinator import Coordinator
from txn.core.commit_protocol import CommitProtocol
from txn.core.node import NodeTotals, ProducerIdSource, TxnConfig
from txn.core.routes import Routes
from txn.core.stats import TransactionStats
from txn.multi_producer.state import GroupState, MultiProducerTransaction
from txn.store import Delete, LimitExceeded, MetaStore, Op, Put
from txn.transaction import AbortCause, State, Transaction, TransactionalId
from wire.errors import KafkaError


@dataclass(slots=True)
class LoadResult:
    """What a shard's store holds. `ops` must be committed before any participant is told an outcome."""

    ids: dict[str, TransactionalId] = field(default_factory=dict)
    groups: dict[tuple[str, int], MultiProducerTransaction] = field(default_factory=dict)
    """The undecided multi-producer transactions, with their members."""
    transactions: list[Transaction] = field(default_factory=list)
    """In their states after the load."""
    latest: dict[str, Transaction] = field(default_factory=dict)
    """The last transaction of each transactional id, if it still has a record."""
    ops: list[Op] = field(default_factory=list)
    """The changes to the store. They are ordered so that a crash after any of them changes no outcome."""


def load_coordinator(
    store: MetaStore,
    scheduler: Scheduler,
    routes: Routes,
    config: TxnConfig,
    *,
    shard: int,
    term: int,
    loss_term: int,
    totals: NodeTotals,
    producer_ids: ProducerIdSource,
    stats: TransactionStats | None = None,
    joins_may_survive: bool = True,
) -> Coordinator:
    """Build the coordinator of a shard's new leader. It may get requests and messages once `store.lsn` is durable.

    Args:
        term: The term of the Raft group whose log holds `store`.
        loss_term: That group's loss term for this shard.
        joins_may_survive: False if no participant can remember a Join from an earlier leader, as when a single broker
            starts. A loss then needs no new producer epochs; see `Identities.needs_new_epoch`.

    Raises:
        StoreFailed: This node no longer leads the shard, or the store takes no more writes for now.
    """
    record = store.get(keys.SHARD)
    terms: dict[str, int] = record.value if record is not None else {"term": -1, "new_epoch_term": 0}
    nothing_lost = loss_term <= terms["term"]
    terms = {**terms, "term": term}
    if not nothing_lost:
        terms["fence_term"] = term
        if joins_may_survive:
            terms["new_epoch_term"] = term
    found = take_over(store, scheduler.now_ms(), nothing_lost=nothing_lost)
    # The terms come last, so that the next load detects the same loss if this one is cut short.
    lsn = _apply(store, [*found.ops, Put(keys.SHARD, terms)])
    coordinator = Coordinator(
        store,
        scheduler,
        CommitProtocol(store, scheduler, routes, shard, stats),
        config,
        shard=shard,
        term=term,
        fence_term=terms["fence_term"],
        new_epoch_term=terms["new_epoch_term"],
        totals=totals,
        producer_ids=producer_ids,
    )
    coordinator.restore(found.ids.values(), found.groups.values())
    for name, transaction in found.latest.items():
        found.ids[name].busy = transaction.state in (State.PREPARING, State.ABORTED)
    for group in found.groups.values():
        _wait_for_votes(group)
    ending = [one for one in found.transactions if one.state is not State.OPEN]
    coordinator.ending.inherit(ending)

    def loaded(error: Exception | None) -> None:
        if error is None:
            # Deferred, so that the shard serves by the time that a participant on this node replies.
            scheduler.call_soon(_resume, coordinator, found, ending, lsn)

    store.when_durable(lsn, loaded)
    return coordinator


def _apply(store: MetaStore, ops: list[Op]) -> int:
    """Apply `ops` in order, in as many batches as their size requires, and return the last lsn."""
    try:
        return store.apply(ops).lsn
    except LimitExceeded:
        if len(ops) == 1:
            raise
    middle = len(ops) // 2
    _apply(store, ops[:middle])
    return _apply(store, ops[middle:])


def take_over(store: MetaStore, now_ms: int, *, nothing_lost: bool) -> LoadResult:
    """Read and classify the stored transactions. Writes nothing to the store.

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
            decided[group.sink, group.batch] = group
    for key, record in store.scan(keys.TXIDS):
        name = key[len(keys.TXIDS) :]
        found.ids[name] = TransactionalId.from_record(name, record.value)
    for key, record in store.scan(keys.TXNS):
        txn_key = keys.parse_txn(key)
        transaction = Transaction.from_record(txn_key, record.value)
        held = found.ids.get(transaction.transactional_id)
        stored_state = transaction.state
        if stored_state is State.PREPARING and transaction.membership is not None:
            _load_member(found, transaction, held, decided.get(transaction.membership[:2]))
        elif stored_state is State.OPEN and not _may_continue(
            found, transaction, held, nothing_lost=nothing_lost
        ):
            _abort_open(found, transaction, held)
        if transaction.state is not stored_state:
            transaction.finalized_ms = now_ms
            found.ops.append(Put(key, transaction.header()))
        found.transactions.append(transaction)
        if transaction.membership is not None and transaction.state in (State.OPEN, State.PREPARING):
            group = found.groups[transaction.membership[:2]]
            group.members[txn_key] = transaction
            transaction.deadline_ms = max(transaction.deadline_ms, group.deadline_ms)
        latest = found.latest.get(transaction.transactional_id)
        if held is not None and (latest is None or latest.txn_seq < transaction.txn_seq):
            found.latest[held.name] = transaction
            held.open = transaction if transaction.state in (State.OPEN, State.PREPARING) else None
    # Only now, when each member's record has its outcome, are the deciding records no longer needed.
    found.ops += [Delete(group.key) for group in decided.values()]
    return found


def _load_member(
    found: LoadResult,
    transaction: Transaction,
    held: TransactionalId | None,
    decided: MultiProducerTransaction | None,
) -> None:
    """Give a PREPARING member the outcome of its multi-producer transaction, if there is one."""
    if decided is not None and decided.state is GroupState.COMMITTED and decided.is_winner(transaction):
        transaction.move(State.COMMITTED)
    elif not _is_in_current_attempt(found, transaction):
        transaction.move(State.ABORTED)
        transaction.abort_cause = AbortCause.RECOVERY
        if held is not None:
            # Finish the interrupted fencing, because the producer may still be running.
            held.producer_id, held.epoch = held.next_epoch(1)
            found.ops.append(Put(keys.txid(held.name), held.record()))


def _is_in_current_attempt(found: LoadResult, transaction: Transaction) -> bool:
    assert transaction.membership is not None
    group = found.groups.get(transaction.membership[:2])
    return group is not None and group.attempt == transaction.membership.attempt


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
    return transaction.membership is None or _is_in_current_attempt(found, transaction)


def _abort_open(found: LoadResult, transaction: Transaction, held: TransactionalId | None) -> None:
    transaction.move(State.ABORTED)
    transaction.abort_cause = AbortCause.RECOVERY
    if held is not None and (held.producer_id, held.epoch) == transaction.key[:2]:
        held.lost = True
        held.note_lost()
        found.ops.append(Put(keys.txid(held.name), held.record()))


def _resume(coordinator: Coordinator, found: LoadResult, ending: list[Transaction], lsn: int) -> None:
    """Decide or resolve the loaded transactions that are not open. The load is committed at `lsn`."""
    protocol = coordinator.ending
    for transaction in ending:
        name = transaction.transactional_id
        # If the id has a later transaction, this one's EndTxn was answered and only its resolution is missing.
        held = found.ids[name] if found.latest.get(name) is transaction else None
        if transaction.state is State.PREPARING:
            group = found.groups[transaction.membership[:2]] if transaction.membership else None
            done = partial(_decided, coordinator, transaction, held, group)
            protocol.recover(transaction, done, refused_ops=partial(_refused, held))
        elif transaction.state is State.COMMITTED:
            protocol.recover_committed(transaction, lsn)
        else:
            protocol.recover_aborted(
                transaction, partial(coordinator.ids.release, held) if held else lambda: None
            )


def _refused(held: TransactionalId | None) -> list[Op]:
    if held is None:
        return []
    held.commit_refused()
    return [Put(keys.txid(held.name), held.record())]


def _decided(
    coordinator: Coordinator,
    transaction: Transaction,
    held: TransactionalId | None,
    group: MultiProducerTransaction | None,
    _: KafkaError | None,
) -> None:
    if held is not None:
        coordinator.open.closed(held)
    if group is not None:
        if transaction.state is not State.PREPARED:
            group.members.pop(transaction.key, None)
        group.recovering.discard(transaction.key)
        if not group.recovering:
            group.resume()


def _wait_for_votes(group: MultiProducerTransaction) -> None:
    """Block a multi-producer transaction until the votes that its members had begun are decided."""
    group.recovering = {key for key, member in group.members.items() if member.state is State.PREPARING}
    group.busy = bool(group.recovering)
