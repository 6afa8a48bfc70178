"""The marker file that identifies a data directory and its format version. Foreign directories are left untouched.

See docs/operations/upgrading.md for the rule that format versions follow.
"""

from __future__ import annotations

import re
from typing import Final

from storage.io.disk import Disk

FORMAT_VERSION: Final = 1
"""The format of a single broker's directory. Raise it when an older release would misread what this one writes."""
MARKER: Final = "SEALOG"
CLUSTER_MARKER: Final = "CLUSTER"
_NOT_DATA: Final = ("lock", "lost+found")
"""A new ext4 volume is not empty: it has `lost+found`."""


class ForeignDataDirectory(Exception):
    """The directory does not belong to this broker, or has an unsupported format version."""


def claim(disk: Disk) -> None:
    """Check a single broker's marker, or write it into an empty directory.

    Raises:
        ForeignDataDirectory: The directory belongs to a cluster node, has another format version, or holds other files.
    """
    if disk.exists(MARKER):
        check_format(read_marker(disk, MARKER), FORMAT_VERSION, r"sealog format (\d+)")
    elif disk.exists(CLUSTER_MARKER):
        raise ForeignDataDirectory("it belongs to a cluster node; start it with --peers and --node-id")
    else:
        create_marker(disk, MARKER, f"sealog format {FORMAT_VERSION}")


def read_marker(disk: Disk, name: str) -> str:
    """Return the text of a marker file that exists."""
    file = disk.open_readonly(name)
    try:
        return file.pread(128, 0).decode("ascii", "replace").strip()
    finally:
        file.close()


def check_format(marker: str, version: int, pattern: str) -> re.Match[str]:
    """Match a marker's text with `pattern`, whose first group is the format version.

    Raises:
        ForeignDataDirectory: The text does not match, or names another version.
    """
    match = re.fullmatch(pattern, marker)
    if match is None:
        raise ForeignDataDirectory(
            f"its marker says {marker!r}, which this release does not know; use the release that wrote it"
        )
    if int(match[1]) != version:
        advice = (
            "A newer release wrote it, and a downgrade is not possible; run that release"
            if int(match[1]) > version
            else "Run the release that wrote it, or use an empty directory"
        )
        raise ForeignDataDirectory(
            f"it has data format {match[1]}, but this release reads format {version}. {advice}"
        )
    return match


def create_marker(disk: Disk, name: str, text: str) -> None:
    """Write a marker file durably. Raises ForeignDataDirectory unless the directory is empty."""
    new = name + ".new"
    others = [one for one in disk.list("") if one not in (new, *_NOT_DATA)]
    if others:
        raise ForeignDataDirectory(
            f"it holds {others[0]!r} and {len(others) - 1} more, but no sealog marker; use an empty data directory"
        )
    if disk.exists(new):
        disk.remove(new)
    file = disk.open(new, create=True)
    try:
        file.pwritev([text.encode() + b"\n"], 0)
        file.flush()
    finally:
        file.close()
    disk.rename(new, name)
    disk.flush_dir("")
