"""The `compacted` file, which records the current generation of each compacted segment of a replica.

Replicas compact independently. A segment that is not listed has
generation 0 or, if it is inherited, the generation in `ancestors`. The file is replaced atomically and protected by
a CRC.

    compacted    CRC32C, then msgpack: [[segment id, generation, cleaned_ms or nil, tombstones,
                 generation in `ancestors`, dirty partition, ...], ...]
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any, NamedTuple

import msgpack

from storage.io.disk import Disk, FlushDone, join
from storage.io.small_files import read_file, replace_file, then, with_crc, without_crc, write_anew
from storage.segment.format import COMPACTED_NAME, TEMPORARY_SUFFIX, CorruptLog, unpack


class Compacted(NamedTuple):
    """The compaction state of one segment."""

    generation: int
    """The generation of the current file. It stays 0 if compaction found nothing to remove."""
    cleaned_ms: int | None
    """The time from which `delete.retention.ms` is counted. None: this node has not compacted any of it."""
    tombstones: bool
    """Its compacted partitions contain tombstones."""
    dirty: tuple[int, ...] = ()
    """The partitions that have not been compacted in it, although others have."""


Slot = tuple[int, int]
"""A segment's position in a replica's log: (segment id, generation in `ancestors`, or 0 for an own segment).

One segment has several slots after a merge of ranges that compacted it separately.
"""
Names = dict[Slot, Compacted]


def read_names(disk: Disk, directory: str) -> Names:
    """Read the `compacted` file, or return {} if there is none. Raises CorruptLog or OSError."""
    found = read_checked(disk, directory, COMPACTED_NAME)
    if found is None:
        return {}
    names: Names = {}
    for segment_id, generation, cleaned_ms, tombstones, listed, *dirty in found:
        names[segment_id, listed] = Compacted(generation, cleaned_ms, tombstones, tuple(dirty))
    return names


def generation_of(names: Mapping[Slot, Compacted], segment_id: int, listed: int = 0) -> int:
    one = names.get((segment_id, listed))
    return one.generation if one is not None else listed


def packed_names(names: Mapping[Slot, Compacted]) -> bytes:
    return packed(
        [
            [segment_id, one.generation, one.cleaned_ms, one.tombstones, listed, *one.dirty]
            for (segment_id, listed), one in sorted(names.items())
        ]
    )


# Small files that are replaced atomically.


def packed(content: Any) -> bytes:
    """Encode `content` as msgpack, prefixed with its CRC."""
    return with_crc(msgpack.packb(content))


def read_checked(disk: Disk, directory: str, name: str) -> Any:
    """Decode a file written with `packed`, or return None if it does not exist. Raises CorruptLog or OSError."""
    path = join(directory, name)
    data = read_file(disk, path)
    if data is None:
        return None
    if (body := without_crc(data)) is None:
        raise CorruptLog(path, 0, "this list of segments is damaged")
    return unpack(body)


def write_temporary(disk: Disk, directory: str, name: str, data: bytes, done: FlushDone) -> None:
    """Write a file under its temporary name and call `done` after a background flush. Raises OSError.

    A failure does not affect the existing file.
    """
    file = write_anew(disk, f"{directory}/{name}{TEMPORARY_SUFFIX}", data)

    def flushed(error: OSError | None) -> None:
        file.close()
        done(error)

    try:
        disk.start_flush(file, flushed)
    except OSError:
        file.close()
        raise


def name_durably(disk: Disk, directory: str, name: str, done: FlushDone) -> None:
    """Rename the file from `write_temporary` into place and call `done` after a background directory flush.

    After an error, a restart may find either the old or the new file. Raises OSError.
    """
    path = f"{directory}/{name}"
    disk.rename(path + TEMPORARY_SUFFIX, path)
    disk.start_flush_dir(directory, done)


def write_durably(disk: Disk, directory: str, name: str, data: bytes, done: FlushDone) -> None:
    """Run `write_temporary` and then `name_durably`. Raises OSError."""
    write_temporary(
        disk, directory, name, data, then(lambda: name_durably(disk, directory, name, done), done)
    )


def write_names_now(disk: Disk, directory: str, names: Mapping[Slot, Compacted]) -> None:
    """Write `compacted`, or remove it if `names` is empty. Blocks; the caller flushes the directory. Raises
    OSError.
    """
    path = f"{directory}/{COMPACTED_NAME}"
    if not names:
        if disk.exists(path):
            disk.remove(path)
        return
    replace_file(disk, path, packed_names(names), TEMPORARY_SUFFIX)
