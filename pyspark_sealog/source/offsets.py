"""Offset arithmetic: the checkpoint format, rate limits, and the division of ranges among tasks. No I/O."""

from __future__ import annotations

import itertools
import math
from collections.abc import Mapping, Sequence
from typing import Any, Final

from pyspark_sealog.client.partitions import OffsetRange
from wire.client.metadata import TopicPartition

Offsets = dict[TopicPartition, int]
JsonOffsets = dict[str, dict[str, Any]]

START_PREFIX: Final = "$start:"
"""Marks the entries of a first batch's end offset that hold its start. No topic name contains these characters."""


def to_json(offsets: Mapping[TopicPartition, Any], prefix: str = "") -> JsonOffsets:
    """Convert to the Kafka connector's checkpoint format, {"topic": {"0": 12}}, with `prefix` before each topic."""
    result: JsonOffsets = {}
    for part in sorted(offsets):
        result.setdefault(prefix + part.topic, {})[str(part.partition)] = offsets[part]
    return result


def from_json(offsets: Mapping[str, Mapping[str, Any]], prefix: str = "") -> dict[TopicPartition, Any]:
    """Return the entries that `to_json` wrote with this prefix."""
    return {
        TopicPartition(key.removeprefix(prefix), int(partition)): offset
        for key, partitions in offsets.items()
        if key.startswith(prefix) and not key.startswith("$", len(prefix))
        for partition, offset in partitions.items()
    }


def rate_limited(start: Offsets, end: Offsets, limit: int) -> Offsets:
    """Lower `end` so that about `limit` offsets lie between `start` and it, in proportion to each partition's lag.

    Every partition with a lag advances by at least one offset, so none starves.
    """
    lags = {part: max(end[part] - start.get(part, end[part]), 0) for part in end}
    total = sum(lags.values())
    if total <= limit:
        return dict(end)
    return {part: end[part] - lag + min(max(limit * lag // total, 1), lag) for part, lag in lags.items()}


def split_ranges(ranges: Sequence[OffsetRange], min_count: int, max_length: int) -> list[OffsetRange]:
    """Split each range into equal pieces, and drop empty ranges.

    Args:
        ranges: The ranges to split. The result keeps their order.
        min_count: The approximate minimum number of pieces in total, or 0.
        max_length: The maximum number of offsets in a piece, or 0 for no limit.
    """
    counts = {
        whole: math.ceil(len(whole) / max_length) if max_length else 1 for whole in ranges if len(whole)
    }
    if sum(counts.values()) < min_count:
        total = sum(map(len, counts))
        for whole, count in counts.items():
            counts[whole] = max(count, min(round(min_count * len(whole) / total), len(whole)))
    pieces = []
    for whole, count in counts.items():
        bounds = [whole.start + len(whole) * index // count for index in range(count + 1)]
        pieces += [OffsetRange(whole.part, start, end) for start, end in itertools.pairwise(bounds)]
    return pieces
