"""How far a table has read its topic, and which offsets come next. No I/O."""

from __future__ import annotations

import json
from dataclasses import asdict, dataclass
from typing import Final

from pyspark_sealog.errors import TableError
from pyspark_sealog.source.offsets import Offsets, rate_limited
from wire.client.metadata import TopicPartition

MARKER: Final = '{"sealog": '
"""The start of every serialized position, which tells it from other commit metadata."""


@dataclass(frozen=True, slots=True)
class Position:
    """Stored in the same table commit as the rows that it covers. The job has no other state."""

    topic: str
    topic_id: str
    mode: str
    batch: int
    """Increases with every commit."""
    offsets: Offsets
    """The next offset to read in each partition."""

    def to_json(self) -> str:
        offsets = {str(part.partition): offset for part, offset in sorted(self.offsets.items())}
        return json.dumps({"sealog": asdict(self) | {"offsets": offsets}})

    @classmethod
    def from_json(cls, text: str) -> Position:
        fields = json.loads(text)["sealog"]
        offsets = {
            TopicPartition(fields["topic"], int(index)): offset for index, offset in fields["offsets"].items()
        }
        return cls(fields["topic"], fields["topic_id"], fields["mode"], fields["batch"], offsets)

    def check_continues(self, topic: str, topic_id: str, mode: str) -> None:
        """Raise TableError unless a job with these arguments can continue from this position."""
        if topic != self.topic:
            raise TableError(f"the table holds topic {self.topic}, not {topic}; use another table")
        if topic_id != self.topic_id:
            raise TableError(
                f"the table holds an earlier topic named {topic} (id {self.topic_id}, now {topic_id}), "
                "whose offsets mean other records; use another table"
            )
        if mode != self.mode:
            raise TableError(f"the table was written with --mode {self.mode}, not {mode}")


def next_batch(done: Offsets, earliest: Offsets, latest: Offsets, limit: int) -> tuple[Offsets, Offsets]:
    """Return the start and end offsets of the next batch. They are equal if there is nothing to read.

    Args:
        done: The table's offsets, or nothing for a new table.
        earliest: The log start offsets, at which a new table starts. A partition that was added later starts at 0, so
            that records which expired unread are reported as lost.
        latest: The last stable offsets. A new leader may report a lower one than its predecessor for a moment.
        limit: The approximate maximum number of offsets.
    """
    start = dict.fromkeys(latest, 0) | (done or earliest)
    return start, rate_limited(start, {part: max(start[part], latest.get(part, 0)) for part in start}, limit)


def lag(done: Offsets, latest: Offsets) -> int:
    """Return how many offsets up to `latest` are not in the table. That includes those of aborted records."""
    return sum(max(offset - done.get(part, 0), 0) for part, offset in latest.items())
