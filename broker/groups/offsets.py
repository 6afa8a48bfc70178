"""The committed offsets of the consumer groups of one shard.

Offsets are stored under their topic's id, so a new topic never inherits those of a deleted one with the same name,
and deleting a topic needs no write to any shard. Reads leave out the offsets of unknown topics, and `offset_expiry`
removes them.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from typing import Final

from broker.groups.consumer.topics import TopicSource
from broker.groups.pending_offsets import (
    OFFSETS_PER_BATCH,
    Offset,
    Offsets,
    PartitionId,
    PendingOffsets,
    committed_op,
)
from txn import keys
from txn.store import Delete, MetaStore, Op
from txn.transaction import TopicPartition

_PAGE_KEYS: Final = 500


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

    def commit(self, group_id: str, offsets: Offsets, now_ms: int) -> int:
        """Commit offsets outside a transaction, and return the lsn. Raises StoreFailed."""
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
