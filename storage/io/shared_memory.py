"""The `SharedMemory` interface on tmpfs.

    file    one page with the boot id and the path of the data directory | the region

A process holds a lock on the file that it maps. The first page lets any later process remove abandoned files.
"""

from __future__ import annotations

import contextlib
import errno
import fcntl
import mmap
import os
from pathlib import Path
from typing import Final

DIRECTORY: Final = Path("/dev/shm")
_PREFIX: Final = "sealog-ends-"
_HEADER_BYTES: Final = 4096


class TmpfsMemory:
    """The regions of one data directory. A copy of that directory at another path does not see them."""

    def __init__(self, data_directory: str) -> None:
        self._owner = os.fsencode(os.path.realpath(data_directory))

    def _header(self) -> bytes:
        boot_id = Path("/proc/sys/kernel/random/boot_id").read_bytes().strip()
        return (boot_id + b" " + self._owner).ljust(_HEADER_BYTES, b"\0")[:_HEADER_BYTES]

    def read(self, key: int) -> bytes | None:
        try:
            with open(DIRECTORY / f"{_PREFIX}{key:x}", "rb", opener=_open_own) as file:
                return file.read() if file.read(_HEADER_BYTES) == self._header() else None
        except OSError:
            return None

    def extend(self, key: int, size_bytes: int) -> memoryview:
        mounts = dict(line.split()[1:3] for line in Path("/proc/self/mounts").read_bytes().splitlines())
        if mounts.get(bytes(DIRECTORY.resolve())) != b"tmpfs":
            # Any other file system could lose the same writes as that of the data directory.
            raise OSError(errno.ENOTSUP, "not a tmpfs", str(DIRECTORY))
        with open(DIRECTORY / f"{_PREFIX}{key:x}", "a+b", buffering=0, opener=_open_own) as file:
            fcntl.flock(file, fcntl.LOCK_SH)  # The mapping keeps the lock.
            # Writing allocates the pages. A store to a hole in a full tmpfs would kill the process.
            data = (b"" if file.tell() else self._header()) + bytes(size_bytes)
            if file.write(data) < len(data):
                raise OSError(errno.ENOSPC, os.strerror(errno.ENOSPC), str(DIRECTORY))
            return memoryview(mmap.mmap(file.fileno(), 0))[-size_bytes:]

    def remove(self, key: int) -> None:
        with contextlib.suppress(OSError):
            os.unlink(DIRECTORY / f"{_PREFIX}{key:x}")

    def remove_abandoned(self) -> None:
        for path in DIRECTORY.glob(f"{_PREFIX}*"):
            # A file that is in use, or belongs to another user, raises.
            with contextlib.suppress(OSError), open(path, "rb", opener=_open_own) as file:
                fcntl.flock(file, fcntl.LOCK_EX | fcntl.LOCK_NB)
                owner = file.read(_HEADER_BYTES).rstrip(b"\0").partition(b" ")[2]
                if owner and (owner == self._owner or not os.path.isdir(owner)):
                    path.unlink()


def _open_own(path: str, flags: int) -> int:
    """Open a file in a directory that every user can write to. Raises PermissionError unless this user owns it."""
    fd = os.open(path, flags | os.O_NOFOLLOW | os.O_NONBLOCK, 0o600)
    if os.fstat(fd).st_uid != os.geteuid():
        os.close(fd)
        raise PermissionError(errno.EPERM, "owned by another user", path)
    return fd
