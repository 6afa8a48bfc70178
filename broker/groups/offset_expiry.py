"""Expires committed offsets and empty groups (Kafka's offsets.retention.minutes).

An offset expires when the retention time has passed:

- in an empty group, since both the commit and the departure of the last member;
- in a group with known subscriptions, since the commit, if no member subscribes to the topic;
- in a group that never had members, since the commit.

OffsetCommit v2 to v4 may give a retention time of its own, which always counts from the commit.

Offsets with a pending transactional commit are kept. An empty group without offsets is deleted. Source: Kafka's
OffsetMetadataManager; KIP-211, KIP-496.

A sweep also deletes the offsets of topics that this node does not know. A node loads a shard only when it knows every
topic that the shard's earlier leaders knew, so those topics were deleted.
"""

from __future__ import annotations

from collections.abc import Callable

from broker.groups import GroupDescription
from broker.groups.consumer.topics import TopicSource
from broker.groups.group_views import is_empty, subscribed_topics
from broker.groups.messages import SHARE_TYPE
from broker.groups.offsets import GroupOffsets
from broker.groups.pending_offsets import PartitionId

OFFSETS_PER_STEP = 2_000
"""A sweep yields to the event loop after inspecting this many offsets."""

DeleteGroup = Callable[[str], None]
EmptySince = Callable[[str], int]


class OffsetExpiry:
    """Sweeps a shard's groups in bounded steps. Times are wall-clock milliseconds."""

    def __init__(
        self,
        topics: TopicSource,
        offsets: GroupOffsets,
        describe: Callable[[str], GroupDescription | None],
        group_ids: Callable[[], list[str]],
        delete_group: DeleteGroup,
        empty_since_ms: EmptySince,
        now_ms: Callable[[], int],
    ) -> None:
        """Create a sweeper, which has no timer of its own.

        Args:
            describe: Describes a group, or returns None if it never had members.
            group_ids: Lists the groups that have or had members.
            empty_since_ms: Returns when a group's last member left, or 0 if that is unknown.
        """
        self._topics = topics
        self._offsets = offsets
        self._describe = describe
        self._group_ids = group_ids
        self._delete_group = delete_group
        self._empty_since_ms = empty_since_ms
        self._now_ms = now_ms
        self._remaining: list[str] = []
        """The groups that the current sweep has yet to inspect."""

    def part(self, before_ms: int) -> bool:
        """Expire some offsets unused since `before_ms`, and return whether more groups remain. Raises StoreFailed."""
        remaining = self._remaining = self._remaining or sorted(
            {*self._group_ids(), *self._offsets.stored_group_ids()}
        )
        seen = 0
        while remaining and seen < OFFSETS_PER_STEP:
            seen += 1 + self._expire(remaining[-1], before_ms)
            remaining.pop()
        return bool(remaining)

    def _expire(self, group_id: str, before_ms: int) -> int:
        """Expire one group's offsets and return how many were inspected."""
        committed = list(self._offsets.commit_times_ms(group_id))
        pending = set(self._offsets.pending.partitions(group_id))
        group = self._describe(group_id)
        if group is not None and group.group_type == SHARE_TYPE:
            return 0  # As in Kafka, a share group never expires.
        empty = group is None or is_empty(group)
        in_use: frozenset[str] | None = frozenset()  # None stands for all topics
        empty_since_ms = 0
        if group is not None and not empty:
            in_use = subscribed_topics(group)
        elif group is not None and not group.generation_id:
            empty, in_use = False, None  # its first member is about to join
        elif group is not None:
            empty_since_ms = self._empty_since_ms(group_id)

        def is_expired(at: PartitionId, commit_ms: int) -> bool:
            topic = self._topics.get_by_id(at[0])
            if topic is None:
                return True
            is_used = in_use is None or topic.name in in_use or at in pending
            if not is_used and (retention_ms := self._offsets.retention_ms(group_id, at)) >= 0:
                return commit_ms + retention_ms <= self._now_ms()
            return not is_used and max(commit_ms, empty_since_ms) <= before_ms

        expired = [at for at, commit_ms in committed if is_expired(at, commit_ms)]
        if expired:
            self._offsets.delete(group_id, expired)
        if group is not None and empty and len(expired) == len(committed) and not pending:
            self._delete_group(group_id)
        return len(committed)
