"""Marks nodes as dead when they stay down, and clears the mark when they return. See docs/raft.md, "Dead nodes".

The mark is in the node's record, so every node and every later controller sees it. Placement replaces the replicas of a
dead node, and `member_changes` may take its vote in the metadata group away. A wrong mark causes needless copying but
no loss, because all these are ordinary Raft membership changes.
"""

from __future__ import annotations

import logging
from collections.abc import Callable, Collection
from typing import Final

from broker.metadata.node_registry import NodeRegistry, NodeState
from storage.io.clock import Periodic, Scheduler
from txn.store import MetaStoreError

log = logging.getLogger("sealog")

CHECK_INTERVAL_MS: Final = 1_000


class DeadNodeDetector:
    """Tracks the downtime of nodes, for one controller term.

    A new controller counts the downtime of a node that is not yet dead from zero.

    Args:
        down_nodes: Returns the members without a recent heartbeat.
        timeout_ms: Returns the setting `dead_node_timeout_ms`.
    """

    def __init__(
        self,
        registry: NodeRegistry,
        scheduler: Scheduler,
        down_nodes: Callable[[], Collection[int]],
        timeout_ms: Callable[[], int],
    ) -> None:
        self._registry = registry
        self._scheduler = scheduler
        self._down_nodes = down_nodes
        self._timeout_ms = timeout_ms
        self._down_since_ms: dict[int, int] = {}
        Periodic(scheduler, CHECK_INTERVAL_MS, self._check)

    def _check(self) -> None:
        now_ms, timeout_ms = self._scheduler.monotonic_ms(), self._timeout_ms()
        self._down_since_ms = {node: self._down_since_ms.get(node, now_ms) for node in self._down_nodes()}
        try:
            for node, record in self._registry.all().items():
                since_ms = self._down_since_ms.get(node)
                if record.node_state in (NodeState.JOINING, NodeState.REMOVED):
                    continue
                if since_ms is None or not timeout_ms:
                    if record.dead:
                        self._registry.set_dead(node, False)
                        log.warning("node %d no longer counts as dead", node)
                elif not record.dead and now_ms - since_ms >= timeout_ms:
                    self._registry.set_dead(node, True)
                    log.warning(
                        "node %d has been down for %d s (dead_node_timeout_ms); its replicas move to other nodes",
                        node,
                        (now_ms - since_ms) // 1000,
                    )
        except MetaStoreError as error:
            log.info("cannot update the node records now: %s", error)
