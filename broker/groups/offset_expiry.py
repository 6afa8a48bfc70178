"""Expires committed offsets and empty groups (Kafka's offsets.retention.minutes).

An offset expires when the retention time has passed:

- in an empty group, since both the commit and the departure of the last member;
- in a group with known subscriptions, since the commit, if no member subscribes to the topic;
- in a group that never had members, since the commit.

Offsets with a pending transactional commit are kept. An empty group without offsets is deleted. Source: Kafka's
OffsetMetadataManager; KIP-211, KIP-496.
"""

from __future__ import annotations

from collections.abc import Callable

from broker.groups import ConsumerGroupState, GroupDescription, GroupState
from broker.groups.group_views import subscribed_topics
from txn.core.offsets import GroupOffsets
from txn.store import MetaStore

OFFSETS_PER_STEP = 2_000
"""A sweep yields to the event loop after inspecting this many offsets."""

DeleteGroup = Callable[[str], None]
EmptySince = Callable[[str], int]


class OffsetExpiry:
    """Sweeps a shard's groups in bounded steps. Times are wall-clock milliseconds."""

    def __init__(
        self,
        store: MetaStore,
        offsets: GroupOffsets,
        describe: Callable[[str], GroupDescription | None],
        group_ids: Callable[[], list[str]],
        delete_group: DeleteGroup,
        empty_since_ms: EmptySince,
    ) -> None:
        """Create a sweeper, which has no timer of its own.

        Args:
            describe: Describes a group, or returns None if it never had members.
            group_ids: Lists all groups.
            empty_since_ms: Returns when a group's last member left, or 0 if that is unknown.
        """
        self._store = store
        self._offsets = offsets
        self._describe = describe
        self._group_ids = group_ids
        self._delete_group = delete_group
        self._empty_since_ms = empty_since_ms
        self._remaining: list[str] = []
        """The groups that the current sweep has yet to inspect."""

    def part(self, before_ms: int) -> bool:
        """Expire some offsets unused since `before_ms`, and return whether more groups remain. Raises StoreFailed."""
        remaining = self._remaining = self._remaining or self._group_ids()[::-1]
        seen = 0
        while remaining and seen < OFFSETS_PER_STEP:
            seen += 1 + self._expire(remaining[-1], before_ms)
            remaining.pop()
        return bool(remaining)

    def _expire(self, group_id: str, before_ms: int) -> int:
        """Expire one group's offsets and return how many were inspected."""
        group = self._describe(group_id)
        empty = group is None or group.state in (GroupState.EMPTY, ConsumerGroupState.EMPTY)
        read: frozenset[str] = frozenset()
        empty_since_ms = 0
        if group is not None and empty:
            if not group.generation_id:
                return 0  # its first member is about to join
            empty_since_ms = self._empty_since_ms(group_id)
        elif group is not None:
            subscribed = subscribed_topics(group)
            if subscribed is None:
                return 0
            read = subscribed
        committed = list(self._offsets.commit_times_ms(group_id))
        expired = [
            at
            for at, commit_ms in committed
            if max(commit_ms, empty_since_ms) <= before_ms
            and at[0] not in read
            and not self._offsets.is_pending(group_id, *at)
        ]
        if expired:
            self._store.apply(self._offsets.delete_ops(group_id, expired))
        gone = empty and len(expired) == len(committed)
        if group is not None and gone and not self._offsets.pending_partitions(group_id):
            self._delete_group(group_id)
        return len(committed)
