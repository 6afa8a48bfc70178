"""The coordinator shards of one range, during one term of this node as the range's leader.

Shards that have records are loaded as soon as the leader has committed in its term, because their transactions may time
out. The others are created on first use. A shard is loaded at most once per term, since its transaction ids contain the
term. See docs/design.md, "Coordinator shards".
"""

from __future__ import annotations

import logging
from collections.abc import Callable
from functools import partial
from typing import Final, Protocol, TypeVar

from broker.coordinator import shard_log
from broker.coordinator.journal import LOADED_LSN, ShardJournal
from broker.coordinator.shard import CoordinatorShard
from broker.coordinator.trimming import LoadedStore, Trimmer
from broker.replicas.raft.range_group import RangeGroup
from broker.replicas.raft.term_tasks import TermTasks
from raftish.tasks import Signal, completion, next_iteration, sleep
from storage.io.clock import Scheduler
from storage.io.disk import MAX_LOADS, ColdRead
from txn.store import MetaStore, Options, Record, StoreFailed
from txn.store.core.state import State
from wire.errors import KafkaError

log = logging.getLogger("sealog")

POLL_MS: Final = 1
RELOAD_MS: Final = 5_000
"""When a shard whose log could not be read is tried again."""

_OPTIONS: Final = Options()
T = TypeVar("T")


class ShardHost(Protocol):
    """What loading a shard needs from its node."""

    def make_shard(
        self, store: MetaStore, number: int, term: int, loss_term: int, tasks: TermTasks
    ) -> CoordinatorShard: ...

    def loss_term(self, group: int, shard: int) -> int:
        """Return the loss term of a shard in a Raft group that this node leads."""

    def metadata_index(self) -> int:
        """Return how far this node has applied the cluster metadata."""

    async def await_metadata(self, index: int) -> None:
        """Return when this node knows all that a node knew at the given metadata index."""

    def on_load_ended(self) -> None:
        """Called when a shard begins to serve or turns out to be unreadable."""


class RangeTerm:
    """Loads and owns the shards of Raft group `group`, until `end`.

    Args:
        on_serving: Called with each shard when its load is committed.
        on_broken: Must end the Raft term. Called as `ShardJournal` describes, and before a shard's txn_seqs run out.

    Attributes:
        stores: The loaded shards by number, including those that do not serve yet.
        loading: The shards that have records or were asked for, and do not serve yet.
        unreadable: Those of `loading` whose log could not be read.
    """

    def __init__(
        self,
        scheduler: Scheduler,
        group: int,
        range_: RangeGroup,
        host: ShardHost,
        on_serving: Callable[[CoordinatorShard], None],
        on_broken: Callable[[RangeTerm], None],
    ) -> None:
        assert range_.group is not None
        assert range_.group.raft.leadership is not None
        self._raft = range_.group.raft
        self._leadership = range_.group.raft.leadership
        self.range = range_
        self.replica = replica = range_.replica
        self.term = replica.term
        self.numbers = range(replica.first, replica.last + 1)
        self.stores: dict[int, LoadedStore] = {}
        self.loading = {number for number in self.numbers if replica.partition(number).end_offset}
        self.unreadable: set[int] = set()
        self._scheduler = scheduler
        self._group = group
        self._host = host
        self._on_serving = on_serving
        self._on_broken = partial(on_broken, self)
        self._shards: list[CoordinatorShard] = []
        self._queue = sorted(self.loading)
        self._queued = Signal()
        self._tasks = TermTasks(scheduler)
        self.trimmer = Trimmer(self._tasks, self.stores.values)
        self._tasks.call_soon(lambda: self._tasks.spawn(self._run()))

    @property
    def is_current(self) -> bool:
        """Whether this node still leads the range in this term."""
        return self._raft.leadership is self._leadership

    def want(self, number: int) -> None:
        """Load or create a shard that does not serve yet, before the others."""
        if number in self._queue:
            self._queue.remove(number)
            self._queue.insert(0, number)
        elif number not in self.loading:
            self.loading.add(number)
            self._enqueue(number)

    def _enqueue(self, number: int) -> None:
        self._queue.insert(0, number)
        self._tasks.call_soon(self._queued.notify)

    # fault point: shard.await-own-commit
    async def _await_own_commit(self) -> None:
        """Only then does the committed log have everything that earlier leaders have acknowledged."""
        while not self.range.has_committed_in_term:
            await sleep(self._tasks, POLL_MS)

    async def _run(self) -> None:
        await self._await_own_commit()
        while not self.replica.is_retired:
            if not self._queue:
                await self._queued.wait()
                continue
            number = self._queue.pop(0)
            try:
                store = await self._load(number)
            except KafkaError as error:
                log.error("cannot load coordinator shard %d: %s", number, error)
                self.unreadable.add(number)
                self._host.on_load_ended()
                self._tasks.call_later(RELOAD_MS, self._enqueue, number)
                continue
            self.unreadable.discard(number)
            while not (store.takes() and self.is_current and self._start(number, store)):
                await sleep(self._tasks, POLL_MS)

    async def _load(self, number: int) -> MetaStore:
        """Replay a shard's log. Raises KafkaError if it cannot be read."""
        marks = await self._read(partial(shard_log.last_marks, self.replica, number))
        replay = shard_log.ShardReplay(self.replica, number, marks.log_start)
        while not replay.is_done:
            await self._read(replay.step)
        # A coordinator takes a topic that it does not know for deleted.
        await self._host.await_metadata(marks.metadata_index)
        state = State(
            max_key_bytes=_OPTIONS.max_key_bytes,
            records={key: Record(value, LOADED_LSN) for key, value in replay.values.items()},
            lsn=LOADED_LSN,
        )
        journal = ShardJournal(
            self._scheduler,
            self._raft,
            self._leadership,
            self.replica,
            number,
            marks.log_start,
            self._host.metadata_index,
            self._on_broken,
        )
        self.stores[number] = LoadedStore(state, journal)
        return MetaStore(_OPTIONS, state, journal)

    async def _read(self, read: Callable[..., T]) -> T:
        """Call `read` in an event-loop iteration of its own, after a thread has loaded what is not in the cache."""
        await next_iteration(self._tasks)
        for _ in range(MAX_LOADS):
            try:
                return read(cached_only=True)
            except ColdRead as cold:
                await completion(cold.load)
        return read()

    def _start(self, number: int, store: MetaStore) -> bool:
        """Returns False if the store refuses one of the load's batches. As after a crash, the load can be repeated."""
        loss_term = self._host.loss_term(self._group, number)
        try:
            shard = self._host.make_shard(store, number, self.term, loss_term, self._tasks)
        except StoreFailed:
            return False
        shard.coordinator.open.end_term = partial(self._scheduler.call_soon, self._on_broken)
        self._shards.append(shard)

        def committed(error: Exception | None) -> None:
            if error is None and not self._tasks.is_over:
                self.loading.discard(number)
                self._on_serving(shard)
                self._host.on_load_ended()

        store.when_durable(shard.loaded_lsn, committed)
        return True

    def end(self) -> None:
        """Throw the shards away. Callers that wait for their stores get errors in a later event-loop iteration."""
        for shard in self._shards:
            shard.close()
        self._tasks.end()
        for store in self.stores.values():
            store.journal.end()
