"""Which files count in a replicated range's folder, where compaction has written segments anew: the file `compacted`.

A broker on its own has that in its layout; a replica's folder has none. A segment that is not named here is the file
that its range wrote, generation 0, or, of what came before the range, the file that `ancestors` lists. Guarantee: the
file changes as one, by its name; what it says is believed only if its CRC holds.

    compacted    CRC32C, then msgpack: [[segment id, generation, when it was first compacted or nil, marks, pending,
                 generation in `ancestors`, dirty partition, ...], ...]
"""

from __future__ import annotations

from collections.abc import Callable, Mapping
from typing import Any, Final, NamedTuple

import msgpack
from crc32c import crc32c

from storage.io.disk import Disk, File
from storage.segment.format import COMPACTED_NAME, TEMPORARY_SUFFIX, CorruptLog, unpack

Done = Callable[[OSError | None], None]

_CRC_BYTES: Final = 4


class Compacted(NamedTuple):
    """What compaction has made of one segment."""

    generation: int
    """Of the file that counts. 0: there was nothing to take from what its range wrote."""
    cleaned_ms: int | None
    """The time from which `delete.retention.ms` is counted. None: this node has not compacted any of it."""
    tombstones: bool
    """Its compacted partitions contain tombstones."""
    pending: bool = False
    """When it was looked at last, it held batches of transactions whose outcome was not on record."""
    dirty: tuple[int, ...] = ()
    """The partitions that have not been compacted in it, although others have."""


Slot = tuple[int, int]
"""A segment's place in a replica's log: its id, and the generation that the file `ancestors` lists; 0 of the range's
own. Ranges may each have made a file of their own of one segment: where they merge, it has several places."""
Names = dict[Slot, Compacted]


def read_names(disk: Disk, directory: str) -> Names:
    """Nothing where nothing was compacted. Raises CorruptLog, OSError."""
    found = read_checked(disk, directory, COMPACTED_NAME)
    if found is None:
        return {}
    names: Names = {}
    for segment_id, generation, cleaned_ms, tombstones, *rest in found:
        pending, listed, *dirty = rest or (False, 0)
        names[segment_id, listed] = Compacted(generation, cleaned_ms, tombstones, pending, tuple(dirty))
    return names


def generation_of(names: Mapping[Slot, Compacted], segment_id: int, listed: int = 0) -> int:
    one = names.get((segment_id, listed))
    return one.generation if one is not None else listed


def packed_names(names: Mapping[Slot, Compacted]) -> bytes:
    return packed(
        [
            [segment_id, one.generation, one.cleaned_ms, one.tombstones, one.pending, listed, *one.dirty]
            for (segment_id, listed), one in sorted(names.items())
        ]
    )


# Small files that change as one.


def packed(content: Any) -> bytes:
    """With its CRC."""
    body: bytes = msgpack.packb(content)
    return crc32c(body).to_bytes(_CRC_BYTES, "big") + body


def read_checked(disk: Disk, directory: str, name: str) -> Any:
    """What `packed` made; None where there is no such file. Raises CorruptLog, OSError."""
    path = f"{directory}/{name}" if directory else name
    if not disk.exists(path):
        return None
    file = disk.open_readonly(path)
    try:
        data = file.pread(file.size(), 0)
    finally:
        file.close()
    if len(data) <= _CRC_BYTES or crc32c(data[_CRC_BYTES:]) != int.from_bytes(data[:_CRC_BYTES], "big"):
        raise CorruptLog(path, 0, "this list of segments is damaged")
    return unpack(data[_CRC_BYTES:])


def write_aside(disk: Disk, directory: str, name: str, data: bytes, done: Done) -> None:
    """Write the file under its temporary name: `done(None)` when its content is durable. Never blocks; an error changes
    nothing. Raises OSError."""
    file = _open_aside(disk, directory, name)

    def flushed(error: OSError | None) -> None:
        file.close()
        done(error)

    try:
        file.pwritev((data,), 0)
        disk.start_flush(file, flushed)
    except OSError:
        file.close()
        raise


def name_durably(disk: Disk, directory: str, name: str, done: Done) -> None:
    """What `write_aside` wrote gets its name: `done(None)` when that is durable. Never blocks; on an error nobody knows
    which file a start would find. Raises OSError."""
    path = f"{directory}/{name}"
    disk.rename(path + TEMPORARY_SUFFIX, path)
    disk.start_flush_dir(directory, done)


def write_names_now(disk: Disk, directory: str, names: Mapping[Slot, Compacted]) -> None:
    """The file, or its absence, is durable when the folder is flushed. Blocks. Raises OSError."""
    path = f"{directory}/{COMPACTED_NAME}"
    if not names:
        if disk.exists(path):
            disk.remove(path)
        return
    write_now(disk, directory, COMPACTED_NAME, packed_names(names))


def write_now(disk: Disk, directory: str, name: str, data: bytes) -> None:
    """The whole file, in place of one that is there, durable when the folder is flushed. Blocks. Raises OSError."""
    file = _open_aside(disk, directory, name)
    try:
        file.pwritev((data,), 0)
        file.flush()
    finally:
        file.close()
    disk.rename(f"{directory}/{name}{TEMPORARY_SUFFIX}", f"{directory}/{name}")


def _open_aside(disk: Disk, directory: str, name: str) -> File:
    path = f"{directory}/{name}{TEMPORARY_SUFFIX}"
    if disk.exists(path):
        disk.remove(path)  # of an attempt that was cut short
    return disk.open(path, create=True)
