"""The coordinator shards of one range, during one term of this node as the range's leader.

A range that has records is loaded as soon as its leader has committed in its term, because its transactions may time
out. An unused range is loaded by its first request. That happens at most once per term, since each txn_seq contains the
term. See docs/design.md, "Coordinator shards".
"""

from __future__ import annotations

import contextlib
import logging
from collections.abc import Callable
from functools import partial
from typing import Final, Protocol, TypeVar

from broker.coordinator import configs, shard_log
from broker.coordinator.journal import RangeJournal
from broker.coordinator.services import NodeServices
from broker.coordinator.shard import CoordinatorShard
from broker.coordinator.trimming import Trimmer
from broker.replicas.raft.range_group import RangeGroup
from broker.replicas.raft.term_tasks import TermTasks
from raftish.tasks import completion, next_iteration, sleep
from storage.io.clock import Scheduler
from storage.io.disk import MAX_LOADS, ColdRead
from txn.coordinator.coordinator import Coordinator
from txn.coordinator.load import load
from txn.core.node import Node
from txn.core.replay import Replay
from txn.ledger import Charges
from txn.store import StoreFailed
from wire.errors import KafkaError

log = logging.getLogger("sealog")

RELOAD_MS: Final = 5_000
"""When a range whose log could not be read is tried again."""

T = TypeVar("T")


class ShardHost(Protocol):
    """What loading a shard needs from its node."""

    services: NodeServices

    def loss_term(self, group: int, shard: int) -> int:
        """Return the loss term of a shard in a Raft group that this node leads."""

    def metadata_index(self) -> int:
        """Return how far this node has applied the cluster metadata."""

    async def await_metadata(self, index: int) -> None:
        """Return when this node knows all that a node knew at the given metadata index."""

    async def await_change(self) -> None:
        """Return when a replica of this node may have committed in its term."""

    def on_load_ended(self) -> None:
        """Called when a range begins to serve or turns out to be unreadable."""


class RangeTerm:
    """Loads and owns the shards `numbers` of a range, until `end`.

    Args:
        on_serving: Called when the load is committed.
        on_broken: Must end the Raft term. Called as `RangeJournal` describes, and before the txn_seqs run out.

    Attributes:
        shards: The shards that have records in their stores or were asked for, and always the first.
        is_loading: Whether the range has records or was asked for, and does not serve yet.
        is_unreadable: Whether the last attempt to read its log has failed.
    """

    coordinator: Coordinator

    def __init__(
        self,
        scheduler: Scheduler,
        range_: RangeGroup,
        numbers: range,
        host: ShardHost,
        on_serving: Callable[[RangeTerm], None],
        on_broken: Callable[[RangeTerm], None],
    ) -> None:
        assert range_.group is not None
        self.group = range_.group
        self.replica = range_.replica
        self.term = self.replica.term
        self.numbers = numbers
        self.shards: dict[int, CoordinatorShard] = {}
        self.journal: RangeJournal | None = None
        self.trimmer: Trimmer | None = None
        self.is_loading = self.is_unreadable = self.is_serving = False
        self._range = range_
        self._leadership = self.group.raft.leadership
        self._scheduler = scheduler
        self._host = host
        self._on_serving = on_serving
        self._on_broken = partial(on_broken, self)
        self._tasks = TermTasks(scheduler)
        self._loss_term = 0
        if self.replica.partition(shard_log.PARTITION).end_offset:
            self.start_loading()

    @property
    def is_current(self) -> bool:
        """Whether this node still leads the range in this term."""
        return self.group.raft.leadership is self._leadership

    def start_loading(self) -> None:
        if not (self.is_loading or self.is_serving):
            self.is_loading = True
            self._tasks.call_soon(lambda: self._tasks.spawn(self._run()))

    def shard(self, number: int) -> CoordinatorShard:
        """Return a shard of the loaded range, and create it on first use."""
        if number not in self.shards:
            self.shards[number] = CoordinatorShard(
                self.coordinator, number, self._loss_term, self._tasks, self._host.services
            )
        return self.shards[number]

    # fault point: shard.await-own-commit
    async def _await_own_commit(self) -> None:
        """Only then does the committed log have everything that earlier leaders have acknowledged."""
        while not self._range.has_committed_in_term:
            await self._host.await_change()

    async def _run(self) -> None:
        await self._await_own_commit()
        while True:
            try:
                marks = await self._read(partial(shard_log.last_marks, self.replica))
                found = await self._replay(marks.log_start)
                break
            except KafkaError as error:
                log.error(
                    "cannot load coordinator shards %d-%d: %s", self.numbers[0], self.numbers[-1], error
                )
                self.is_unreadable = True
                self._host.on_load_ended()
                await sleep(self._tasks, RELOAD_MS)
        self.is_unreadable = False
        # A coordinator takes a topic that it does not know for deleted.
        await self._host.await_metadata(marks.metadata_index)
        if self.is_current:
            with contextlib.suppress(StoreFailed):  # The term is ending.
                await self._start(found, marks.log_start)

    async def _replay(self, offset: int) -> Replay:
        found = Replay(self.numbers)
        while offset < self.replica.partition(shard_log.PARTITION).high_watermark:
            for batch in await self._read(partial(shard_log.read, self.replica, offset)):
                found.apply(shard_log.changes(batch.data))
                offset = batch.last_offset + 1
        return found

    async def _read(self, read: Callable[..., T]) -> T:
        """Call `read` in an event-loop iteration of its own, after a thread has loaded what is not in the cache."""
        await next_iteration(self._tasks)
        for _ in range(MAX_LOADS):
            try:
                return read(cached_only=True)
            except ColdRead as cold:
                await completion(cold.load)
        return read()

    async def _start(self, found: Replay, log_start: int) -> None:
        host, services = self._host, self._host.services
        # Shard ranges are never merged, so all shards of one have the same loss term.
        self._loss_term = host.loss_term(self.group.number, self.numbers[0])
        journal = RangeJournal(self._scheduler, self._range, log_start, host.metadata_index, self._on_broken)
        config = configs.transaction_config(services.settings.current)
        node = Node(
            config,
            services.routes,
            Charges(services.ledger),
            services.producer_ids,
            services.stats,
            services.shard_of,
        )
        coordinator = Coordinator(journal, self._tasks, node, self.numbers, self.term)
        coordinator.table.end_term = partial(self._scheduler.call_soon, self._on_broken)
        self.journal, self.coordinator = journal, coordinator
        for number, values in found.stores.items():
            coordinator.stores.load(number, values)
            self.shard(number)
            await next_iteration(self._tasks)
        self.shard(self.numbers[0])
        joins_may_survive = services.cluster.has_peers or not services.loaded.isdisjoint(self.numbers)
        services.loaded.update(self.numbers)
        load(coordinator, found, self._loss_term, joins_may_survive=joins_may_survive)
        self.trimmer = Trimmer(self._tasks, journal, coordinator.live_records)
        # The next leader must know the last term that served.
        await completion(partial(journal.when_durable, journal.lsn))
        self.is_loading, self.is_serving = False, True
        self._on_serving(self)
        host.on_load_ended()

    def end(self) -> None:
        """Throw the shards away. Callers that wait for their stores get errors in a later event-loop iteration."""
        for shard in self.shards.values():
            shard.close()
        self._tasks.end()
        if self.journal is not None:
            self.coordinator.close()
            self.journal.end()
