"""Up to which entry a log is known to be on the device, as a note beside it.

A log whose last file ends early was torn by a power cut, or was damaged later: the bytes do not tell. The note does,
for what was flushed longer ago than it: an entry that it covers and that cannot be read is damage. It is not flushed
itself but where entries it covers are cut off, so that it never speaks of more than there is.
"""

from __future__ import annotations

import contextlib
from struct import Struct
from typing import Final

from crc32c import crc32c

from storage.io.disk import Disk, File

_NOTE: Final = Struct(">QI")
_EVERY_MS: Final = 1000


class DurableWatermark:
    """Raises OSError."""

    def __init__(self, disk: Disk, path: str, *, readonly: bool = False) -> None:
        """`readonly`: it is only looked at, and not made where it is absent."""
        is_there = disk.exists(path)
        self._file = None if readonly else disk.open(path, create=not is_there)
        data = b""
        if is_there:
            file = disk.open_readonly(path)
            data = file.pread(_NOTE.size, 0)
            file.close()
        self.index = 0
        if len(data) == _NOTE.size and crc32c(data[:8]) == int.from_bytes(data[8:], "big"):
            self.index = int.from_bytes(data[:8], "big")
        self._noted_ms = 0

    def durable(self, index: int, now_ms: int) -> None:
        """So far it is on the device. Noted now and then, and without complaint: an older note is as true."""
        if index > self.index and now_ms - self._noted_ms >= _EVERY_MS:
            self._noted_ms = now_ms
            with contextlib.suppress(OSError):
                self._write(index)

    def lower(self, index: int) -> None:
        """What comes after is about to be cut off; blocks until the note of it is durable."""
        if index < self.index:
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
