"""What ranges carry, as their leaders measure it and the controller knows it: for the policy of the layout. Pure.

    a node, every interval   ["loads", life, number, interval, all?, entries, ended]   what has changed since the last
    the controller           ["loads?"]                                                it has missed one: all of it

A range that carries nothing, and goes on so, is named once. A note says nothing of a range by silence unless all before
it were heard: a lost one must not make a busy range look idle. So what the controller does not know for certain it does
not know at all: who is silent, or has not told everything since this controller began, has told nothing.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Mapping
from dataclasses import dataclass
from typing import Final

from broker.metadata.layout_policy import Policy
from broker.peers.ranges import Load, LoadReport
from storage.log.replicated.replica import RangeReplica

POLICY: Final = Policy()
SMOOTHING: Final = 0.3
"""As on a broker alone (`broker.replicas.single.layout_load`)."""
CHANGE_RATIO: Final = 0.1
"""A rate is told anew when it has changed by more than this part of what was told, and by `CHANGE_BYTES_PER_S`."""
CHANGE_BYTES_PER_S: Final = 10e3
IDLE_BYTES_PER_S: Final = 1e3
"""Less than this is told as nothing."""
SMALL_BYTES: Final = 1 << 20
"""The size of a log is told anew when it has doubled or halved, above this."""
SILENT_INTERVALS: Final = 3
"""Whoever has told nothing for so many of its intervals may be gone."""


def is_worth_reporting(load: Load, reported: Load) -> bool:
    if load.bytes_per_s >= POLICY.busy_bytes_per_s:
        return True
    rate = abs(load.bytes_per_s - reported.bytes_per_s)
    if rate > max(CHANGE_RATIO * reported.bytes_per_s, CHANGE_BYTES_PER_S):
        return True
    if (load.bytes_per_s == 0) != (reported.bytes_per_s == 0):
        return True
    small, large = sorted((max(load.log_bytes, SMALL_BYTES), max(reported.log_bytes, SMALL_BYTES)))
    return large >= 2 * small


@dataclass(slots=True)
class _Measured:
    replica: RangeReplica
    lsn: int
    bytes_per_s: float = 0.0
    log_bytes: int = 0
    reported: Load | None = None


class LoadMeter:
    """A node's side: of the ranges that it leads. `incarnation` is a number that no earlier life of the node used."""

    def __init__(self, incarnation: int, interval_ms: int) -> None:
        self._incarnation = incarnation
        self._interval_ms = interval_ms
        self._sequence = 0
        self._measured: dict[int, _Measured] = {}
        self._measured_at_ms = 0
        self._ended: set[int] = set()
        self._controller: int | None = None
        """The controller that has heard all but the news."""

    def measure(self, led: Mapping[int, RangeReplica], now_ms: int) -> None:
        """Once per interval, by the monotonic clock."""
        seconds = max(now_ms - self._measured_at_ms, 1) / 1000
        self._measured_at_ms = now_ms
        self._ended.update(group for group, one in self._measured.items() if one.reported is not None)
        self._ended.difference_update(led)
        before, self._measured = self._measured, {}
        for group, replica in led.items():
            one = before.get(group)
            if one is None or one.replica is not replica:
                reported = one.reported if one is not None else None
                one = _Measured(replica, replica.appended_lsn, log_bytes=_size(replica), reported=reported)
            elif replica.appended_lsn != one.lsn:
                rate = (replica.appended_lsn - one.lsn) / seconds
                one.bytes_per_s += SMOOTHING * (rate - one.bytes_per_s)
                one.lsn = replica.appended_lsn
                one.log_bytes = _size(replica)
            elif one.bytes_per_s:
                one.bytes_per_s *= 1 - SMOOTHING
            self._measured[group] = one

    def report(self, controller: int) -> LoadReport:
        """For whoever is the controller. Another one than the last hears all of it."""
        is_full = controller != self._controller
        self._controller = controller
        self._sequence += 1
        loads = {}
        for group, one in self._measured.items():
            load = self._load(one)
            if is_full or one.reported is None or is_worth_reporting(load, one.reported):
                one.reported = load
                loads[group] = load
        ended, self._ended = sorted(self._ended), set()
        return LoadReport(self._incarnation, self._sequence, self._interval_ms, is_full, loads, tuple(ended))

    def resend_all(self) -> None:
        """Somebody has missed something."""
        self._controller = None

    @staticmethod
    def _load(one: _Measured) -> Load:
        if one.bytes_per_s < IDLE_BYTES_PER_S:
            one.bytes_per_s = 0.0
        sizes: tuple[tuple[int, int], ...] = ()
        if one.bytes_per_s >= POLICY.busy_bytes_per_s:
            indexes = one.replica.active.indexes.items()
            sizes = tuple((partition, index.size_bytes) for partition, index in indexes if index.size_bytes)
        return Load(int(one.bytes_per_s), round(one.replica.flush_ms, 1), one.log_bytes, sizes)


def _size(replica: RangeReplica) -> int:
    return sum(one.file_size if one.state == "SEALED" else one.end for one in replica.segments)


@dataclass(slots=True)
class _NodeLoads:
    """What one node has said of the ranges that it leads: `since_ms` by the controller's wall clock."""

    incarnation: int
    sequence: int
    silent_after_ms: int
    """By the monotonic clock."""
    loads: dict[int, tuple[Load, int]]


class Loads:
    """The controller's side; it begins with its leadership."""

    def __init__(self, now_ms: Callable[[], int], monotonic_ms: Callable[[], int]) -> None:
        self._now_ms = now_ms
        self._monotonic_ms = monotonic_ms
        self._nodes: dict[int, _NodeLoads] = {}
        self.busy: set[int] = set()
        """Groups that carry as much as to be split, perhaps, by what some node said last."""

    def apply(self, node: int, report: LoadReport) -> bool:
        """False: something of it was missed; all of it must be told."""
        known = self._nodes.get(node)
        if report.is_full:
            loads = known.loads if known is not None else {}
            known = self._nodes[node] = _NodeLoads(report.incarnation, report.sequence, 0, loads)
            self._drop(known, [group for group in loads if group not in report.loads])
        elif known is None or known.incarnation != report.incarnation:
            return False
        elif report.sequence <= known.sequence:
            return True  # a late duplicate
        elif report.sequence != known.sequence + 1:
            return False
        known.sequence = report.sequence
        known.silent_after_ms = self._monotonic_ms() + SILENT_INTERVALS * report.interval_ms
        for group, load in report.loads.items():
            _, since_ms = known.loads.get(group, (load, self._now_ms()))
            known.loads[group] = load, since_ms
            (self.busy.add if load.bytes_per_s >= POLICY.busy_bytes_per_s else self.busy.discard)(group)
        self._drop(known, report.resigned)
        return True

    def _drop(self, known: _NodeLoads, groups: Iterable[int]) -> None:
        for group in groups:
            if known.loads.pop(group, None) is not None:
                self.busy.discard(group)

    def of(self, group: int, leader: int) -> tuple[Load, int] | None:
        """What its leader says of it, and since when that leader does; None: that is not known."""
        known = self._nodes.get(leader)
        if known is None or self._monotonic_ms() > known.silent_after_ms:
            return None
        return known.loads.get(group)
