"""Serves reads of remote offsets from a bounded cache of blocks, which worker threads fill.

A fetch never waits for the store on the event loop. On a miss it gets nothing, and its partition is woken when the
block has arrived. While the store is down, fetches of remote offsets stay empty, and all others are unaffected.
"""

from __future__ import annotations

from collections import OrderedDict
from collections.abc import Callable
from functools import partial
from typing import Final, TypeVar

from sortedcontainers import SortedDict

from broker.config.broker_config import RemoteStorageConfig
from broker.tiering.blocks import CachedBlock, load_block
from broker.tiering.catalog import Catalog
from broker.tiering.interfaces import Workers
from storage.io.clock import Scheduler
from storage.tiered.jobs import Bucket, Failure
from storage.tiered.reader import RemoteLog
from storage.tiered.upload import BLOCK_BYTES
from txn.participant.partition import Partition, Slice
from wire.errors import ErrorCode, KafkaError
from wire.records.batch import NO_PRODUCER_EPOCH, NO_PRODUCER_ID, NO_TIMESTAMP, control_batch

T = TypeVar("T")

RETRY_MS: Final = 500
PROTECTED_MS: Final = 2_000
"""A block that was not read to its end is not evicted for a new one until it has been unused for this long. Otherwise
a consumer of many partitions would evict its own blocks before it has read them."""
MAX_QUEUED_LOADS: Final = 4_096
MAX_LOOK_UPS: Final = 256
"""Look-ups by time that may be queued or running."""
FAILURE_MEMORY_MS: Final = 30_000
"""How long a failed read is reported if no later read of the topic succeeds."""

_Key = tuple[int, int, int]
"""Topic id, partition, and the end offset of a block."""
_Load = tuple[Partition, int]


