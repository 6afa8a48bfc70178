"""The committed offsets of the consumer groups of one shard.

Offsets are stored under their topic's id, so a new topic never inherits those of a deleted one with the same name,
and deleting a topic needs no write to any shard. Reads leave out the offsets of unknown topics, and `offset_expiry`
removes them.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from typing import Final

from broker.groups.budget import Budget
from broker.groups.consumer.topics import TopicSource
from broker.groups.pending_offsets import (
    OFFSETS_PER_BATCH,
    Offset,
    Offsets,
    PartitionId,
    PendingOffsets,
    committed_op,
    stored_offset,
)
from txn import keys
from txn.ledger import Resource
from txn.records import TopicPartition
from txn.store import Delete, LimitExceeded, MetaStore, Op, Options, Record

_MAX_KEY_BYTES: Final = Options().max_key_bytes
_PAGE_KEYS: Final = 500
OFFSET_BYTES: Final = 500
"""The memory of a stored offset, beside its group id and its metadata."""


class OffsetBudget:
    """Charges the committed and pending offsets of one shard to their owners, starting with those in `store`."""

    def __init__(self, store: MetaStore, budget: Budget) -> None:
        self._store = store
        self._budget = budget
        for key, record in store.scan(keys.GROUPS):
            group_id, rest = keys.parse_group(key)
            if rest.startswith(keys.OFFSET_PART):
                self.count(group_id, stored_offset(record.value), 1)

    def check(self, group_id: str, offsets: Offsets, *, replaces: bool) -> None:
        """Raise LimitExceeded unless one owner's offsets fit. With `replaces`, they free the ones they overwrite."""
        if len(keys.group_offsets(group_id)) > _MAX_KEY_BYTES:
            raise LimitExceeded("the group id is too long")  # Before a key is built for each offset.
        ledger, owner, growth = self._budget.ledger, "", 0
        for offset in offsets.values():
            owner, growth = offset.owner, growth + _size_bytes(group_id, offset)
        if replaces and growth > ledger.room(Resource.OFFSET_BYTES, owner):
            records = (self._store.get(keys.group_offset(group_id, *at)) for at in offsets)
            replaced = (stored_offset(record.value) for record in records if record is not None)
            growth -= sum(_size_bytes(group_id, one) for one in replaced if one.owner == owner)
        if reason := self._budget.group_refusal(group_id, owner) or ledger.refusal(
            Resource.OFFSET_BYTES, owner, growth
        ):
            raise LimitExceeded(reason)

    def count(self, group_id: str, offset: Offset, sign: int) -> None:
        """Charge for an offset (1), or give it back (-1)."""
        self._budget.add_references(group_id, offset.owner, sign)
        self._budget.charges.add(Resource.OFFSET_BYTES, offset.owner, sign * _size_bytes(group_id, offset))

    def changed(self, before: Mapping[str, Record | None]) -> None:
        """Account for a batch, given the records that its committed offsets had before."""
        for key, old in before.items():
            new = self._store.get(key)
            if old and new and old.value[2] == new.value[2] and old.value[4:] == new.value[4:]:
                continue  # The usual commit changes neither the metadata nor the owner.
            for record, sign in ((new, 1), (old, -1)):
                if record is not None:
                    self.count(keys.parse_group(key)[0], stored_offset(record.value), sign)


def _size_bytes(group_id: str, offset: Offset) -> int:
    # Escaping can triple the id in the key.
    return OFFSET_BYTES + 3 * len(group_id.encode()) + len(offset.metadata.encode())


