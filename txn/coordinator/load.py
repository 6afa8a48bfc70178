"""Coordinator load: what a range's new leader does with the transactions in its journal. No I/O.

- OPEN continues if nothing that the journal replicated was lost since its last coordinator, or if the transaction is
  durable. Otherwise it is aborted.
- PREPARING is decided by sending Prepare again, however long that takes (T3).
- COMMITTED and ABORTED go on to resolution.

Requests for a transactional id wait until its last transaction has ended. The load's changes are ordered so that a
crash after any of them changes no outcome. See docs/design.md, "Coordinator failover".
"""

from __future__ import annotations

from functools import partial
from operator import attrgetter

from txn import keys
from txn.coordinator.coordinator import Coordinator
from txn.core.journal import unless_failed
from txn.core.replay import Replay
from txn.multi_producer.state import GroupState, MultiProducerTransaction
from txn.records import Change, Loaded
from txn.store import Delete
from txn.transaction import (
    ABORTED,
    COMMITTED,
    OPEN,
    PREPARING,
    AbortCause,
    Transaction,
    TransactionalId,
    move,
    name_bytes,
)


def load(coordinator: Coordinator, found: Replay, loss_term: int, *, joins_may_survive: bool = True) -> None:
    """Fill a new coordinator whose `stores` are loaded. It may serve once its journal is durable up to the present end.

    Args:
        loss_term: The loss term of the journal's Raft group.
        joins_may_survive: False if no participant can remember a Join from an earlier leader, as when a single broker
            starts. A loss then needs no new producer epochs; see `TransactionalId.needs_new_epoch`.
    """
    journal, is_lost = coordinator.journal, loss_term > found.term
    coordinator.ids.restore(found.ids)
    coordinator.table.by_key = found.transactions
    groups = {}
    for _, store in coordinator.stores:
        for path, record in store.scan(keys.TXN_GROUPS):
            at = keys.parse_txn_group(path)
            groups[at] = MultiProducerTransaction.from_record(*at, record.value, record.version)
    transactions = sorted(coordinator.table, key=attrgetter("txn_seq"))
    for transaction in transactions:
        held = found.ids.get(transaction.transactional_id)
        group = groups.get(transaction.membership[:2]) if transaction.membership is not None else None
        if changes := _recover(transaction, held, group, is_lost):
            journal.add(*changes)
        coordinator.table.charge_memory(transaction, held.owner if held is not None else "")
        if group is not None and transaction.state in (OPEN, PREPARING):
            _add_member(group, transaction)
    for name, latest in {one.transactional_id: one for one in transactions}.items():
        if name in found.ids and latest.state is not COMMITTED:
            _attach(coordinator, latest, found.ids[name])
    # Only now, when each member's record has its outcome, are the deciding records no longer needed.
    for group in groups.values():
        if group.state is not GroupState.OPEN:
            coordinator.stores.of(group.sink).apply([Delete(group.key)])
    coordinator.multi_producer.restore(one for one in groups.values() if one.state is GroupState.OPEN)
    # This comes last, so that the next load detects the same loss if this one is cut short.
    loaded = Loaded(coordinator.term, is_lost, is_lost and joins_may_survive)
    found.apply([loaded])
    ending = [one for one in transactions if one.state is not OPEN]
    # Deferred, so that the coordinator serves by the time that a participant on this node replies.
    resume = unless_failed(coordinator.scheduler.call_soon, _resume, coordinator, ending)
    journal.when_durable(journal.add(loaded), resume)


def _recover(
    transaction: Transaction,
    held: TransactionalId | None,
    group: MultiProducerTransaction | None,
    is_lost: bool,
) -> list[Change]:
    """Give the transaction the outcome that the journal alone determines, if any, and return the changes."""
    state, member = transaction.state, transaction.membership
    transaction.is_inherited = state is not OPEN
    transaction.name_bytes = name_bytes(transaction.partitions, transaction.groups)
    is_excluded = member is not None and (group is None or not group.is_open_for(member.attempt))
    if state is PREPARING and is_excluded:
        if group is not None and group.state is GroupState.COMMITTED and group.is_winner(transaction):
            return [move((transaction,), state, COMMITTED)]
        if held is not None:
            held.bump()  # This finishes the interrupted fencing, because the producer may still be running.
    elif state is OPEN and (is_excluded or not _may_continue(transaction, held, is_lost)):
        if held is not None and held.began(transaction):
            held.lost = True
            held.note_abort()
    else:
        return []
    transaction.abort_cause = AbortCause.RECOVERY
    aborted = move((transaction,), state, ABORTED)
    return [aborted] if held is None else [aborted, held.record()]


# fault point: coordinator-load.may-continue
def _may_continue(transaction: Transaction, held: TransactionalId | None, is_lost: bool) -> bool:
    """Return whether none of an OPEN transaction is lost, and its producer is current or has kept it (KIP-939)."""
    if held is None or (is_lost and not transaction.durable):
        return False
    return held.began(transaction) or held.two_phase


def _add_member(group: MultiProducerTransaction, transaction: Transaction) -> None:
    group.members[transaction.key] = transaction
    transaction.deadline_ms = max(transaction.deadline_ms, group.deadline_ms)
    if transaction.state is PREPARING:
        # The member may have been told that it has voted, so the batch cannot be decided without knowing that.
        group.recovering.add(transaction.key)
        group.busy = True
        transaction.reply = partial(_on_member_recovered, group, transaction.key)


def _on_member_recovered(group: MultiProducerTransaction, key: keys.TxnKey, _: object) -> None:
    group.recovering.remove(key)
    if not group.recovering:
        group.resume()


def _attach(coordinator: Coordinator, transaction: Transaction, held: TransactionalId) -> None:
    if transaction.state is ABORTED and held.began(transaction):
        # The producer is fenced if a participant is silent at the deadline. Time without a coordinator does not count.
        transaction.deadline_ms = max(
            transaction.deadline_ms, coordinator.scheduler.now_ms() + held.timeout_ms
        )
    coordinator.table.attach(transaction, held)
    held.busy = transaction.state is not OPEN


def _resume(coordinator: Coordinator, ending: list[Transaction]) -> None:
    committed, aborted, preparing = (
        [one for one in ending if one.state is state] for state in (COMMITTED, ABORTED, PREPARING)
    )
    if ending:
        coordinator.protocol.resolve_commits(committed)
        coordinator.protocol.resolve_aborts(aborted)
        coordinator.protocol.collect_votes(preparing)
