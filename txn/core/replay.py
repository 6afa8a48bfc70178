"""Rebuilds the state of coordinator shards from the changes in their journal. No I/O."""

from __future__ import annotations

from collections.abc import Container, Iterable

from msgspec.structs import astuple

from txn.keys import TxnKey, shard_of_seq
from txn.records import Added, Change, Deleted, Header, IdExpired, IdRecord, Loaded, Moved, StoreBatch, Waived
from txn.store import Value
from txn.transaction import Transaction, TransactionalId, move


class Replay:
    """The records of `shards`. After a split, a range's journal begins with changes of other shards too.

    A trimmed journal begins with a copy of all records, between which lie newer changes. A change to a record that the
    copy has yet to reach is skipped, because the copy includes its effect.
    """

    def __init__(self, shards: Container[int]) -> None:
        self.shards = shards
        self.term = -1
        """The term of the last coordinator."""
        self.ids: dict[str, TransactionalId] = {}
        self.transactions: dict[TxnKey, Transaction] = {}
        self.stores: dict[int, dict[str, Value]] = {}

    def apply(self, changes: Iterable[Change]) -> None:
        """Apply changes in the journal's order. Raises IllegalTransition if the condition of one does not hold."""
        transactions = self.transactions
        for change in changes:
            match change:
                case Header() if shard_of_seq(change.key[2]) in self.shards:
                    transactions[change.key] = Transaction.from_header(change)
                case Added() if change.key in transactions:
                    transaction = transactions[change.key]
                    transaction.partitions |= dict.fromkeys(change.partitions)
                    transaction.groups |= dict.fromkeys(change.groups)
                    if change.joined is not None:
                        transaction.joined[change.joined.id] = change.joined
                case Moved():
                    move(filter(None, map(transactions.get, change.keys)), change.expected, change.state)
                case IdRecord() if change.shard in self.shards:
                    self.ids[change.name] = TransactionalId(*astuple(change))
                case StoreBatch() if change.shard in self.shards:
                    values = self.stores.setdefault(change.shard, {})
                    values |= change.puts
                    for path in change.deletes:
                        values.pop(path, None)
                case Deleted():
                    for key in change.keys:
                        transactions.pop(key, None)
                case Waived() if change.key in transactions:
                    del transactions[change.key].joined[change.participant]
                case IdExpired():
                    self.ids.pop(change.name, None)
                case Loaded():
                    self.term = change.term
                    if change.lost:
                        self._mark_lost(change.needs_new_epoch)

    # fault point: replay.mark-lost
    def _mark_lost(self, needs_new_epoch: bool) -> None:
        for held in self.ids.values():
            if not held.durable:  # Everything that a durable producer was told is on disk.
                held.lost = True
                held.needs_new_epoch |= needs_new_epoch
