"""The policy for automatic splits and merges. A pure function over plain data.

A range has one active file and one flush at a time. It is split when that becomes the bottleneck: its write rate is
high, or its flushes are slow under load. Adjacent ranges that are nearly idle are merged, because each range costs a
file, and a flush in every commit that touches it.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from itertools import pairwise
from typing import Literal


@dataclass(frozen=True, slots=True)
class Arranged:
    """The (first, last) partition of each range after a request, and whether the request changed anything."""

    ranges: tuple[tuple[int, int], ...]
    changed: bool


@dataclass(frozen=True, slots=True)
class RangeLoad:
    """The load of the range with partitions `first` to `last`.

    Attributes:
        bytes_per_s: The smoothed write rate.
        flush_ms: The typical duration of a flush.
        created_ms: When the range was created, on the wall clock.
        per_partition: Each partition's share of the writes, in any unit.
        nodes: The nodes with a replica.
    """

    first: int
    last: int
    bytes_per_s: float
    flush_ms: float
    created_ms: int
    per_partition: Mapping[int, float]
    nodes: frozenset[int] = frozenset()


@dataclass(frozen=True, slots=True)
class Policy:
    """The thresholds of automatic changes.

    Rates are per range. A cooldown applies to ranges younger than it. `max_ranges` and `min_ranges` are per topic. Two
    ranges are merged only if they are on the same nodes and their combined rate is below half of the split threshold.
    """

    split_bytes_per_s: float = 64e6
    split_flush_ms: float = 250.0
    split_flush_bytes_per_s: float = 4e6
    """Slow flushes cause a split only above this rate. Below it the device is slow, and a split would not help."""
    merge_bytes_per_s: float = 1e6
    split_cooldown_ms: int = 60_000
    merge_cooldown_ms: int = 600_000
    max_ranges: int = 16
    min_ranges: int = 1

    @property
    def busy_bytes_per_s(self) -> float:
        """The rate below which a range is never split."""
        return min(self.split_bytes_per_s, self.split_flush_bytes_per_s)


@dataclass(frozen=True, slots=True)
class Decision:
    """A split at partition `at`, a merge of partitions `first` to `last`, or the reason for leaving a range alone."""

    action: Literal["split", "merge", "none"]
    first: int
    last: int
    reason: str
    at: int = -1


def decide(ranges: Sequence[RangeLoad], policy: Policy, now_ms: int) -> list[Decision]:
    """Return a decision with its reason for every range, changes first.

    Args:
        ranges: All ranges of one topic, in partition order.
    """
    decisions = [_split(load, len(ranges), policy, now_ms) for load in ranges]
    if any(decision.action == "split" for decision in decisions):
        return sorted(decisions, key=lambda decision: decision.action != "split")
    merges = [
        merge
        for left, right in pairwise(ranges)
        if len(ranges) > policy.min_ranges and (merge := _merge(left, right, policy, now_ms)) is not None
    ]
    return (merges[:1] if merges else []) + decisions


def _split(load: RangeLoad, count: int, policy: Policy, now_ms: int) -> Decision:
    def nothing(reason: str) -> Decision:
        return Decision("none", load.first, load.last, reason)

    rate = f"{load.bytes_per_s / 1e6:.1f} MB/s"
    if load.bytes_per_s >= policy.split_bytes_per_s:
        why = f"{rate}, a range carries up to {policy.split_bytes_per_s / 1e6:.1f}"
    elif load.flush_ms >= policy.split_flush_ms and load.bytes_per_s >= policy.split_flush_bytes_per_s:
        why = f"its flushes take {load.flush_ms:.0f} ms at {rate}"
    else:
        return nothing(f"{rate}, flushes of {load.flush_ms:.1f} ms: no split is needed")
    if load.first == load.last:
        return nothing(f"{why}; but one partition cannot be split")
    if count >= policy.max_ranges:
        return nothing(f"{why}; but the topic has its limit of {policy.max_ranges} ranges")
    if now_ms - load.created_ms < policy.split_cooldown_ms:
        return nothing(f"{why}; but it is younger than {policy.split_cooldown_ms / 1000:.0f} s")
    return Decision("split", load.first, load.last, why, _middle(load))


def _middle(load: RangeLoad) -> int:
    """Return the split point that divides the writes most evenly. Each half keeps at least one partition."""
    half, carried = sum(load.per_partition.values()) / 2, 0.0
    best, best_gap = load.first + 1, float("inf")
    for partition in range(load.first, load.last):
        carried += load.per_partition.get(partition, 0.0)
        if abs(carried - half) < best_gap:
            best, best_gap = partition + 1, abs(carried - half)
    return best


def _merge(left: RangeLoad, right: RangeLoad, policy: Policy, now_ms: int) -> Decision | None:
    together = left.bytes_per_s + right.bytes_per_s
    if together >= min(policy.merge_bytes_per_s, policy.split_bytes_per_s / 2) or left.nodes != right.nodes:
        return None
    if now_ms - max(left.created_ms, right.created_ms) < policy.merge_cooldown_ms:
        return None
    return Decision(
        "merge",
        left.first,
        right.last,
        f"together they carry {together / 1e6:.2f} MB/s: one range is enough",
    )
