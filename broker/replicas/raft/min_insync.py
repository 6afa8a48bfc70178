"""Enforces a `min.insync.replicas` that is above the Raft majority.

Raft commits an entry when a majority of the voters has it. A topic that asks for more delays the acknowledgement until
enough voters have it. The commit index, and therefore what consumers see, does not wait.
"""

from __future__ import annotations

from collections.abc import Callable, Collection
from typing import NamedTuple

from raftish.host.group import Group
from wire.errors import ErrorCode, KafkaError

Done = Callable[[KafkaError | None], None]


def required_above_majority(min_insync_replicas: int, voters: int) -> int:
    """Return how many voters must have a write, or 0 if a Raft commit is enough.

    As in Kafka (`Partition.effectiveMinIsr`), the setting is capped at the number of replicas.
    """
    required = min(min_insync_replicas, voters)
    return required if required > voters // 2 + 1 else 0


class _Waiter(NamedTuple):
    term: int
    entry_index: int
    min_insync_replicas: int
    done: Done


class ReplicaWaiters:
    """Committed writes to one range that still wait for more replicas.

    Args:
        group: The range's Raft group on this node.
        in_sync: Returns the voters that respond and are not far behind. Called only while this node leads.
    """

    def __init__(self, group: Group, in_sync: Callable[[], Collection[int]]) -> None:
        self._group = group
        self._raft = group.raft
        self._in_sync = in_sync
        self._waiters: list[_Waiter] = []
        group.on_progress = self._check

    def add(self, min_insync_replicas: int, done: Done) -> None:
        """Call `done` when enough voters have flushed everything that is committed now.

        `done` gets NOT_ENOUGH_REPLICAS_AFTER_APPEND if too few voters remain in sync, and NOT_LEADER_OR_FOLLOWER if
        this node loses the leadership. The write stays in the log in both cases.
        """
        self._waiters.append(_Waiter(self._raft.term, self._raft.commit, min_insync_replicas, done))
        self._check()

    def _check(self) -> None:
        if not self._waiters:
            return
        raft = self._raft
        waiters, self._waiters = self._waiters, []
        leadership = raft.leadership if self._group.failure is None else None
        flushed: list[int] = []
        in_sync = 0
        if leadership is not None:
            flushed = [
                raft.log.durable_index if voter == raft.node_id else leadership.progress[voter].match
                for voter in raft.membership.voters
            ]
            in_sync = len(self._in_sync())
        for waiter in waiters:
            required = required_above_majority(waiter.min_insync_replicas, len(flushed))
            if leadership is None or waiter.term != raft.term:
                waiter.done(KafkaError(ErrorCode.not_leader_or_follower))
            elif sum(index >= waiter.entry_index for index in flushed) >= required:
                waiter.done(None)
            elif in_sync < required:
                waiter.done(too_few(ErrorCode.not_enough_replicas_after_append, in_sync, required))
            else:
                self._waiters.append(waiter)


def too_few(code: ErrorCode, in_sync: int, required: int) -> KafkaError:
    """Build the error for a partition that has too few in-sync replicas."""
    return KafkaError(code, f"{in_sync} replicas are in sync, and min.insync.replicas requires {required}")
