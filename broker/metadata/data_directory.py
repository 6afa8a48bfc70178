"""The marker file that names a data directory's format and node. Any other directory is refused and left untouched.

See docs/operations/upgrading.md for the rule that format versions follow.
"""

from __future__ import annotations

import re
from typing import Final

from broker.metadata.fatal import Removed
from storage.io.disk import Disk
from storage.io.small_files import read_file, replace_file
from storage.segment.files import ancestors

FORMAT_VERSION: Final = 4
"""Raise it when an older release would misread what this one writes."""
MARKER: Final = "SEALOG"
REMOVED: Final = "REMOVED"
METADATA_DIRECTORY: Final = "raft/metadata"
HARD_STATES: Final = "raft/hard-states"
LOSS_RECORD: Final = "raft/loss-record"
REMOVED_LINE: Final = "this node was removed from its cluster: its data directory cannot be used again"
_MARKERS: Final = (MARKER, "CLUSTER")
"""Format 2 used the second name."""
_NOT_DATA: Final = ("lock", "lost+found")
"""A new ext4 volume is not empty: it has `lost+found`."""


class ForeignDataDirectory(Exception):
    """The directory does not belong to this broker, or has an unsupported format version."""


def claim(disk: Disk, node_id: int) -> None:
    """Check the marker, or write it into an empty directory.

    Raises:
        ForeignDataDirectory: The directory belongs to another node, has another format, or holds other files.
        Removed: It belongs to a node that was removed.
    """
    if not has_marker(disk):
        _create_marker(disk, f"sealog format {FORMAT_VERSION} node {node_id}")
    elif (owner := owner_of(disk)) != node_id:
        raise ForeignDataDirectory(f"it belongs to node {owner}, but this is node {node_id}; check --node-id")
    elif disk.exists(REMOVED):
        raise Removed(
            f"node {node_id} was removed from its cluster with this data directory; use an empty "
            f"one, and `sealog cluster add` with a new node id"
        )


def has_marker(disk: Disk) -> bool:
    """Return whether this is a data directory, of any format."""
    return any(disk.exists(name) for name in _MARKERS)


def owner_of(disk: Disk) -> int:
    """Return the id of the node that the directory belongs to, without writing.

    Raises:
        ForeignDataDirectory: It has no marker, or another format version.
    """
    if not has_marker(disk):
        raise ForeignDataDirectory("it is not a sealog data directory")
    data = read_file(disk, next(name for name in _MARKERS if disk.exists(name))) or b""
    marker = data[:128].decode("ascii", "replace").strip()
    match = re.fullmatch(r"sealog [a-z ]*format (\d+)(?: node (\d+))?", marker)
    if match is not None and int(match[1]) != FORMAT_VERSION:
        advice = (
            "A newer release wrote it, and a downgrade is not possible; run that release"
            if int(match[1]) > FORMAT_VERSION
            else "It cannot be converted: run the release that wrote it, or use an empty directory"
        )
        raise ForeignDataDirectory(
            f"it has data format {match[1]}, but this release reads format {FORMAT_VERSION}. {advice}"
        )
    if match is None or match[2] is None:
        raise ForeignDataDirectory(
            f"its marker says {marker!r}, which this release does not know; use the release that wrote it"
        )
    return int(match[2])


def _create_marker(disk: Disk, text: str) -> None:
    """Write a marker file durably. Raises ForeignDataDirectory unless the directory is empty."""
    others = [one for one in disk.list("") if one not in (MARKER + ".new", *_NOT_DATA)]
    if others:
        raise ForeignDataDirectory(
            f"it holds {others[0]!r} and {len(others) - 1} more, but no sealog marker; use an empty data directory"
        )
    replace_file(disk, MARKER, text.encode() + b"\n")
    disk.flush_dir("")


def mark_removed(disk: Disk) -> None:
    """Durably mark the node as removed, so that it refuses to start again. Blocks. Raises OSError."""
    if not disk.exists(REMOVED):
        disk.open(REMOVED, create=True).close()
        disk.flush_dir("")


def make_dir_durable(disk: Disk, directory: str) -> None:
    """Create a directory, and flush it and its ancestors. Blocks."""
    disk.make_dir(directory)
    for path in ancestors(directory):
        disk.flush_dir(path)