class GroupOffsets:
    """Reads and writes offsets. Reads include those of the transactions that `pending` knows to have committed."""

    def __init__(self, store: MetaStore, topics: TopicSource, pending: PendingOffsets) -> None:
        self.pending = pending
        self._store = store
        self._topics = topics

    # By topic name.

    def committed(self, group_id: str, topic: str, partition: int) -> Offset | None:
        known = self._topics.get(topic)
        if known is None:
            return None
        shown = self.pending.committed(group_id, (known.id, partition))
        if shown is not None:
            return shown
        record = self._store.get(keys.group_offset(group_id, known.id, partition))
        return None if record is None else Offset(*record.value[:3])

    def is_pending(self, group_id: str, topic: str, partition: int) -> bool:
        """Return whether an undecided transaction holds this offset, which means UNSTABLE_OFFSET_COMMIT (KIP-447)."""
        known = self._topics.get(topic)
        return known is not None and bool(self.pending.holders(group_id, [(known.id, partition)]))

    def partitions(self, group_id: str) -> Iterator[TopicPartition]:
        """Yield the partitions with a committed or pending offset, some of them twice.

        The store may change between items. Pending offsets come first, so that none is missed as it commits.
        """
        for at in self.pending.partitions(group_id):
            yield from self._named(at)
        for at, _ in self.commit_times_ms(group_id):
            yield from self._named(at)

    def all_committed(self, group_id: str) -> Iterator[tuple[TopicPartition, Offset]]:
        for at in dict.fromkeys(self.partitions(group_id)):
            if (offset := self.committed(group_id, *at)) is not None:
                yield at, offset

    def has_any(self, group_id: str) -> bool:
        """Return whether the group has a committed or pending offset."""
        return next(self.partitions(group_id), None) is not None

    def group_ids(self) -> list[str]:
        """Return the groups that have committed or pending offsets."""
        return list(
            filter(self.has_any, dict.fromkeys([*self.stored_group_ids(), *self.pending.group_ids()]))
        )

    def _named(self, at: PartitionId) -> Iterator[TopicPartition]:
        topic = self._topics.get_by_id(at[0])
        if topic is not None:
            yield topic.name, at[1]

    # By topic id, deleted topics included.

    def stored_group_ids(self) -> Iterator[str]:
        """Yield each group that has an offset in the store, without scanning the offsets."""
        after = None
        while found := next(self._store.scan(keys.GROUPS, after, limit=1), None):
            group_id, rest = keys.parse_group(found[0])
            after = found[0]
            if rest.startswith(keys.OFFSET_PART):
                yield group_id
                after = keys.group_offsets(group_id) + keys.LAST

    def commit_times_ms(self, group_id: str) -> Iterator[tuple[PartitionId, int]]:
        """Yield each stored offset's partition and wall-clock time of commit. The store is read in growing pages."""
        prefix = keys.group_offsets(group_id)
        after, limit = None, 1
        while page := list(self._store.scan(prefix, after, limit=limit)):
            for key, record in page:
                yield keys.parse_partition(key), record.value[3]
            after, limit = page[-1][0], _PAGE_KEYS

    def retention_ms(self, group_id: str, partition: PartitionId) -> int:
        """Return `Offset.retention_ms` of a stored offset."""
        record = self._store.get(keys.group_offset(group_id, *partition))
        return -1 if record is None else stored_offset(record.value).retention_ms

    def commit(self, group_id: str, offsets: Offsets, now_ms: int) -> int:
        """Commit offsets outside a transaction, and return the lsn. Raises StoreFailed or InvalidOperation."""
        if self.pending.charges is not None:
            self.pending.charges.check(group_id, offsets, replaces=True)
        ops = [committed_op(group_id, at, offset, now_ms) for at, offset in offsets.items()]
        return self.pending.supersede(group_id, offsets, ops, keep_open=False)

    def delete(self, group_id: str, partitions: Sequence[PartitionId]) -> int:
        """Delete committed offsets, and return the lsn. Raises StoreFailed, possibly after deleting some of them."""
        self._store.check()
        for start in range(0, len(partitions), OFFSETS_PER_BATCH):
            some = partitions[start : start + OFFSETS_PER_BATCH]
            ops: list[Op] = [Delete(keys.group_offset(group_id, *at)) for at in some]
            self.pending.supersede(group_id, some, ops, keep_open=True)
        return self._store.lsn

    def delete_group(self, group_id: str) -> int:
        """Like `delete`, for all offsets of a group."""
        stored = (at for at, _ in self.commit_times_ms(group_id))
        return self.delete(group_id, list(dict.fromkeys([*stored, *self.pending.partitions(group_id)])))
