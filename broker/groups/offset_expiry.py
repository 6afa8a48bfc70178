"""Expires committed offsets and empty groups (Kafka's offsets.retention.minutes).

An offset expires when the retention time has passed:

- in an empty group, since both the commit and the departure of the last member;
- in a group with known subscriptions, since the commit, if no member subscribes to the topic;
- in a group that never had members, since the commit.

Offsets with a pending transactional commit are kept. An empty group without offsets is deleted. Source: Kafka's
OffsetMetadataManager; KIP-211, KIP-496.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator

from broker.groups import ConsumerGroupState, GroupDescription, GroupState
from broker.groups.group_views import subscribed_topics
from storage.io.clock import Scheduler, Timer
from txn.core.offsets import GroupOffsets
from txn.store import MetaStore, StoreFailed

OFFSETS_PER_STEP = 2_000
"""A sweep yields to the event loop after inspecting this many offsets."""

DeleteGroup = Callable[[str], None]
EmptySince = Callable[[str], int]


class OffsetExpiry:
    """Sweeps all groups periodically, in bounded steps. Times are wall-clock milliseconds."""

    def __init__(
        self,
        store: MetaStore,
        scheduler: Scheduler,
        offsets: GroupOffsets,
        describe: Callable[[str], GroupDescription | None],
        group_ids: Callable[[], list[str]],
        delete_group: DeleteGroup,
        empty_since_ms: EmptySince,
    ) -> None:
        """Create an idle sweeper; `configure` starts it.

        Args:
            describe: Describes a group, or returns None if it never had members.
            group_ids: Lists all groups.
            empty_since_ms: Returns when a group's last member left, or 0 if that is unknown.
        """
        self._store = store
        self._scheduler = scheduler
        self._offsets = offsets
        self._describe = describe
        self._group_ids = group_ids
        self._delete_group = delete_group
        self._empty_since_ms = empty_since_ms
        self._retention_ms = 0
        self._interval_ms = 0
        self._timer: Timer | None = None
        self._sweep: Iterator[None] | None = None

    def configure(self, retention_ms: int, interval_ms: int) -> None:
        """Set the retention time and restart the periodic sweep."""
        self._retention_ms = retention_ms
        self._interval_ms = interval_ms
        self.close()
        self._arm()

    def close(self) -> None:
        """Stop sweeping."""
        self._sweep = None
        if self._timer is not None:
            self._timer.cancel()
            self._timer = None

    def _arm(self) -> None:
        self._timer = self._scheduler.call_later(self._interval_ms, self._begin)

    def _begin(self) -> None:
        self._timer = None
        self._sweep = self._all_groups()
        self._step(self._sweep)

    def _step(self, sweep: Iterator[None]) -> None:
        if self._sweep is not sweep:
            return  # closed or restarted
        try:
            next(sweep)
        except StopIteration:
            self._arm()
        except StoreFailed:
            return  # the store reports its own failure
        else:
            self._scheduler.call_soon(self._step, sweep)

    def _all_groups(self) -> Iterator[None]:
        seen = 0
        for group_id in self._group_ids():
            seen += 1 + self._expire(group_id)
            if seen >= OFFSETS_PER_STEP:
                seen = 0
                yield

    def _expire(self, group_id: str) -> int:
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
        latest_ms = self._scheduler.now_ms() - self._retention_ms
        committed = list(self._offsets.commit_times_ms(group_id))
        expired = [
            at
            for at, commit_ms in committed
            if max(commit_ms, empty_since_ms) <= latest_ms
            and at[0] not in read
            and not self._offsets.is_pending(group_id, *at)
        ]
        if expired:
            self._store.apply(self._offsets.delete_ops(group_id, expired))
        gone = empty and len(expired) == len(committed)
        if group is not None and gone and not self._offsets.pending_partitions(group_id):
            self._delete_group(group_id)
        return len(committed)
