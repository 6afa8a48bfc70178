"""The marker file that identifies a data directory and its format. Foreign directories are left untouched."""

from __future__ import annotations

from storage.io.disk import Disk

FORMAT_VERSION = 1
MARKER = "SEALOG"


class ForeignDataDirectory(Exception):
    """The directory does not belong to sealog, or has an unsupported format version."""


def claim(disk: Disk) -> None:
    """Check the marker, or write it into an empty directory.

    Raises:
        ForeignDataDirectory: The directory holds other files or another format version.
    """
    if disk.exists(MARKER):
        file = disk.open_readonly(MARKER)
        try:
            text = file.pread(64, 0).decode("ascii", "replace").strip()
        finally:
            file.close()
        if text != f"sealog format {FORMAT_VERSION}":
            raise ForeignDataDirectory(
                f"its marker says {text!r}; this program reads format {FORMAT_VERSION}. "
                "Use the sealog version that wrote it, or another directory"
            )
        return
    strangers = [name for name in disk.list("") if name not in (MARKER + ".new", "lock")]
    if strangers:
        raise ForeignDataDirectory(
            f"it holds {strangers[0]!r} and {len(strangers) - 1} more, but no sealog marker; "
            "use an empty directory"
        )
    if disk.exists(MARKER + ".new"):
        disk.remove(MARKER + ".new")
    file = disk.open(MARKER + ".new", create=True)
    try:
        file.pwritev([f"sealog format {FORMAT_VERSION}\n".encode()], 0)
        file.flush()
    finally:
        file.close()
    disk.rename(MARKER + ".new", MARKER)
    disk.flush_dir("")
