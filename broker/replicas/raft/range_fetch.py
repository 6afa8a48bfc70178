"""Copies the sealed segments of a range from another node.

`broker.replicas.raft.refill` decides when, and from which node. Any replica can be the source,
because sealed segments hold only committed entries. See docs/internals/peer-protocol.md, "Segment transfer".
"""

from __future__ import annotations

import contextlib
import errno
import logging
from collections.abc import Callable, Sequence
from functools import partial
from typing import Final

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
from raftish.net.rpc import Respond, RpcEndpoint, RpcFailed
from raftish.tasks import completion, next_iteration
from storage.io.clock import Scheduler
from storage.io.disk import MAX_LOADS, ColdRead, Disk, File
from storage.log.replicated.replica import RangeReplica
from storage.log.replicated.staging import Staging
from storage.segment.format import CorruptLog

log = logging.getLogger("sealog")

SERVING_MS: Final = 10_000
"""A range counts as being copied for this long after a request for its segments."""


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
