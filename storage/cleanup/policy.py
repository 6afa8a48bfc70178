"""The topic settings that drive retention and compaction."""

from __future__ import annotations

from dataclasses import dataclass


@dataclass(frozen=True, slots=True, kw_only=True)
class CleanupPolicy:
    """A topic's cleanup settings, named after Kafka's topic configs. Sizes are bytes, times are milliseconds."""

    delete: bool
    """`cleanup.policy` contains `delete`."""
    compact: bool
    """`cleanup.policy` contains `compact`."""
    retention_ms: int
    """Negative means no limit."""
    retention_bytes: int
    """The budget of each partition. Negative means no limit."""
    segment_bytes: int
    segment_ms: int
    min_compaction_lag_ms: int
    max_compaction_lag_ms: int
    delete_retention_ms: int
    min_dirty_ratio: float

    @property
    def deletes_by_age(self) -> bool:
        return self.delete and self.retention_ms >= 0

    @property
    def deletes_by_size(self) -> bool:
        return self.delete and self.retention_bytes >= 0
