"""The marker file that ties a data directory to one cluster node. Any other directory is refused and left untouched."""

from __future__ import annotations

from broker.metadata.data_directory import ForeignDataDirectory
from storage.io.disk import Disk
from storage.segment.files import ancestors

MARKER = "CLUSTER"
REMOVED = "REMOVED"
METADATA_DIRECTORY = "raft/metadata"
HARD_STATES = "raft/hard-states"
BOOT_ID = "raft/boot-id"
FORMAT_VERSION = 2
REMOVED_LINE = "this node was removed from its cluster: its data directory cannot be used again"
KIND = "cluster of ranges"
"""An earlier, incompatible layout used the kind `cluster`."""


def claim(disk: Disk, node_id: int) -> None:
    """Check the marker, or write it into an empty directory.

    Raises:
        ForeignDataDirectory: The directory belongs to a single broker, another node or a removed node, has another
            format, or holds other files.
    """
    line = f"sealog {KIND} format {FORMAT_VERSION} node {node_id}"
    if disk.exists(MARKER):
        file = disk.open_readonly(MARKER)
        try:
            text = file.pread(128, 0).decode("ascii", "replace").strip()
        finally:
            file.close()
        if text != line:
            raise ForeignDataDirectory(f"its marker says {text!r}, not {line!r}")
        if disk.exists(REMOVED):
            raise ForeignDataDirectory(
                f"node {node_id} was removed from its cluster with this data directory; use an empty "
                f"one, and `sealog cluster add` with a new node id"
            )
        return
    new = MARKER + ".new"
    strangers = [name for name in disk.list("") if name not in (new, "lock")]
    if strangers:
        raise ForeignDataDirectory(
            f"it holds {strangers[0]!r} and {len(strangers) - 1} more: a new cluster node needs an empty data directory"
        )
    if disk.exists(new):
        disk.remove(new)
    file = disk.open(new, create=True)
    try:
        file.pwritev([line.encode() + b"\n"], 0)
        file.flush()
    finally:
        file.close()
    disk.rename(new, MARKER)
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
