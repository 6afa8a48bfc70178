"""What a version of a table holds, and which versions of several tables belong together. No I/O."""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from itertools import zip_longest
from typing import Final, NamedTuple

import msgspec

from pyspark_sealog.errors import TableError
from pyspark_sealog.source.cuts import Cut
from pyspark_sealog.source.offsets import JsonOffsets, Offsets
from pyspark_sealog.tables.layout import Layout

MARKER: Final = '{"sealog":'
"""The start of every serialized position, which tells it from other commit metadata."""


class Position(msgspec.Struct, frozen=True):
    """Stored in the same table commit as the rows that it covers. See docs/guides/tables.md, "Whole transactions"."""

    topic: str
    topic_id: str
    mode: str
    key_format: str
    batch: int
    """Increases with every commit."""
    offsets: JsonOffsets
    """The records that the table has, as `Cut.to_json` writes them."""
    snapshot: str | None = None
    """The id of the snapshot that this version equals, or None if it may hold part of a transaction."""
    dead_letters: int = 0
    """How many of those records are in the dead-letter table instead."""
    layout: Layout = msgspec.field(default_factory=Layout)

    @property
    def cut(self) -> Cut:
        return Cut.from_json(self.offsets)

    def to_json(self) -> str:
        return msgspec.json.encode({"sealog": self}).decode()

    @staticmethod
    def from_json(text: str) -> Position:
        """Raises TableError if the text is not a position."""
        try:
            return msgspec.json.decode(text, type=dict[str, Position])["sealog"]
        except msgspec.DecodeError as error:
            raise TableError(
                f"another version of sealog wrote the table ({error}); use a new table"
            ) from None

    def check_continues(self, topic: str, topic_id: str, mode: str, key_format: str) -> None:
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
        if key_format != self.key_format and mode != "append":
            raise TableError(
                f"the table's keys are compared as --key-format {self.key_format}, not {key_format}"
            )


class Version(NamedTuple):
    """One of the job's commits. `id` is Delta Lake's version or Iceberg's snapshot id."""

    id: int
    position: Position


def latest_common(histories: Sequence[Iterable[Version]]) -> list[Version] | None:
    """Return each table's version at the newest snapshot that all have. Histories are read lazily, newest first."""
    seen: list[dict[str, Version]] = [{} for _ in histories]
    for versions in zip_longest(*histories):
        for of_table, version in zip(seen, versions, strict=True):
            if version is not None and (snapshot := version.position.snapshot) is not None:
                of_table.setdefault(snapshot, version)
                if all(snapshot in other for other in seen):
                    return [other[snapshot] for other in seen]
    return None


def lag(done: Offsets, latest: Offsets) -> int:
    """Return how many offsets up to `latest` are not in the table. That includes those of aborted records."""
    return sum(max(offset - done.get(part, 0), 0) for part, offset in latest.items())
