"""What distinguishes the creation of a restored topic from that of a new one."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass
from typing import Final
from uuid import UUID

from txn.store import Op

REPORT_FIELD: Final = "restored"
"""The field of a `/topic/` record that holds `Restored.report`."""
FIRST_GROUP_FIELD: Final = "first_group"
"""The field of a restored topic's record that holds its lowest Raft group id. Group ids only grow, so a range with this
topic id and a lower group id was deleted before the restore."""


@dataclass(frozen=True, slots=True)
class Restored:
    """A topic whose earlier records are in the object store. See docs/internals/tiered-storage.md, "Restore"."""

    topic_id: UUID
    start_offsets: Sequence[int]
    """The offset at which each partition's local log begins."""
    report: bytes
    """Describes what was restored. It is kept for a repeated request, because the manifest will have changed."""
    ops: Sequence[Op]
    """Further records, which are written atomically with the topic's own."""
