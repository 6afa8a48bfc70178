"""Detects that the machine has rebooted since the node last ran. See docs/raft.md, "Detecting lost writes"."""

from __future__ import annotations

from broker.metadata.node_marker import BOOT_ID
from broker.replicas.raft.hard_states import HardStateTable
from storage.io.disk import Disk


def mark_suspect_after_reboot(disk: Disk, hard_states: HardStateTable, boot_id: str) -> None:
    """Mark every replica as suspect unless the node last ran under the same kernel, whose page cache it relied on.

    Blocks for one flush after a reboot.

    Args:
        boot_id: Identifies the running kernel; on Linux, /proc/sys/kernel/random/boot_id.

    Raises:
        OSError: The marks or the boot id could not be stored.
    """
    current = boot_id.encode()
    file = disk.open(BOOT_ID, create=not disk.exists(BOOT_ID))
    try:
        if file.pread(len(current) + 1, 0) == current:
            return
        for group in hard_states.groups:
            hard_states.write(group, hard_states.state(group).marked_suspect())
        hard_states.flush()
        # The boot id needs no flush: a power cut that loses it also changes it.
        file.truncate(0)
        file.pwritev([current], 0)
    finally:
        file.close()
