"""Persists consumer group records in the store of their coordinator shard.

Each change to a group is one atomic batch, and changes become durable in the order they were made.
"""

from __future__ import annotations

from collections.abc import Callable

from broker.groups import GroupChange, GroupRecord, StoredGroup
from broker.groups.record import bytes_by_owner
from storage.io.clock import Scheduler
from txn import keys
from txn.ledger import Charges, Resource
from txn.store import Delete, LimitExceeded, MetaStore, Op, Put, StoreFailed
from wire.errors import ErrorCode, KafkaError


class GroupStore:
    """Reads and writes group records.

    Args:
        stored: Called after each change's `done` callback, which may have set a new deadline.
    """

    def __init__(
        self, store: MetaStore, scheduler: Scheduler, stored: Callable[[], None], charges: Charges
    ) -> None:
        self._charges = charges
        self._store = store
        self._scheduler = scheduler
        self._stored = stored

    def load(self) -> dict[str, StoredGroup]:
        """Return the stored records of all groups, excluding committed offsets."""
        found: dict[str, StoredGroup] = {}
        for key, record in self._store.scan(keys.GROUPS):
            group_id, rest = keys.parse_group(key)
            if rest.startswith(keys.OFFSET_PART):
                continue
            group = found.setdefault(group_id, StoredGroup())
            kind, member_id = keys.parse_group_member(rest)
            if kind == keys.MEMBER:
                group.members[member_id] = record.value
            elif kind == keys.ASSIGNMENT:
                group.assignments[member_id] = record.value
            else:
                group.state = record.value
                self._charge(group_id, record.value)
        return found

    def _charge(self, group_id: str, state: GroupRecord | None) -> None:
        """The records of a KIP-848 group always match its members, whose estimate includes them."""
        sizes = {} if state is None or StoredGroup(state).is_consumer_group else bytes_by_owner(state)
        self._charges.set(Resource.GROUP_MEMORY_BYTES, group_id, sizes)

    def change(self, group_id: str, change: GroupChange, done: Callable[[Exception | None], None]) -> None:
        """Apply a change atomically. Calls `done(None)` once it is durable, or `done(error)` on failure."""
        state = change.state
        if state is not None and not state["members"]:
            state = {**state, "empty_since_ms": self._scheduler.now_ms()}
        ops = [_op(keys.group_state(group_id), state)]
        for kind, records in ((keys.MEMBER, change.members), (keys.ASSIGNMENT, change.assignments)):
            written = {keys.group_member(group_id, kind, who): record for who, record in records.items()}
            ops += [_op(key, record) for key, record in written.items()]
            if change.whole:
                there = self._store.scan(keys.group_members(group_id, kind))
                ops += [Delete(key) for key, _ in there if key not in written]
        try:
            lsn = self._store.apply(ops).lsn
        except StoreFailed as failure:
            done(failure)
            return
        except LimitExceeded as refused:
            done(KafkaError(ErrorCode.record_list_too_large, str(refused)))
            return
        self._charge(group_id, state)

        def stored(error: Exception | None) -> None:
            done(error)
            self._stored()

        self._store.when_durable(lsn, stored)

    def empty_since_ms(self, group_id: str) -> int:
        """Return the wall-clock time at which the last member left, or 0 if it is unknown."""
        record = self._store.get(keys.group_state(group_id))
        since_ms: int = record.value.get("empty_since_ms", 0) if record is not None else 0
        return since_ms


def _op(key: str, record: GroupRecord | None) -> Op:
    return Put(key, record) if record is not None else Delete(key)
