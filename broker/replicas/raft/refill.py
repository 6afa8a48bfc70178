"""Refills a replica with sealed segments from its peers. Raft then sends it the entries that follow them.

Every replica that Raft's appends cannot bring up to date gets its files here: one that is behind its leader's log
start, and the child of a split or merge whose parents are not on this node. A copy is flushed and
verified before it replaces anything. Any replica can be the source, because sealed segments hold only committed
entries. See docs/raft.md, "Refilling a replica".
"""

from __future__ import annotations

import contextlib
import errno
import logging
from collections.abc import Callable, Coroutine, Iterable, Sequence
from functools import partial
from typing import Any, Final, TypeVar

from broker.peers.transfer import (
    CHUNK_BYTES,
    TRANSFER_RETRY,
    Chunk,
    FetchFailed,
    ListSegmentsRequest,
    SegmentChunkRequest,
    SegmentFile,
    SegmentList,
)
from raftish.core.messages import SnapshotRequest
from raftish.net.rpc import Respond, RpcEndpoint, RpcFailed
from raftish.tasks import Future, Signal, Task, completion, next_iteration, sleep
from storage.io.clock import Scheduler
from storage.io.disk import MAX_LOADS, ColdRead, Disk, File
from storage.log.replicated.install_snapshot import SnapshotStaging
from storage.log.replicated.log_start import SegmentDeleter
from storage.log.replicated.replica import RangeReplica
from storage.log.replicated.staging import Staging
from storage.segment.format import CorruptLog
from wire.errors import KafkaError

log = logging.getLogger("sealog")

MAX_CONCURRENT: Final = 4
"""A node that was down for long may need to refill most of its replicas."""
BACKOFF_MS: Final = 1000
"""The pause after a failed snapshot installation. Without it the leader would request the next one at once."""
SERVING_MS: Final = 10_000
"""A range counts as being copied for this long after a request for its segments."""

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


class SegmentSource:
    """Serves this node's sealed segments to other nodes. The receiver verifies the checksums.

    Args:
        replica_of: Returns this node's replica of a Raft group, if it has one.
        now_ms: The monotonic clock.
    """

    def __init__(
        self,
        replica_of: Callable[[int], RangeReplica | None],
        rpc: RpcEndpoint,
        now_ms: Callable[[], int],
        *,
        chunk_bytes: int = CHUNK_BYTES,
    ) -> None:
        self._replica_of = replica_of
        self._now_ms = now_ms
        self._chunk_bytes = chunk_bytes
        self._requested_ms: dict[int, int] = {}
        rpc.serve(ListSegmentsRequest, self._list_segments)
        rpc.serve(SegmentChunkRequest, self._read_chunk)

    def is_serving(self, group: int) -> bool:
        """Return whether another node has recently requested segments of this range."""
        return self._now_ms() - self._requested_ms.get(group, -SERVING_MS) < SERVING_MS

    def _open_replica(self, group: int) -> RangeReplica | None:
        self._requested_ms[group] = self._now_ms()
        replica = self._replica_of(group)
        return replica if replica is not None and replica.state == "OPEN" else None

    def _list_segments(self, peer: int, request: ListSegmentsRequest, respond: Respond[SegmentList]) -> None:
        replica = self._open_replica(request.group)
        if replica is None:
            respond(None)
            return
        files = tuple(
            SegmentFile(segment.segment_id, segment.generation, segment.file_size)
            for segment in replica.segments
            if segment.state == "SEALED"
            and (not request.ancestors_only or replica.chain.is_ancestor(segment))
        )
        ancestry = replica.chain.ancestry
        respond(SegmentList(files, ancestry.packed() if ancestry.lasts or ancestry.ends else None))

    def _read_chunk(
        self, peer: int, request: SegmentChunkRequest, respond: Respond[Chunk], loads: int = 0
    ) -> None:
        replica = self._open_replica(request.group)
        if replica is None:
            respond(None)
            return
        wanted = request.segment_id, request.generation, "SEALED"
        segment = next(
            (one for one in replica.segments if (one.segment_id, one.generation, one.state) == wanted), None
        )
        try:
            data = None
            if segment is not None:
                data = bytes(segment.read(self._chunk_bytes, request.position, cached_only=loads < MAX_LOADS))
        except ColdRead as cold:
            cold.load(lambda: self._read_chunk(peer, request, respond, loads + 1))
        except OSError as error:
            log.warning(
                "cannot read segment %d of %s for node %d: %s",
                request.segment_id,
                replica.directory,
                peer,
                error,
            )
            respond(None)
        else:
            respond(Chunk(data))


