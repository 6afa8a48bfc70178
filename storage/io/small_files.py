"""Files that are read and written in one piece. All functions that take a `Disk` block and raise OSError."""

from __future__ import annotations

from collections.abc import Callable
from contextlib import closing

from crc32c import crc32c

from storage.io.disk import Disk, File, FlushDone

_REWRITE_BYTES = 1 << 20


def with_crc(body: bytes) -> bytes:
    """Prefix `body` with its CRC32C, big-endian."""
    return crc32c(body).to_bytes(4, "big") + body


def without_crc(data: bytes) -> bytes | None:
    """The inverse of `with_crc`. Returns None if `data` is damaged or has no body."""
    return data[4:] if len(data) > 4 and with_crc(data[4:]) == data else None


def read_file(disk: Disk, path: str) -> bytes | None:
    """Return a file's content, or None if it does not exist."""
    try:
        file = disk.open_readonly(path)
    except FileNotFoundError:
        return None
    with closing(file):
        return file.pread(file.size(), 0)


def rewrite(file: File, start: int, end: int) -> None:
    """Write a byte range again and flush it. After a failed flush, the kernel takes unwritten pages for clean."""
    for at in range(start, end, _REWRITE_BYTES):
        file.pwritev((file.pread(min(_REWRITE_BYTES, end - at), at),), at)
    file.flush()


def overwrite(file: File, data: bytes) -> None:
    """Replace the content of a small file in place, which needs no free space. A crash may leave a mix of both."""
    file.pwritev((data,), 0)
    file.truncate(len(data))


def create_anew(disk: Disk, path: str) -> File:
    """Create an empty file, in place of one that an interrupted write has left."""
    if disk.exists(path):
        disk.remove(path)
    return disk.open(path, create=True)


def write_anew(disk: Disk, path: str, data: bytes) -> File:
    """Like `create_anew`, with `data` in the file. The caller flushes and closes it."""
    file = create_anew(disk, path)
    try:
        file.pwritev((data,), 0)
    except BaseException:
        file.close()
        raise
    return file


def replace_file(disk: Disk, path: str, data: bytes, suffix: str = ".new") -> None:
    """Replace a file atomically, through a temporary one named with `suffix`. The caller flushes the directory."""
    with closing(write_anew(disk, path + suffix, data)) as file:
        file.flush()
    disk.rename(path + suffix, path)


def then(step: Callable[[], None], failed: FlushDone) -> FlushDone:
    """Return a callback that runs `step` after a success. `failed` gets the earlier error, or that of `step`."""

    def proceed(error: OSError | None) -> None:
        if error is None:
            try:
                step()
                return
            except OSError as failure:
                error = failure
        failed(error)

    return proceed
