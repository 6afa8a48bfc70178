"""A small file beside a log that records up to which index the log has been flushed.

The bytes of a log that ends early do not show whether a power cut tore it or it was damaged later. The watermark does:
an unreadable entry at or below it is damage. The watermark may lag but must never be too high, so it is flushed only
before a truncation lowers it, and at a clean stop.
"""

from __future__ import annotations

import contextlib
from struct import Struct
from typing import Final

from crc32c import crc32c

from storage.io.disk import Disk, File
from storage.io.small_files import read_file

_NOTE: Final = Struct(">QI")
_EVERY_MS: Final = 1000


class DurableWatermark:
    """The watermark of one log. `index` is 0 if the file is missing or invalid. The constructor raises OSError."""

    def __init__(self, disk: Disk, path: str, *, readonly: bool = False) -> None:
        """With `readonly`, the file is neither created nor written."""
        data = (read_file(disk, path) or b"")[: _NOTE.size]
        self._file = None if readonly else disk.open(path, create=not disk.exists(path))
        self.index = 0
        if len(data) == _NOTE.size and crc32c(data[:8]) == int.from_bytes(data[8:], "big"):
            self.index = int.from_bytes(data[:8], "big")
        self._noted_ms = 0

    def durable(self, index: int, now_ms: int) -> None:
        """Raise the watermark, at most once per second. Write errors are ignored, because an older value is still
        true."""
        if index > self.index and now_ms - self._noted_ms >= _EVERY_MS:
            self._noted_ms = now_ms
            with contextlib.suppress(OSError):
                self._write(index)

    def lower(self, index: int) -> None:
        """Durably lower the watermark before the log is truncated after `index`. Blocks."""
        if index < self.index:
            self.store(index)

    def store(self, index: int) -> None:
        """Set the watermark durably. Blocks. Raises OSError."""
        self._write(index).flush()

    def _write(self, index: int) -> File:
        assert self._file is not None
        self.index = index
        packed = index.to_bytes(8, "big")
        self._file.pwritev([packed + crc32c(packed).to_bytes(4, "big")], 0)
        return self._file

    def close(self) -> None:
        if self._file is not None:
            self._file.close()