class SegmentFetch:
    """Copies segments of Raft group `group` from node `source` into `staging`. Each copy is flushed and verified."""

    def __init__(
        self, group: int, staging: Staging, disk: Disk, scheduler: Scheduler, rpc: RpcEndpoint, source: int
    ) -> None:
        self._group = group
        self._staging = staging
        self._disk = disk
        self._scheduler = scheduler
        self._rpc = rpc
        self._source = source

    async def run(self, min_index: int) -> None:
        """Copy all sealed segments that the staging takes. They must reach Raft index `min_index`.

        Raises:
            FetchFailed: The source is silent or has nothing usable, or the local disk is full.
            OSError: The local disk failed in another way.
        """
        await self._fetch(ListSegmentsRequest(self._group, self._staging.ancestors_only))
        if self._staging.last_index < min_index:
            raise FetchFailed(
                f"the segments of node {self._source} end at index {self._staging.last_index}, "
                f"but index {min_index} is needed"
            )

    async def _fetch(self, request: ListSegmentsRequest) -> None:
        try:
            while True:
                listing = await self._rpc.call(self._source, request, TRANSFER_RETRY)
                for file in self._missing(listing):
                    if not await self._copy(file):
                        break  # retention or compaction removed the file at the source, so list again
                else:
                    return
        except RpcFailed as error:
            raise FetchFailed(str(error)) from error
        except CorruptLog as error:
            raise FetchFailed(f"node {self._source} sent an invalid segment: {error}") from error
        except OSError as error:
            if error.errno == errno.ENOSPC:
                # The replica is unchanged, and there may be space later.
                raise FetchFailed(str(error)) from error
            raise

    def _missing(self, listing: SegmentList) -> Sequence[SegmentFile]:
        """Return the files that are still to be copied, after discarding copies that no longer fit the source's log."""
        same_ancestry = self._staging.listed(listing.ancestry)
        listed = [(file.segment_id, file.generation) for file in listing.files]
        listed_ids = {file.segment_id for file in listing.files}
        copied = self._staging.chain
        # Files of different compaction passes must not be mixed: the older one may hold a record whose tombstone the
        # newer one has dropped. Segments that retention removed at the source do no such harm.
        was_rewritten = any(file[0] in listed_ids and file not in listed for file in copied)
        if same_ancestry and copied and copied[-1] in listed and not was_rewritten:
            return listing.files[listed.index(copied[-1]) + 1 :]
        self._staging.start_over()
        return listing.files

    async def _copy(self, wanted: SegmentFile) -> bool:
        """Copy, flush and verify one file. Return False if the source no longer has it."""
        name = wanted.segment_id, wanted.generation
        with contextlib.closing(self._staging.create(name)) as file:
            is_complete = await self._download(wanted, file)
            if is_complete:
                await completion(partial(self._disk.start_flush, file))
        if not is_complete:
            self._disk.remove(self._staging.path(name))
            return False
        for _ in self._staging.check(name):
            await next_iteration(self._scheduler)
        return True

    async def _download(self, wanted: SegmentFile, file: File) -> bool:
        position = 0
        while position < wanted.size:
            request = SegmentChunkRequest(self._group, wanted.segment_id, wanted.generation, position)
            data = (await self._rpc.call(self._source, request, TRANSFER_RETRY)).data
            if data is None:
                return False
            if not data or position + len(data) > wanted.size:
                raise FetchFailed(
                    f"node {self._source} sent {len(data)} bytes at position {position} of segment "
                    f"{wanted.segment_id}, which should have {wanted.size} bytes"
                )
            file.pwritev([data], position)
            position += len(data)
        return True
