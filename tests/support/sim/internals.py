"""Looks at the coordinators of a simulated node, for the few properties that no Kafka request shows."""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable
from typing import Any

from broker.coordinator import shard_log
from tests.support.sim.node import ConnectionClosed, SimNode
from txn.core.replay import Replay
from wire.apis import ApiKey
from wire.errors import ErrorCode


def stored(world: SimNode, prefix: str) -> dict[str, Any]:
    """Return the values under `prefix` in the stores of all coordinator shards, by key."""
    return {key: record.value for shard in world.member.shards for key, record in shard.store.scan(prefix)}


def stored_count(world: SimNode, prefix: str) -> int:
    return sum(shard.store.count(prefix) for shard in world.member.shards)


def header_count(world: SimNode) -> int:
    """Return how many transactions have a header record."""
    return sum(len(one.table.by_key) for one in world.member.shards.coordinators())


def replayed(world: SimNode) -> Replay:
    """Return what a new coordinator would load from the committed journal."""
    replica = world.topics.replica_of(world.topics.shard_groups[0])
    found, offset = Replay(range(len(world.topics.shard_groups))), shard_log.last_marks(replica).log_start
    while batches := shard_log.read(replica, offset):
        found.apply(change for batch in batches for change in shard_log.changes(batch.data))
        offset = batches[-1].last_offset + 1
    return found


def open_transactions(world: SimNode) -> list[str]:
    """Return the transactional ids that have an open or ending transaction."""
    answer = world.client().ask(ApiKey.LIST_TRANSACTIONS, 1, state_filters=(), producer_id_filters=())
    assert answer.error_code is ErrorCode.none
    return sorted(
        one.transactional_id
        for one in answer.transaction_states
        if one.transaction_state not in ("Empty", "CompleteCommit", "CompleteAbort")
    )


def flushed_logs(world: SimNode, flushes: Counter[str] | dict[str, int]) -> list[str]:
    """Name each flushed file by its log: "coordinator", "topic", or its path if it is neither. Sorted."""

    def name(path: str) -> str:
        if path.startswith(world.coordinator_log):
            return "coordinator"
        return "topic" if path.startswith("ranges/") else path

    return sorted(map(name, flushes))


def is_unavailable(request: Callable[[], ErrorCode]) -> bool:
    """Send a request to a coordinator whose log has failed. Return whether the client is made to retry it.

    A coordinator that loses its log while a request waits closes the connection, because it does not know the
    outcome (C2).
    """
    try:
        return request() in (ErrorCode.coordinator_not_available, ErrorCode.not_coordinator)
    except ConnectionClosed:
        return True
