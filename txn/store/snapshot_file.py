"""Writes one snapshot file incrementally from a copy of the records.

Each step handles a bounded number of records and bytes, and the final flush runs off the event loop. The file is
complete and durable when `done(None)` is called. It keeps its temporary name until the owner calls `finish`.
"""

from __future__ import annotations

import contextlib
from collections.abc import Callable, Mapping
from itertools import islice

import msgpack

from storage.io.clock import Scheduler
from storage.io.disk import Disk
from storage.io.small_files import create_anew
from txn.store import frames
from txn.store.core.ops import RESERVED, Record, Value
from txn.store.core.schema import Options

UNFINISHED = ".new"
Written = Callable[[OSError | None], None]


class SnapshotFile:
    """A snapshot file being written. Construction raises OSError if the file cannot be created."""

    def __init__(
        self,
        disk: Disk,
        path: str,
        scheduler: Scheduler,
        options: Options,
        records: Mapping[str, Record],
        *,
        lsn: int,
        note: Value,
        done: Written,
    ) -> None:
        """Start writing `records`, which are the state at `lsn` and must not change.

        Args:
            note: Opaque data of the owner, stored with the snapshot.
            done: Called with None when the file is durable, or with the error.
        """
        self.lsn = lsn
        self.note = note
        self.end = 0
        self.records = 0
        self.file = create_anew(disk, path + UNFINISHED)
        self._disk = disk
        self._path = path
        self._scheduler = scheduler
        self._options = options
        self._remaining = iter(records.items())
        self._done = done
        self._is_over = False
        self._packer = msgpack.Packer()
        scheduler.call_soon(self._write_some)

    def drop(self) -> None:
        """Abandon the snapshot and remove its file. No further callbacks run."""
        if not self._is_over:
            self._is_over = True
            self.file.close()
            with contextlib.suppress(OSError):  # Otherwise the next start removes it.
                self._disk.remove(self._path + UNFINISHED)

    def finish(self) -> None:
        """Rename the file after `done`. The caller must flush the directory. Raises OSError."""
        self.file.close()
        self._disk.rename(self._path + UNFINISHED, self._path)

    def _write_some(self) -> None:
        """Write the next chunk of records and schedule the following step."""
        if self._is_over:
            return
        pack = self._packer.pack
        parts: list[bytes] = []
        count = 0
        size = 0
        for key, (value, version) in islice(self._remaining, self._options.snapshot_step_records):
            parts += (pack(key), pack(version), pack(value))
            size += len(parts[-1])
            count += 1
            if size >= self._options.snapshot_step_bytes:
                break
        if not count:
            self._write_end()
            return
        self.records += count
        head = self._packer.pack_array_header(3 * count)
        try:
            self._write_frame(frames.RECORDS, b"".join((head, *parts)))
        except OSError as error:
            self._done(error)
            return
        self._scheduler.call_later(self._options.snapshot_pause_ms, self._write_some)

    def _write_end(self) -> None:
        try:
            self._write_frame(frames.END, msgpack.packb([self.records, RESERVED, self.note]))
            self._disk.start_flush(self.file, self._flushed)
        except OSError as error:
            self._done(error)

    def _write_frame(self, kind: int, payload: bytes) -> None:
        if not self.end:
            self.end = self.file.pwritev([frames.HEADER], 0)
        header = frames.encode_frame_header(self.end, kind, self.lsn, payload)
        self.end += self.file.pwritev([header, payload], self.end)

    def _flushed(self, error: OSError | None) -> None:
        if not self._is_over:
            self._done(error)
