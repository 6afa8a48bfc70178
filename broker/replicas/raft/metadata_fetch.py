"""Copies a snapshot of the cluster metadata from another node, one chunk at a time.

See docs/internals/peer-protocol.md, "Metadata snapshot transfer".
"""

from __future__ import annotations

import contextlib
from collections.abc import Callable
from dataclasses import dataclass
from functools import partial
from typing import Final

from broker.peers.transfer import (
    TRANSFER_RETRY,
    Chunk,
    FetchFailed,
    OpenSnapshotRequest,
    SnapshotChunkRequest,
    SnapshotInfo,
)
from raftish.net.rpc import Respond, RpcEndpoint, RpcFailed
from raftish.tasks import completion
from storage.io.clock import Scheduler, Timer
from storage.io.disk import MAX_LOADS, ColdRead, Disk, File
from txn.store import CorruptStore, UnknownFormat
from txn.store.frames import Image
from txn.store.replicated_snapshots import ReplicatedSnapshots

KEEP_OPEN_MS: Final = 30_000
"""The source closes a snapshot file after this long without a request."""


@dataclass(slots=True)
class _OpenSnapshot:
    """The snapshot file that one peer is copying."""

    file: File
    info: SnapshotInfo
    timer: Timer


class SnapshotSource:
    """Serves this node's newest snapshot. The file stays open, so a newer snapshot does not interrupt a transfer.

    Args:
        failed: Called if the snapshot cannot be read.
    """

    def __init__(
        self,
        snapshots: ReplicatedSnapshots,
        scheduler: Scheduler,
        rpc: RpcEndpoint,
        *,
        chunk_bytes: int,
        failed: Callable[[OSError], None],
    ) -> None:
        self._snapshots = snapshots
        self._scheduler = scheduler
        self._chunk_bytes = chunk_bytes
        self._failed = failed
        self._open: dict[int, _OpenSnapshot] = {}
        self._is_closed = False
        rpc.serve(OpenSnapshotRequest, self._open_snapshot)
        rpc.serve(SnapshotChunkRequest, self._read_chunk)

    def close(self) -> None:
        self._is_closed = True
        for peer in list(self._open):
            self._close(peer)

    def _open_snapshot(self, peer: int, request: OpenSnapshotRequest, respond: Respond[SnapshotInfo]) -> None:
        if self._is_closed:
            respond(None)
            return
        self._close(peer)
        try:
            found = self._snapshots.open_newest()
            info = (
                SnapshotInfo(found[0], found[1].size()) if found is not None else SnapshotInfo(lsn=0, size=0)
            )
        except OSError as error:
            respond(None)
            self._failed(error)
            return
        if found is not None:
            self._open[peer] = _OpenSnapshot(found[1], info, self._close_later(peer))
        respond(info)

    def _read_chunk(
        self, peer: int, request: SnapshotChunkRequest, respond: Respond[Chunk], loads: int = 0
    ) -> None:
        snapshot = self._open.get(peer)
        if snapshot is None or snapshot.info.lsn != request.lsn:
            respond(Chunk(None))
            return
        snapshot.timer.cancel()
        snapshot.timer = self._close_later(peer)
        read = snapshot.file.pread_cached if loads < MAX_LOADS else snapshot.file.pread
        try:
            data = bytes(read(self._chunk_bytes, min(request.position, snapshot.info.size)))
        except ColdRead as cold:
            cold.load(lambda: self._read_chunk(peer, request, respond, loads + 1))
        except OSError as error:
            respond(None)
            self._failed(error)
        else:
            respond(Chunk(data))

    def _close_later(self, peer: int) -> Timer:
        return self._scheduler.call_later(KEEP_OPEN_MS, self._close, peer)

    def _close(self, peer: int) -> None:
        snapshot = self._open.pop(peer, None)
        if snapshot is not None:
            snapshot.timer.cancel()
            snapshot.file.close()


async def fetch_snapshot(
    snapshots: ReplicatedSnapshots, disk: Disk, rpc: RpcEndpoint, source: int, min_lsn: int
) -> Image:
    """Copy the newest snapshot of node `source` into a temporary file, flush it, and return its content.

    Args:
        min_lsn: The snapshot must include the entry with this index.

    Raises:
        FetchFailed: The source is silent, or its snapshot is too old or invalid.
        OSError: The local disk failed.
    """
    try:
        info = await rpc.call(source, OpenSnapshotRequest(), TRANSFER_RETRY)
        if info.lsn < min_lsn:
            raise FetchFailed(
                f"the snapshot of node {source} ends at index {info.lsn}, but index {min_lsn} is needed"
            )
        with contextlib.closing(snapshots.create_fetched()) as file:
            position = 0
            while position < info.size:
                data = (await rpc.call(source, SnapshotChunkRequest(info.lsn, position), TRANSFER_RETRY)).data
                if not data or position + len(data) > info.size:
                    raise FetchFailed(
                        f"the snapshot of node {source} broke off at {position} of {info.size} bytes"
                    )
                file.pwritev([data], position)
                position += len(data)
            await completion(partial(disk.start_flush, file))
        return snapshots.read_fetched()
    except RpcFailed as error:
        raise FetchFailed(str(error)) from error
    except (CorruptStore, UnknownFormat) as error:
        raise FetchFailed(f"node {source} sent an invalid snapshot: {error}") from error