class RemoteReads:
    """The counters are totals since the process started."""

    def __init__(
        self, catalog: Catalog, workers: Workers, scheduler: Scheduler, config: RemoteStorageConfig
    ) -> None:
        self._catalog = catalog
        self._workers = workers
        self._scheduler = scheduler
        self._config = config
        self._blocks: SortedDict[_Key, CachedBlock] = SortedDict()
        self._protected_until: OrderedDict[_Key, int] = OrderedDict()
        """For every block, in the order of eviction."""
        self._queued: dict[_Load, None] = {}
        self._running: set[_Load] = set()
        self._resting: set[_Load] = set()
        self._look_ups = 0
        self._is_timer_set = False
        self._failures: dict[str, tuple[str, int]] = {}
        self.cached_bytes = self.downloaded_bytes = self.errors = 0

    @property
    def failures(self) -> dict[str, str]:
        """The reason why the last read failed, by topic."""
        oldest_ms = self._scheduler.monotonic_ms() - FAILURE_MEMORY_MS
        self._failures = {topic: one for topic, one in self._failures.items() if one[1] >= oldest_ms}
        return {topic: message for topic, (message, _) in self._failures.items()}

    def fetch(
        self, partition: Partition, offset: int, *, read_committed: bool, max_bytes: int, at_least_one: bool
    ) -> Slice | None:
        """Like `Partition.fetch`, for an offset below the local log. Returns None until the data has been loaded."""
        while offset < partition.log_start_offset:
            key, block = self._find(partition, offset)
            if block is None:
                self._request((partition, offset))
                return None
            found = block.fetch(
                offset, read_committed=read_committed, max_bytes=max_bytes, at_least_one=at_least_one
            )
            if block.has_batches_from(offset):
                is_finished = found.next_offset >= block.end
                self._protected_until[key] = (
                    0 if is_finished else self._scheduler.monotonic_ms() + PROTECTED_MS
                )
                self._protected_until.move_to_end(key, last=not is_finished)
                self._prefetch(partition, block.end)
                return found
            offset = block.end
            if offset == partition.readable_end(read_committed=read_committed):
                # The log ends on offsets without records, and the consumer's position has to reach that end.
                control = control_batch(offset - 1, -1, NO_PRODUCER_ID, NO_PRODUCER_EPOCH, NO_TIMESTAMP)
                return Slice([control], len(control), offset)
        return partition.fetch(
            min(offset, partition.readable_end(read_committed=read_committed)),
            read_committed=read_committed,
            max_bytes=max_bytes,
            at_least_one=at_least_one,
        )

    def look_up(
        self, partition: Partition, search: Callable[[RemoteLog], T], done: Callable[[T | KafkaError], None]
    ) -> None:
        """Run `search` in a worker thread, on a remote log that reaches the partition's local log start offset.

        `done` is called later, with the result or with KAFKA_STORAGE_ERROR, which clients retry.
        """
        record = self._catalog.records.get(partition.topic_id)
        is_behind = record is None or record.end(partition.index) < partition.log_start_offset
        if record is None or is_behind or self._look_ups >= MAX_LOOK_UPS:
            error = KafkaError(ErrorCode.kafka_storage_error, "the remote log cannot be searched right now")
            self._scheduler.call_soon(done, error)
            return

        def job(bucket: Bucket) -> T:
            return search(bucket.log(record.directory, record.manifest))

        def finished(result: T | Failure) -> None:
            self._look_ups -= 1
            self._note(partition, result)
            done(
                KafkaError(ErrorCode.kafka_storage_error, result.message)
                if isinstance(result, Failure)
                else result
            )

        self._look_ups += 1
        self._workers.read(job, finished)

    def _find(self, partition: Partition, offset: int) -> tuple[_Key, CachedBlock | None]:
        wanted = (partition.topic_id.int, partition.index, offset)
        for key in self._blocks.irange(wanted, inclusive=(False, True)):
            block = self._blocks[key]
            return key, block if key[:2] == wanted[:2] and block.start <= offset else None
        return wanted, None

    def _prefetch(self, partition: Partition, offset: int) -> None:
        if (
            not self._queued
            and offset < partition.log_start_offset
            and self._find(partition, offset)[1] is None
        ):
            self._request((partition, offset))

    def _request(self, load: _Load) -> None:
        # A fetch that finds the queue full asks again after its maximum wait.
        if load not in self._running and load not in self._resting and len(self._queued) < MAX_QUEUED_LOADS:
            self._queued[load] = None
        self._start_loads()

    def _start_loads(self) -> None:
        while self._queued and len(self._running) < self._config.read_threads:
            if not self._make_room((len(self._running) + 1) * BLOCK_BYTES):
                if not self._is_timer_set:
                    self._is_timer_set = True
                    self._scheduler.call_later(RETRY_MS, self._on_timer)
                return
            partition, offset = load = next(iter(self._queued))
            del self._queued[load]
            record = self._catalog.records.get(partition.topic_id)
            if self._find(partition, offset)[1] is not None:
                partition.wake()
            # Above `end`, this node's metadata is behind its replica. The fetch is repeated when its wait is over.
            elif record is not None and record.start(partition.index) <= offset < record.end(partition.index):
                self._running.add(load)
                job = partial(load_block, record.directory, record.manifest, partition.index, offset)
                self._workers.read(job, partial(self._loaded, load, record.manifest))

    def _on_timer(self) -> None:
        self._is_timer_set = False
        self._start_loads()

    def _make_room(self, size_bytes: int, *, forced: bool = False) -> bool:
        """Evict blocks until `size_bytes` more fit. Returns False if only protected blocks are left to evict."""
        while self.cached_bytes + size_bytes > self._config.cache_bytes:
            key, until_ms = next(iter(self._protected_until.items()), (None, 0))
            if key is None:
                return forced or size_bytes == BLOCK_BYTES
            if not forced and until_ms > self._scheduler.monotonic_ms():
                return False
            self._evict(key)
        return True

    def _evict(self, key: _Key) -> None:
        del self._protected_until[key]
        self.cached_bytes -= self._blocks.pop(key).memory_bytes

    def _loaded(self, load: _Load, manifest: str, result: CachedBlock | Failure) -> None:
        partition, _ = load
        self._running.discard(load)
        record = self._catalog.records.get(partition.topic_id)
        if not isinstance(result, Failure):
            self._note(partition, result)
            self._add(partition, result)
            partition.wake()
        elif record is None or record.manifest != manifest:
            partition.wake()  # The manifest or the segment may have been deleted since, so try the current one.
        else:
            self._note(partition, result)
            self._resting.add(load)
            self._scheduler.call_later(RETRY_MS, self._rested, load)
        self._start_loads()

    def _add(self, partition: Partition, block: CachedBlock) -> None:
        key = (partition.topic_id.int, partition.index, block.end)
        if key in self._blocks:
            self._evict(key)
        self._make_room(block.memory_bytes, forced=True)
        self._blocks[key] = block
        self._protected_until[key] = self._scheduler.monotonic_ms() + PROTECTED_MS
        self.cached_bytes += block.memory_bytes
        self.downloaded_bytes += block.size_bytes

    def _rested(self, load: _Load) -> None:
        self._resting.discard(load)
        load[0].wake()

    def _note(self, partition: Partition, result: object) -> None:
        if isinstance(result, Failure):
            self.errors += 1
            self._failures[partition.topic] = result.message, self._scheduler.monotonic_ms()
        else:
            self._failures.pop(partition.topic, None)
