"""The start of a broker without peers, which opens its listeners only when it can serve every request."""

from __future__ import annotations

from collections.abc import Callable
from typing import Final

from broker.app.cluster_node import ClusterNode
from raftish.tasks import sleep

POLL_MS: Final = 1
LAYOUT_WAIT_MS: Final = 2_000


def when_serving(node: ClusterNode, done: Callable[[], None]) -> None:
    """Call `done` when the node is the controller and leads all its intact ranges."""
    scheduler = node.node.scheduler

    async def wait() -> None:
        while not (
            node.has_started
            and node.node.controller
            and node.view.shard_count
            and node.replica_manager.leads_all
            # Loading a shard writes to it. On a full disk, topics must be deleted first.
            and (node.shards.has_loaded_readable or node.replica_manager.disk_guard.is_full)
        ):
            await sleep(scheduler, POLL_MS)
        # An interrupted split or merge would make clients retry. On a failing disk it may never finish.
        deadline_ms = scheduler.monotonic_ms() + LAYOUT_WAIT_MS
        while _is_changing_layout(node) and scheduler.monotonic_ms() < deadline_ms:
            await sleep(scheduler, POLL_MS)
        # Transactions that the last process left without an outcome would hold back readers.
        inquiries = node.transactions.participants.settle_all()
        while any(one.in_doubt for one in inquiries) and scheduler.monotonic_ms() < deadline_ms:
            await sleep(scheduler, POLL_MS)
        done()

    node.tasks.spawn(wait())


def _is_changing_layout(node: ClusterNode) -> bool:
    is_pending = any(not node.topics.ranges[group].retired for group in node.topics.changing)
    return is_pending or not node.replica_manager.leads_all
