"""Where a topic's partitions lost records in an unsafe recovery or with a lost range. New records reuse the offsets."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any, Final

TRUNCATIONS_FIELD: Final = "truncations"
"""The field of a `/topic/` record that lists [term, {partition: new end offset}] for each such event."""

Truncation = tuple[int, int]
"""(the Raft term that identifies the event, the partition's end offset after it)"""


def with_truncation(topic: dict[str, Any], term: int, ends: Mapping[int, int]) -> dict[str, Any]:
    """Return a `/topic/` record with one more event. `ends` is by partition."""
    return topic | {TRUNCATIONS_FIELD: [*topic.get(TRUNCATIONS_FIELD, ()), [term, dict(ends)]]}
