"""The start of a broker without peers, which opens its listeners only when it can serve every request."""

from __future__ import annotations

import contextlib
from collections.abc import Callable
from typing import Final

from broker.app.cluster_node import ClusterNode
from raftish.tasks import TimedOut, gather, timeout

LAYOUT_WAIT_MS: Final = 2_000


def when_serving(node: ClusterNode, done: Callable[[], None]) -> None:
    """Call `done` when the node is the controller and leads all its intact ranges."""

    async def wait() -> None:
        await node.changes.wait_until(lambda: _is_loaded(node))
        with contextlib.suppress(TimedOut):  # On a failing disk, this may never finish.
            await timeout(node.node.scheduler, LAYOUT_WAIT_MS, _finish_interrupted_work(node))
        done()

    node.tasks.spawn(wait())


def _is_loaded(node: ClusterNode) -> bool:
    has_metadata = node.has_started and node.node.controller is not None and node.view.shard_count > 0
    # Loading a shard writes to it. On a full disk, topics must be deleted first.
    has_shards = node.shards.has_loaded_readable or node.replica_manager.disk_guard.is_full
    return has_metadata and has_shards and node.replica_manager.leads_all


async def _finish_interrupted_work(node: ClusterNode) -> None:
    # An interrupted split or merge would make clients retry.
    await node.changes.wait_until(lambda: not _is_changing_layout(node))
    # Transactions that the last process left without an outcome would hold back readers.
    await gather(node.transactions.participants.settle_all())


def _is_changing_layout(node: ClusterNode) -> bool:
    is_pending = any(not node.topics.ranges[group].retired for group in node.topics.changing)
    return is_pending or not node.replica_manager.leads_all
