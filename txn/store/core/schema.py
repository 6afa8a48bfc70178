"""A store's limits and timing."""

from __future__ import annotations

from dataclasses import dataclass


@dataclass(frozen=True, slots=True)
class Options:
    """Limits and timing of a store. Sizes refer to the encoded form."""

    max_batch_bytes: int = 16 * 1024 * 1024
    max_key_bytes: int = 4096
    max_value_bytes: int = 4 * 1024 * 1024
    snapshot_log_bytes: int = 64 * 1024 * 1024
    """A snapshot is due when the log since the last one exceeds both this size and that snapshot's size."""
    snapshot_step_records: int = 100
    """Maximum number of records that a snapshot writes per event-loop iteration."""
    snapshot_step_bytes: int = 256 * 1024
    """A snapshot step ends with the record that reaches this size."""
    snapshot_pause_ms: float = 2
    """The pause between two snapshot steps."""

    def __post_init__(self) -> None:
        for name in (
            "max_batch_bytes",
            "max_key_bytes",
            "max_value_bytes",
            "snapshot_log_bytes",
        ):
            if getattr(self, name) <= 0:
                raise ValueError(f"{name} must be positive")
        if self.snapshot_step_records <= 0 or self.snapshot_step_bytes <= 0:
            raise ValueError("snapshot_step_records and snapshot_step_bytes must be positive")
