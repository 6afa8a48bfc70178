"""The marker file that ties a data directory to one cluster node. Any other directory is refused and left untouched."""

from __future__ import annotations

from broker.metadata import data_directory
from broker.metadata.data_directory import ForeignDataDirectory, check_format, create_marker, read_marker
from storage.io.disk import Disk
from storage.segment.files import ancestors

MARKER = data_directory.CLUSTER_MARKER
REMOVED = "REMOVED"
METADATA_DIRECTORY = "raft/metadata"
HARD_STATES = "raft/hard-states"
BOOT_ID = "raft/boot-id"
STATE_LOST = "raft/state-lost"
FORMAT_VERSION = 2
"""The format of a cluster node's directory. Raise it when an older release would misread what this one writes."""
REMOVED_LINE = "this node was removed from its cluster: its data directory cannot be used again"
KIND = "cluster of ranges"
"""An earlier, incompatible layout used the kind `cluster`."""


def claim(disk: Disk, node_id: int) -> None:
    """Check the marker, or write it into an empty directory.

    Raises:
        ForeignDataDirectory: The directory belongs to a single broker, another node or a removed node, has another
            format, or holds other files.
    """
    if disk.exists(data_directory.MARKER):
        raise ForeignDataDirectory(
            "it belongs to a single broker; a new cluster node needs an empty data directory"
        )
    if not disk.exists(MARKER):
        create_marker(disk, MARKER, f"sealog {KIND} format {FORMAT_VERSION} node {node_id}")
    elif (owner := owner_of(disk)) != node_id:
        raise ForeignDataDirectory(f"it belongs to node {owner}, but this is node {node_id}; check --node-id")
    elif disk.exists(REMOVED):
        raise ForeignDataDirectory(
            f"node {node_id} was removed from its cluster with this data directory; use an empty "
            f"one, and `sealog cluster add` with a new node id"
        )


def owner_of(disk: Disk) -> int:
    """Return the node id in the marker, which must exist. Raises ForeignDataDirectory for another format."""
    return int(
        check_format(read_marker(disk, MARKER), FORMAT_VERSION, rf"sealog {KIND} format (\d+) node (\d+)")[2]
    )


def check_readable(disk: Disk) -> None:
    """Check, without writing, that this release can read the directory of a single broker or a cluster node.

    Raises:
        ForeignDataDirectory: It has no marker, or another format version.
    """
    if disk.exists(MARKER):
        owner_of(disk)
    elif disk.exists(data_directory.MARKER):
        data_directory.claim(disk)
    else:
        raise ForeignDataDirectory("it is not a sealog data directory")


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
