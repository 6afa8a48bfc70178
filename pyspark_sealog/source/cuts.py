"""Which records a query or a table has read, and which lie between two such points. No I/O.

See docs/concepts/snapshots.md, "Read a snapshot".
"""

from __future__ import annotations

from bisect import bisect_left
from collections.abc import Iterable, Mapping
from dataclasses import dataclass, field
from typing import Any, Final, NamedTuple

from pyspark_sealog.client.partitions import OffsetRange
from pyspark_sealog.source.offsets import JsonOffsets, Offsets, from_json, rate_limited, to_json
from wire.admin.snapshots import Excluded, TopicSnapshot
from wire.client.metadata import TopicPartition
from wire.records.batch import BatchHeader

_EXCLUDED_PREFIX: Final = "$excluded:"


@dataclass(frozen=True, slots=True)
class Cut:
    """The committed records below `ends`, without those of the `excluded` transactions."""

    ends: Offsets
    excluded: Mapping[TopicPartition, Excluded] = field(default_factory=dict)
    """Each entry is sorted and not empty, and lies below the partition's end. One producer's items do not overlap."""

    @classmethod
    def of_snapshot(cls, topics: Iterable[TopicSnapshot]) -> Cut:
        parts = {
            TopicPartition(topic.topic, one.partition): one for topic in topics for one in topic.partitions
        }
        ends = {part: one.end for part, one in parts.items()}
        return cls(ends, {part: _disjoint(one.excluded, one.stable) for part, one in parts.items()}).up_to(
            ends
        )

    @classmethod
    def from_json(cls, entries: Mapping[str, Any], prefix: str = "") -> Cut:
        excluded = from_json(entries, prefix + _EXCLUDED_PREFIX)
        return cls(
            from_json(entries, prefix), {part: tuple(map(tuple, items)) for part, items in excluded.items()}
        )

    def to_json(self, prefix: str = "") -> JsonOffsets:
        """Without exclusions, this is the Kafka connector's checkpoint format."""
        excluded = {part: [list(item) for item in items] for part, items in self.excluded.items()}
        return to_json(self.ends, prefix) | to_json(excluded, prefix + _EXCLUDED_PREFIX)

    def stable(self, part: TopicPartition) -> int:
        """Return the offset below which the cut has every committed record."""
        return min((first for _, first, _ in self.excluded.get(part, ())), default=self.ends[part])

    def up_to(self, ends: Offsets) -> Cut:
        """Return what lies below `ends`, in the partitions that they list."""
        excluded = {
            part: tuple(
                (producer_id, first, min(last, end - 1))
                for producer_id, first, last in self.excluded.get(part, ())
                if first < end
            )
            for part, end in ends.items()
        }
        return Cut(ends, {part: items for part, items in excluded.items() if items})

    def step_from(self, start: Offsets, limit: int) -> Cut:
        """Return a cut that ends about `limit` offsets after `start`, or this one if that is nearer or `limit` is 0."""
        return self.up_to(rate_limited(start, self.ends, limit)) if limit else self


class Selection(NamedTuple):
    """Which batches of an offset range a task returns."""

    stable: int
    """From this offset on the task reads uncommitted, because an open transaction may hold back the LSO."""
    without: Excluded
    only: Excluded | None = None

    def includes(self, header: BatchHeader) -> bool:
        if not header.is_transactional:
            return self.only is None
        batch = header.producer_id, header.base_offset, header.last_offset
        return not _overlaps(self.without, *batch) and (self.only is None or _overlaps(self.only, *batch))


def selection(before: Cut, after: Cut, piece: OffsetRange) -> Selection:
    """Select what `after` has and `before` lacks, in a range that does not span the end of `before`."""
    part = piece.part
    only = before.excluded[part] if piece.start < before.ends.get(part, 0) else None
    return Selection(after.stable(part), after.excluded.get(part, ()), only)


def late_ranges(before: Cut, after: Cut) -> list[OffsetRange]:
    """Return one range per partition around the transactions that `before` skipped and that have ended since."""
    ranges = []
    for part, items in before.excluded.items():
        ended = [item for item in items if not _overlaps(after.excluded.get(part, ()), *item)]
        if ended and after.ends.get(part, 0) >= before.ends[part]:
            _, firsts, lasts = zip(*ended, strict=True)
            ranges.append(OffsetRange(part, min(firsts), max(lasts) + 1))
    return ranges


def _overlaps(items: Excluded, producer_id: int, first: int, last: int) -> bool:
    at = bisect_left(items, (producer_id, last + 1)) - 1
    return at >= 0 and items[at][0] == producer_id and items[at][2] >= first


def _disjoint(items: Excluded, stable: int) -> Excluded:
    """A snapshot can list an aborted transaction twice, and lists those below `stable` only if they reach it."""
    result: list[tuple[int, int, int]] = []
    for producer_id, first, last in sorted(items):
        if result and result[-1][0] == producer_id and first <= result[-1][2]:
            result[-1] = producer_id, result[-1][1], max(last, result[-1][2])
        else:
            result.append((producer_id, max(first, stable), last))
    return tuple(result)
