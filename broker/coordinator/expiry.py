"""Expires idle transactional ids, sinks and offsets in all shards of a node.

The node has one timer for each interval, so an idle shard has none. A sweep does one bounded step per event-loop
iteration, for one shard after the other.
"""

from __future__ import annotations

from collections.abc import Callable

from broker.config.broker_settings import BrokerSettings
from broker.coordinator.manager import ShardManager
from raftish.tasks import TaskScope, next_iteration, sleep
from storage.io.clock import Scheduler
from txn.core.journal import STALL_RETRY_MS, Journal


class Expiry:
    """Runs the periodic sweeps."""

    def __init__(self, scheduler: Scheduler, settings: BrokerSettings, shards: ShardManager) -> None:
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
            for one in self._shards.coordinators():
                await self._sweep(one.journal, one.expire_ids, config.transactional_id_expiration_ms)
                await self._sweep(one.journal, one.multi_producer.expire_sinks, config.sink_expiration_ms)

    async def _expire_offsets(self) -> None:
        config = self._settings.current
        while True:
            await sleep(self._scheduler, config.offsets_retention_check_interval_ms)
            retention_ms = config.offsets_retention_minutes * 60_000
            for shard in self._shards:
                await self._sweep(shard.coordinator.journal, shard.offset_expiry.part, retention_ms)

    async def _sweep(self, journal: Journal, part: Callable[[int], bool], expiration_ms: int) -> None:
        more = True
        while more and journal.failure is None:
            if journal.is_stalled:
                await sleep(self._scheduler, STALL_RETRY_MS)
            else:
                more = part(self._scheduler.now_ms() - expiration_ms)
                await next_iteration(self._scheduler)
