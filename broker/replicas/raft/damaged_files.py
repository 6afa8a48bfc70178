"""Keeps the files of damaged replicas under `damaged/` until the node has rebuilt all its replicas.

The peers' copies may turn out to be damaged too, and then these files are all that an operator has left.
"""

from __future__ import annotations

from contextlib import closing, suppress
from typing import Final

from broker.metadata.data_directory import make_dir_durable
from storage.io.disk import Disk

DAMAGED: Final = "damaged"


def directory_bytes(disk: Disk, directory: str) -> int:
    """Return the total size of the files in `directory`. Blocks.

    A file that cannot be opened counts as empty, because raising the error would prevent the repair of that file.
    """
    total = 0
    with suppress(OSError):
        for name in disk.list(directory):
            with suppress(OSError), closing(disk.open_readonly(f"{directory}/{name}")) as file:
                total += file.size()
    return total


def set_aside(disk: Disk, directory: str) -> None:
    """Move the files of `directory`, which must have no subdirectory, and remove it. Blocks. Raises OSError."""
    target = f"{DAMAGED}/{directory.replace('/', '-')}"
    make_dir_durable(disk, target)
    for name in disk.list(directory):
        disk.rename(f"{directory}/{name}", f"{target}/{name}")
    disk.flush_dir(target)
    if disk.exists(directory):
        disk.remove_dir(directory)
        disk.flush_dir(directory.rpartition("/")[0])


def delete_damaged_files(disk: Disk) -> None:
    """Delete all files that were set aside. Blocks. Raises OSError."""
    for directory in disk.list(DAMAGED):
        for name in disk.list(f"{DAMAGED}/{directory}"):
            disk.remove(f"{DAMAGED}/{directory}/{name}")
        disk.remove_dir(f"{DAMAGED}/{directory}")
    if disk.exists(DAMAGED):
        disk.remove_dir(DAMAGED)
