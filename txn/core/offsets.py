"""Committed offsets of consumer groups, and offsets that are pending in open transactions.

Committed offsets live in the metadata store; only pending ones are held here. Two open transactions never hold the
same (group, partition): the second is rejected or waits. See docs/design.md, "Commit protocol".
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator
from typing import Any

from txn import keys
from txn.store import Delete, MetaStore, Op, Put
from txn.transaction import PendingOffset, TopicPartition, Transaction

GroupPartition = tuple[str, str, int]
"""(group id, topic, partition)."""

_PAGE_KEYS = 500


class GroupOffsets:
    """Reads offsets from the store. It never writes: callers add the operations that it builds to their own
    batches.
    """

    def __init__(self, store: MetaStore) -> None:
        self._store = store
        self._held: dict[GroupPartition, Transaction] = {}
        self._waiting: dict[GroupPartition, list[_Once]] = {}
        self._waits: dict[Transaction, list[_Once]] = {}
        """The callbacks of `_waiting`, keyed by the waiting transaction, whose own end also releases them."""

    def committed(self, group_id: str, topic: str, partition: int) -> PendingOffset | None:
        record = self._store.get(keys.group_offset(group_id, topic, partition))
        return None if record is None else PendingOffset(*record.value[:3])

    def all_committed(self, group_id: str) -> Iterator[tuple[TopicPartition, PendingOffset]]:
        prefix = keys.group_offsets(group_id)
        for key, record in self._store.scan(prefix):
            topic, partition = key[len(prefix) :].rsplit("/", 1)
            yield (topic, int(partition)), PendingOffset(*record.value[:3])

    def committed_partitions(self, group_id: str) -> Iterator[TopicPartition]:
        """Yield the partitions with a committed offset. The store may change between items: it is read in pages."""
        prefix = keys.group_offsets(group_id)
        after = None
        while page := [key for key, _ in self._store.scan(prefix, after, limit=_PAGE_KEYS)]:
            for key in page:
                topic, partition = key[len(prefix) :].rsplit("/", 1)
                yield topic, int(partition)
            after = page[-1]

    @property
    def pending_count(self) -> int:
        """The number of offsets that open transactions hold, in all groups."""
        return len(self._held)

    def is_pending(self, group_id: str, topic: str, partition: int) -> bool:
        """Return whether an open transaction holds this offset, which means UNSTABLE_OFFSET_COMMIT (KIP-447)."""
        return (group_id, topic, partition) in self._held

    def pending_partitions(self, group_id: str) -> list[TopicPartition]:
        return [(topic, partition) for group, topic, partition in self._held if group == group_id]

    @staticmethod
    def put_ops(group_id: str, offsets: dict[TopicPartition, PendingOffset], now_ms: int) -> list[Op]:
        """Return the operations that commit these offsets as [offset, leader epoch, metadata, commit time in ms]."""
        return [
            Put(keys.group_offset(group_id, topic, partition), [o.offset, o.leader_epoch, o.metadata, now_ms])
            for (topic, partition), o in offsets.items()
        ]

    def group_ids(self) -> Iterator[str]:
        """Yield each group that has committed offsets, without scanning the offsets."""
        after = None
        while True:
            for key, _ in self._store.scan(keys.GROUPS, after, limit=1):
                group_id, rest = keys.parse_group(key)
                if rest.startswith("offset/"):
                    yield group_id
                    after = keys.group_offsets(group_id) + keys.LAST
                else:
                    after = key
                break
            else:
                return

    def commit_times_ms(self, group_id: str) -> Iterator[tuple[TopicPartition, int]]:
        """Yield each of the group's partitions with the wall-clock time of its last commit."""
        prefix = keys.group_offsets(group_id)
        for key, record in self._store.scan(prefix):
            topic, partition = key[len(prefix) :].rsplit("/", 1)
            yield (topic, int(partition)), record.value[3]

    @staticmethod
    def delete_ops(group_id: str, partitions: Iterable[TopicPartition]) -> list[Op]:
        """Return the operations that delete a group's offsets for these partitions."""
        return [Delete(keys.group_offset(group_id, topic, partition)) for topic, partition in partitions]

    def delete_group_ops(self, group_id: str) -> list[Op]:
        """Return the operations that delete all offsets of a group."""
        return [Delete(key) for key, _ in self._store.scan(keys.group_offsets(group_id))]

    def delete_topic_ops(self, topic: str) -> list[Op]:
        """Return the operations that delete a topic's offsets in every group and in every open transaction.

        A pending offset would otherwise be committed later, and make consumers skip records of a new topic with the
        same name. Apply the operations at once, and then call `forget_pending`.
        """
        found: list[Op] = []
        for key, _ in self._store.scan(keys.GROUPS):
            _, rest = keys.parse_group(key)
            if rest.startswith(f"offset/{topic}/"):
                found.append(Delete(key))
        for transaction in dict.fromkeys(holder for at, holder in self._held.items() if at[1] == topic):
            for key, record in self._store.scan(keys.txn_ops(transaction.key)):
                if record.value["kind"] == "offsets":
                    kept = [one for one in record.value["offsets"] if one[0] != topic]
                    found.append(Put(key, {**record.value, "offsets": kept}))
        return found

    def forget_pending(self, topic: str) -> None:
        """Drop a deleted topic's pending offsets, and resume the requests that wait for them."""
        ready: list[_Once] = []
        for at in [at for at in self._held if at[1] == topic]:
            self._held.pop(at).offsets[at[0]].pop(at[1:], None)
            ready += self._waiting.pop(at, ())
        for once in ready:
            once()

    def holder(
        self, group_id: str, offsets: dict[TopicPartition, Any], mine: Transaction
    ) -> GroupPartition | None:
        """Return one of these offsets' (group, topic, partition) that a transaction other than `mine` holds, or
        None.
        """
        for topic, partition in offsets:
            at = (group_id, topic, partition)
            other = self._held.get(at)
            if other is not None and other is not mine:
                return at
        return None

    def when_released(self, at: GroupPartition, waiting: Transaction, callback: Callable[[], None]) -> None:
        """Call back once, when either the transaction that holds `at` or the `waiting` transaction ends."""
        once = _Once(callback)
        self._waiting.setdefault(at, []).append(once)
        self._waits.setdefault(waiting, []).append(once)

    def hold(
        self, transaction: Transaction, group_id: str, offsets: dict[TopicPartition, PendingOffset]
    ) -> None:
        transaction.offsets.setdefault(group_id, {}).update(offsets)
        for topic, partition in offsets:
            self._held[(group_id, topic, partition)] = transaction

    def release(self, transaction: Transaction) -> None:
        """Release a finished transaction's offsets and resume the requests that wait for them or belong to it."""
        ready: list[_Once] = []
        for group_id, offsets in transaction.offsets.items():
            for topic, partition in offsets:
                at = (group_id, topic, partition)
                if self._held.pop(at, None) is not None:
                    ready += self._waiting.pop(at, ())
        ready += self._waits.pop(transaction, ())
        for once in ready:
            once()


class _Once:
    """A callback that runs only the first time it is called."""

    __slots__ = ("_callback",)

    def __init__(self, callback: Callable[[], None]) -> None:
        self._callback: Callable[[], None] | None = callback

    def __call__(self) -> None:
        callback, self._callback = self._callback, None
        if callback is not None:
            callback()
