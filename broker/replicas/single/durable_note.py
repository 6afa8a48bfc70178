"""A file in the data directory that records how far the metadata store's log is durable.

Each frame of that log carries a durable watermark, but a truncated log has lost those frames too. This file lets
recovery detect the truncation. It never overstates, even after a crash: a missing or damaged file counts as 0.
"""

from __future__ import annotations

import contextlib
import re

from crc32c import crc32c

from storage.io.disk import Disk, File

NAME = "durable"
_LINE = re.compile(rb"(metadata (\d{20})) ([0-9a-f]{8})\n")


def _line(lsn: int) -> bytes:
    text = b"metadata %020d" % lsn
    return text + b" %08x\n" % crc32c(text)


class DurableWatermarkFile:
    """Stays open while the node runs, and is overwritten in place within one sector."""

    def __init__(self, disk: Disk) -> None:
        """Raises OSError."""
        self._file: File = disk.open(NAME, create=not disk.exists(NAME))
        found = _LINE.fullmatch(self._file.pread(64, 0))
        self.lsn = int(found[2]) if found and int(found[3], 16) == crc32c(found[1]) else 0
        """The store was durable up to this LSN."""

    def write(self, lsn: int) -> None:
        """Raise the LSN without a flush. Errors are ignored, because the old value remains valid."""
        if lsn > self.lsn:
            with contextlib.suppress(OSError):
                self._file.pwritev([_line(lsn)], 0)
                self.lsn = lsn

    def close(self, lsn: int) -> None:
        """Write the final LSN of a clean stop, and flush it."""
        self.write(lsn)
        with contextlib.suppress(OSError):
            self._file.flush()
        self._file.close()
