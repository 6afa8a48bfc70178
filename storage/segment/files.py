"""Creates and cleans up range directories.

Files that sealog did not create are never removed.
"""

from __future__ import annotations

from collections.abc import Iterable
from contextlib import closing

from storage.io.disk import Disk, FlushDone, join
from storage.segment.format import (
    ANCESTORS_NAME,
    CHECKPOINT_SUFFIX,
    COMPACTED_NAME,
    HEADER_BLOCK_BYTES,
    LOG_STARTS_NAME,
    SEGMENT_SUFFIX,
    SIDECAR_SUFFIX,
    TAKING_OVER_NAME,
    TEMPORARY_SUFFIX,
    FileName,
    HeaderBlock,
    decode_header_block,
    parse_name,
    sidecar_path,
)
from storage.segment.segment_file import Segment

_DIRECTORY_FILES = tuple(
    name + suffix
    for name in (LOG_STARTS_NAME, TAKING_OVER_NAME, COMPACTED_NAME, ANCESTORS_NAME)
    for suffix in ("", TEMPORARY_SUFFIX)
)
"""Files that belong to the directory as a whole and are removed only with it."""


def ancestors(directory: str) -> list[str]:
    """Return the directory and its ancestors, ending with the disk's root ("")."""
    found = [directory]
    while directory:
        directory = directory.rpartition("/")[0]
        found.append(directory)
    return found


def flush_first(disk: Disk, segment: Segment, done: FlushDone) -> None:
    """Flush a new range's first segment and its directory in the background, then call `done` with the first error.

    All ancestors are flushed too, because an existing directory's entry may not be durable yet.
    """
    paths = ancestors(segment.directory)
    results: list[OSError | None] = []

    def flushed(error: OSError | None) -> None:
        results.append(error)
        if len(results) > len(paths):
            done(next(filter(None, results), None))

    disk.start_flush(segment.file(), flushed)
    for path in paths:
        disk.start_flush_dir(path, flushed)


def segment_files(disk: Disk, directory: str) -> list[tuple[str, FileName]]:
    """Return the path and the parsed name of each segment file in the directory."""
    return [
        (join(directory, name), parsed)
        for name in disk.list(directory)
        if (parsed := parse_name(name)) is not None and parsed.suffix == SEGMENT_SUFFIX
    ]


def read_header(disk: Disk, path: str) -> HeaderBlock:
    """Read a segment's header block. Raises CorruptLog or OSError."""
    with closing(disk.open_readonly(path)) as file:
        return decode_header_block(file.pread(HEADER_BLOCK_BYTES, 0), path)


def files_of(disk: Disk, segment_path: str) -> list[str]:
    """Return the paths to remove with a sealed segment, in order: its sidecar if it has one, then the segment."""
    sidecar = sidecar_path(segment_path)
    return [sidecar, segment_path] if disk.exists(sidecar) else [segment_path]


def remove_orphans(
    disk: Disk, directory: str, kept: Iterable[tuple[int, int]], checkpointed: Iterable[int]
) -> list[str]:
    """Durably remove temporary files and the files of other segments than `kept`, and return their names.

    Args:
        kept: The (segment id, generation) of the segments and sidecars to keep.
        checkpointed: The ids of the segments whose checkpoints to keep.

    Raises:
        OSError: A removal or flush failed.
    """
    kept, checkpointed = set(kept), set(checkpointed)
    removed = []
    for name in disk.list(directory):
        parsed = parse_name(name)
        if parsed is None:
            continue
        if parsed.suffix in (SEGMENT_SUFFIX, SIDECAR_SUFFIX):
            wanted = (parsed.segment_id, parsed.generation) in kept
        else:
            wanted = parsed.suffix == CHECKPOINT_SUFFIX and parsed.segment_id in checkpointed
        if not wanted:
            disk.remove(f"{directory}/{name}")
            removed.append(name)
    if removed:
        disk.flush_dir(directory)
    return removed


def delete_files(disk: Disk, directory: str) -> None:
    """Durably remove a range's files, and the directory if it is then empty. Blocks and raises OSError."""
    for path in _own_files(disk, directory):
        disk.remove(path)
    if disk.exists(directory):
        disk.flush_dir(_remove_if_empty(disk, directory))


def start_delete_files(disk: Disk, directory: str, done: FlushDone) -> None:
    """Like `delete_files`, in the background and one file at a time. Nothing may use the directory before `done`."""
    paths: list[str] = []

    def remove_next(error: OSError | None = None) -> None:
        if error is None or isinstance(error, FileNotFoundError):
            error = None
            try:
                # List again at the end, because a compaction job may have added a file.
                if not paths:
                    paths.extend(reversed(_own_files(disk, directory)))
                if paths:
                    disk.start_remove(paths.pop(), remove_next)
                    return
                if disk.exists(directory):
                    disk.start_flush_dir(_remove_if_empty(disk, directory), done)
                    return
            except OSError as failure:
                error = failure
        done(error)

    remove_next()


def _own_files(disk: Disk, directory: str) -> list[str]:
    names = disk.list(directory)
    return [f"{directory}/{one}" for one in names if parse_name(one) is not None or one in _DIRECTORY_FILES]


def _remove_if_empty(disk: Disk, directory: str) -> str:
    """Return the directory that must be flushed."""
    if disk.list(directory):
        return directory
    disk.remove_dir(directory)
    return directory.rpartition("/")[0]
