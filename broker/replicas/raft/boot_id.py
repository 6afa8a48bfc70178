"""Detects that a reboot may have cost the node unflushed writes. See docs/raft.md, "Detecting lost writes"."""

from __future__ import annotations

from contextlib import closing
from typing import Final

from broker.metadata.data_directory import BOOT_ID
from broker.replicas.raft.hard_states import HardStateTable
from storage.io.disk import Disk
from storage.io.small_files import overwrite

_CLEAN_STOP: Final = b"stopped cleanly"
"""Takes the place of the boot id while no write depends on a kernel's page cache."""


def mark_suspect_after_reboot(disk: Disk, hard_states: HardStateTable, boot_id: str) -> None:
    """Mark every replica as suspect, unless the node stopped cleanly or last ran under the same kernel.

    Blocks for up to two flushes.

    Args:
        boot_id: Identifies the running kernel; on Linux, /proc/sys/kernel/random/boot_id.

    Raises:
        OSError: The marks or the boot id could not be stored.
    """
    current = boot_id.encode()
    with closing(disk.open(BOOT_ID, create=not disk.exists(BOOT_ID))) as file:
        found = file.pread(file.size(), 0)
        if found not in (current, _CLEAN_STOP):
            for group in hard_states.groups:
                hard_states.write(group, hard_states.state(group).marked_suspect())
            hard_states.flush()
        if found != current:
            overwrite(file, current)
        # A power cut must not bring back the mark of a clean stop, which a killed process may have left on the device.
        file.flush()


def mark_clean_stop(disk: Disk, hard_states: HardStateTable) -> None:
    """Record that all logs are flushed and closed, so that a reboot loses nothing. Blocks. Raises OSError."""
    hard_states.flush()
    with closing(disk.open(BOOT_ID)) as file:
        overwrite(file, _CLEAN_STOP)
        file.flush()
    disk.flush_dir(BOOT_ID.rpartition("/")[0])
