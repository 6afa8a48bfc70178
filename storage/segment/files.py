"""Creates and cleans up range directories.

Once all flushes of `start_dir_chain` complete, the directory and its ancestors survive a power cut. Files that
sealog did not create are never removed.
"""

from __future__ import annotations

import contextlib
from collections.abc import Callable, Iterable

from storage.io.disk import Disk
from storage.segment.format import (
    ANCESTORS_NAME,
    CHECKPOINT_SUFFIX,
    COMPACTED_NAME,
    LOG_STARTS_NAME,
    SEGMENT_SUFFIX,
    SIDECAR_SUFFIX,
    TAKING_OVER_NAME,
    TEMPORARY_SUFFIX,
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


def start_dir_chain(disk: Disk, directory: str, done: Callable[[OSError | None], None]) -> int:
    """Flush a directory and all its ancestors in the background. Returns how many times `done` will be called.

    All ancestors are flushed, because an existing directory's entry may not be durable yet.
    """
    paths = ancestors(directory)
    for path in paths:
        disk.start_flush_dir(path, done)
    return len(paths)


def flush_first(disk: Disk, segment: Segment, directory: str, done: Callable[[OSError | None], None]) -> None:
    """Flush a new range's first segment and its directory chain, then call `done`. A failure removes the segment."""
    errors: list[OSError] = []
    awaited = 1 + len(ancestors(directory))

    def flushed(error: OSError | None) -> None:
        nonlocal awaited
        awaited -= 1
        if error is not None:
            errors.append(error)
        if awaited:
            return
        if errors:
            segment.close()
            with contextlib.suppress(OSError):
                delete_files(disk, directory)
        done(errors[0] if errors else None)

    disk.start_flush(segment.file(), flushed)
    start_dir_chain(disk, directory, flushed)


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
    """Durably remove a range's files, and the directory if it is then empty.

    Raises OSError.
    """
    for name in disk.list(directory):
        if parse_name(name) is not None or name in _DIRECTORY_FILES:
            disk.remove(f"{directory}/{name}")
    if not disk.exists(directory):
        return
    if disk.list(directory):
        disk.flush_dir(directory)
        return
    disk.remove_dir(directory)
    disk.flush_dir(directory.rpartition("/")[0])
