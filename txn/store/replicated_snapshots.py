"""The snapshot of a replicated store: a single file that is replaced by a newer local or fetched snapshot.

    snapshot-0000000001        the current snapshot, including its lsn and the owner's note
    snapshot-0000000001.new    being written
    fetched                    being fetched from another node

A file is complete and durable before it is renamed, so a crash leaves either the old snapshot or the new one. Once
the rename is durable, `published` tells the owner that it may compact the Raft log. A snapshot that cannot be
written is abandoned and retried after the log has grown further.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import Final

from storage.io.clock import Scheduler
from storage.io.disk import Disk, File
from storage.io.small_files import create_anew
from storage.segment.files import ancestors
from txn.store import frames
from txn.store.core.ops import Value
from txn.store.core.schema import Options
from txn.store.core.state import Batch, State
from txn.store.core.waiters import Callback
from txn.store.frames import Image, load_snapshot
from txn.store.snapshot_file import UNFINISHED, SnapshotFile

SNAPSHOT: Final = "snapshot-0000000001"
FETCHED: Final = "fetched"


def load_newest(disk: Disk, directory: str) -> Image:
    """Create the directory or remove unfinished files from it, make the current snapshot durable and load it."""
    disk.make_dir(directory)
    for name in (SNAPSHOT + UNFINISHED, FETCHED):
        if disk.exists(f"{directory}/{name}"):
            disk.remove(f"{directory}/{name}")
    # A killed process may have left an unflushed rename.
    for path in ancestors(directory):
        disk.flush_dir(path)
    return read_newest(disk, directory)


def read_newest(disk: Disk, directory: str) -> Image:
    """Load the current snapshot, if there is one, without changing anything. Raises like `load_snapshot`."""
    path = f"{directory}/{SNAPSHOT}"
    return load_snapshot(disk, path) if disk.exists(path) else Image()


def _at_once(callback: Callback) -> None:
    callback(None)


class ReplicatedSnapshots:
    """Writes, serves and installs the snapshots of one replica."""

    def __init__(
        self,
        disk: Disk,
        directory: str,
        scheduler: Scheduler,
        options: Options,
        state: State,
        snapshot_bytes: int,
    ) -> None:
        self.written = 0
        self.last_error: OSError | None = None
        """The error that ended the last attempt, or None after a success."""
        self.published: Callable[[int], None] = lambda lsn: None
        """Called with the lsn of a locally written snapshot once it is durable under its final name."""
        self.when_log_durable: Callable[[Callback], None] = _at_once
        """Calls back when all committed entries are durable in the local Raft log, so no snapshot gets ahead of it."""
        self.failed: Callable[[OSError], None] = lambda error: None
        """Called if flushing the directory fails, after which it is unknown which snapshot is on disk."""
        self._disk = disk
        self._directory = directory
        self._path = f"{directory}/{SNAPSHOT}"
        self._fetched_path = f"{directory}/{FETCHED}"
        self._scheduler = scheduler
        self._options = options
        self._state = state
        self._grown_bytes = 0
        self._counted_bytes = 0
        """The part of `_grown_bytes` that the snapshot in progress covers."""
        self._threshold = max(options.snapshot_log_bytes, snapshot_bytes)
        self._work: SnapshotFile | None = None
        self._is_renaming = False
        self._is_stopped = False

    @property
    def is_due(self) -> bool:
        return self._work is None and not self._is_renaming and self._grown_bytes >= self._threshold

    def grew(self, size_bytes: int) -> None:
        self._grown_bytes += size_bytes

    def begin(self, lsn: int, uncommitted: Sequence[Batch], note: Value) -> None:
        if self._work is not None or self._is_renaming or self._is_stopped:
            return
        try:
            self._work = SnapshotFile(
                self._disk,
                self._path,
                self._scheduler,
                self._options,
                self._state.copy_without(uncommitted),
                lsn=lsn,
                note=note,
                done=self._written,
            )
        except OSError as error:
            self._give_up(error)
            return
        self._counted_bytes = self._grown_bytes

    def drop(self) -> None:
        """Abandon the snapshot in progress."""
        work, self._work = self._work, None
        if work is not None:
            work.drop()

    def stop(self) -> None:
        self.drop()
        self._is_stopped = True

    def _written(self, error: OSError | None) -> None:
        work = self._work
        assert work is not None
        if error is not None:
            self._give_up(error)
            return

        def log_is_durable(failure: Exception | None) -> None:
            if failure is None and work is self._work:
                self._publish(work)

        self.when_log_durable(log_is_durable)

    def _publish(self, work: SnapshotFile) -> None:
        def named(error: OSError | None) -> None:
            self._is_renaming = False
            if error is not None:
                self.failed(error)
                return
            self.written += 1
            self.last_error = None
            self.published(work.lsn)

        try:
            work.finish()
        except OSError as error:
            self._give_up(error)
            return
        self._work = None
        self._grown_bytes -= self._counted_bytes
        self._threshold = max(self._options.snapshot_log_bytes, work.end)
        self._name(named)

    def _name(self, done: Callable[[OSError | None], None]) -> None:
        """Flush the directory to make a rename durable. Only one such flush may be in flight."""
        self._is_renaming = True
        try:
            self._disk.start_flush_dir(self._directory, done)
        except OSError as error:
            done(error)

    def _give_up(self, error: OSError) -> None:
        self.last_error = error
        self.drop()
        self._threshold = self._grown_bytes + self._options.snapshot_log_bytes

    # Snapshot transfer.

    def open_newest(self) -> tuple[int, File] | None:
        """Open the current snapshot and return (lsn, file), or None if no durable snapshot is available.

        The caller must close the file. It stays readable when a newer snapshot replaces it.
        """
        path = self._path
        if self._is_renaming or not self._disk.exists(path):
            return None
        file = self._disk.open_readonly(path)
        header = file.pread(frames.FRAME_HEADER_BYTES, frames.HEADER_BYTES)
        return frames.lsn_of(header), file

    def create_fetched(self) -> File:
        """Create an empty file to receive another node's snapshot. Raises OSError."""
        return create_anew(self._disk, self._fetched_path)

    def read_fetched(self) -> Image:
        """Load the complete, flushed fetched file. Blocks. Raises `CorruptStore`, `UnknownFormat` or OSError."""
        return load_snapshot(self._disk, self._fetched_path)

    def take_fetched(self, image: Image, done: Callable[[OSError | None], None]) -> None:
        """Make the fetched file the current snapshot, abandoning any in progress. Calls `done` when durable."""
        self.drop()

        def named(error: OSError | None) -> None:
            self._is_renaming = False
            done(error)

        try:
            self._disk.rename(self._fetched_path, self._path)
        except OSError as error:
            self._scheduler.call_soon(done, error)
            return
        self._grown_bytes = 0
        self._threshold = max(self._options.snapshot_log_bytes, image.snapshot_bytes)
        self._name(named)
