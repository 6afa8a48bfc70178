"""Refills a replica with sealed segments from its peers. Raft then sends it the entries that follow them.

Every replica that Raft's appends cannot bring up to date gets its files here: one that is behind its leader's log
start, a damaged one, and the child of a split or merge whose parents are not on this node. A copy is flushed and
verified before it replaces anything. See docs/raft.md, "Refilling a replica".
"""

from __future__ import annotations

import errno
import logging
from collections.abc import Callable, Coroutine, Iterable
from typing import Any, Final, TypeVar

from broker.peers.transfer import CHUNK_BYTES, FetchFailed
from broker.replicas.raft.range_fetch import SegmentFetch, SegmentSource
from raftish.core.messages import SnapshotRequest
from raftish.net.rpc import RpcEndpoint
from raftish.tasks import Future, Signal, Task, completion, next_iteration, sleep
from storage.io.clock import Scheduler
from storage.io.disk import Disk
from storage.log.replicated.install_snapshot import SnapshotStaging
from storage.log.replicated.log_start import SegmentDeleter
from storage.log.replicated.replica import RangeReplica
from storage.log.replicated.staging import Staging
from wire.errors import KafkaError

log = logging.getLogger("sealog")

MAX_CONCURRENT: Final = 4
"""A node that was down for long may need to refill most of its replicas."""
BACKOFF_MS: Final = 1000
"""The pause after a failed snapshot installation. Without it the leader would request the next one at once."""

T = TypeVar("T")


class Refills:
    """Copies segments to this node, and serves them to other nodes.

    Attributes:
        replicas: The replicas that other nodes may copy, by Raft group id. Their owners add and remove them.
        running: How many calls of `in_turn` have their turn.
    """

    def __init__(
        self, disk: Disk, scheduler: Scheduler, rpc: RpcEndpoint, *, chunk_bytes: int = CHUNK_BYTES
    ) -> None:
        self.node_id = rpc.node_id
        self.replicas: dict[int, RangeReplica] = {}
        self.running = 0
        self.source = SegmentSource(self.replicas.get, rpc, scheduler.monotonic_ms, chunk_bytes=chunk_bytes)
        self._disk = disk
        self._scheduler = scheduler
        self._rpc = rpc
        self._turn_ended = Signal()

    async def in_turn(self, refill: Callable[[], Coroutine[Any, Any, T]]) -> T:
        """Run `refill` once fewer than `MAX_CONCURRENT` others are running."""
        while self.running >= MAX_CONCURRENT:
            await self._turn_ended.wait()
        self.running += 1
        task = Task(refill())
        task.add_done_callback(self._end_turn)
        return await task

    def _end_turn(self, _: Future[Any]) -> None:
        self.running -= 1
        self._scheduler.call_soon(self._turn_ended.notify)

    async def copy(self, group: int, staging: Staging, nodes: Iterable[int], min_index: int = 0) -> None:
        """Fill `staging` from the first of `nodes`, other than this one, that has intact segments up to `min_index`.

        Raises:
            FetchFailed: None of them has, or the local disk is full. No copy is left behind.
            OSError: The local disk failed.
        """
        failures = []
        for node in dict.fromkeys(nodes):
            if node == self.node_id:
                continue
            try:
                await SegmentFetch(group, staging, self._disk, self._scheduler, self._rpc, node).run(
                    min_index
                )
            except FetchFailed as failure:
                # Files of different nodes must not be mixed: they may be at different stages of compaction.
                staging.discard()
                failures.append(str(failure))
            else:
                return
        raise FetchFailed("; ".join(failures) or "the range has no other replica")

    async def install_snapshot(self, group: int, deleter: SegmentDeleter, request: SnapshotRequest) -> None:
        """Replace the log of a follower in `replicas` as its leader requests, and close it. The caller reopens it.

        The old replica serves reads until the switch to the new files is durable.

        Raises:
            FetchFailed: Nothing was changed. Raised `BACKOFF_MS` after the failure.
            OSError: The local disk failed. The replica must not be used any more.
        """
        await next_iteration(self._scheduler)  # The Raft host is still processing the request.
        replica = self.replicas[group]
        identity = replica.chain.identity
        log.warning("%s is behind its leader's log start and copies a peer's segments", identity.directory)
        staging = SnapshotStaging(
            self._disk, identity.directory, identity.topic_id, identity.first, identity.last
        )
        try:
            await self.copy(group, staging, [request.source, *request.membership], request.index)
        except FetchFailed as error:
            log.warning("%s: snapshot installation failed and will be retried: %s", identity.directory, error)
            await sleep(self._scheduler, BACKOFF_MS)
            raise
        await self._switch(replica, deleter, staging)
        log.warning("%s: installed a peer's segments up to index %d", identity.directory, staging.last_index)

    async def _switch(self, replica: RangeReplica, deleter: SegmentDeleter, staging: SnapshotStaging) -> None:
        await completion(deleter.when_idle)
        while not deleter.is_idle:  # Retention may have started again before this task resumed.
            await completion(deleter.when_idle)
        # From here on, only a restart can go back to the old log.
        deleter.close()
        try:
            await completion(replica.writer.when_all_durable)
        except KafkaError as error:
            raise OSError(errno.EIO, error.message) from error
        await completion(staging.name)
        replica.close()
