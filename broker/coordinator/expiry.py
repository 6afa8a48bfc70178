"""Expires idle transactional ids, sinks and offsets in all shards of a node.

The node has one timer for each interval, so an idle shard has none. A sweep does one bounded step per event-loop
iteration, for one shard after the other.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable

from broker.config.broker_settings import BrokerSettings
from broker.coordinator.shard import CoordinatorShard
from raftish.tasks import TaskScope, next_iteration, sleep
from storage.io.clock import Scheduler
from txn.retry import AGAIN_MS
from txn.store import StoreFailed, TryAgain


class Expiry:
    """Runs the periodic sweeps. `shards` yields the shards that serve on this node."""

    def __init__(
        self,
        scheduler: Scheduler,
        settings: BrokerSettings,
        shards: Iterable[CoordinatorShard],
    ) -> None:
        self._scheduler = scheduler
        self._settings = settings
        self._shards = shards
        self._tasks = TaskScope()

    def restart(self) -> None:
        """Start the sweeps, with the current settings."""
        self._tasks.close()
        self._tasks = TaskScope()
        self._tasks.spawn(self._expire_transactions())
        self._tasks.spawn(self._expire_offsets())

    def close(self) -> None:
        self._tasks.close()

    async def _expire_transactions(self) -> None:
        config = self._settings.current
        while True:
            await sleep(self._scheduler, config.transaction_remove_expired_transaction_cleanup_interval_ms)
            for shard in list(self._shards):
                await self._sweep(
                    shard, shard.coordinator.id_expiry.part, config.transactional_id_expiration_ms
                )
                await self._sweep(shard, shard.coordinator.sink_expiry.part, config.sink_expiration_ms)

    async def _expire_offsets(self) -> None:
        config = self._settings.current
        while True:
            await sleep(self._scheduler, config.offsets_retention_check_interval_ms)
            for shard in list(self._shards):
                await self._sweep(shard, shard.offset_expiry.part, config.offsets_retention_minutes * 60_000)

    async def _sweep(self, shard: CoordinatorShard, part: Callable[[int], bool], expiration_ms: int) -> None:
        more = True
        while more and not shard.scheduler.is_over:
            try:
                more = part(self._scheduler.now_ms() - expiration_ms)
            except TryAgain:
                await sleep(self._scheduler, AGAIN_MS)
            except StoreFailed:
                return  # the shard's next leader sweeps it
            else:
                await next_iteration(self._scheduler)
