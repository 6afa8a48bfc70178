"""Load reports from range leaders, and the conditions for automatic splits and merges, without a cluster."""

from __future__ import annotations

from dataclasses import dataclass, field, replace
from types import SimpleNamespace

import pytest

from broker.controller.balancing import held_back
from broker.metadata.layout_policy import Policy, RangeLoad, decide
from broker.metadata.records import RangeRecord
from broker.peers.ranges import Load, LoadReport
from broker.replicas import loads
from broker.replicas.loads import LoadMeter, Loads

MB = 1_000_000
INTERVAL_MS = 1000


@dataclass
class Replica:
    """A fake replica with only the attributes that `LoadMeter` reads."""

    written_bytes: int = 0
    flush_ms: float = 2.0
    written: dict[int, int] = field(default_factory=dict)

    @property
    def writer(self):
        return self

    @property
    def active(self):
        return SimpleNamespace(
            state="WRITABLE",
            end=self.written_bytes,
            indexes={n: SimpleNamespace(size_bytes=size) for n, size in self.written.items()},
        )

    @property
    def segments(self):
        return [self.active]

    def append(self, size, partition=0):
        self.written_bytes += size
        self.written[partition] = self.written.get(partition, 0) + size


class Pair:
    """The `LoadMeter` of node 1 and the controller's `Loads`. Reports are dropped while `lost` is set."""

    def __init__(self):
        self.now_ms = 0
        self.node = LoadMeter(7, INTERVAL_MS)
        self.controller = Loads(lambda: 1_000_000 + self.now_ms, lambda: self.now_ms)
        self.led: dict[int, Replica] = {}
        self.lost = False
        self._lsns = {}

    def turn(self):
        """Advance by one interval, send a report, and return the Raft groups that it lists."""
        self.now_ms += INTERVAL_MS
        lsns = {group: replica.writer.written_bytes for group, replica in self.led.items()}
        changed = sorted({group for group, _ in lsns.items() ^ self._lsns.items()})
        self._lsns = lsns
        self.node.measure({group: self.led.get(group) for group in changed}, self.now_ms)
        report = self.node.report(0)
        if not self.lost and not self.controller.apply(1, report):
            self.node.resend_all()
            assert self.controller.apply(1, self.node.report(0))
        return list(report.loads)

    def rate(self, group):
        found = self.controller.of(group, 1)
        return found[0].bytes_per_s if found is not None else None


def test_idle_ranges_are_reported_only_once():
    pair = Pair()
    pair.led = {group: Replica() for group in range(400)}
    assert len(pair.turn()) == 400
    assert [pair.turn() for _ in range(5)] == [[]] * 5
    assert all(pair.rate(group) == 0 for group in pair.led)


def test_rate_is_reported_on_change_and_decays_to_zero():
    pair = Pair()
    pair.led = {1: Replica(), 2: Replica()}
    pair.turn()
    for _ in range(20):
        pair.led[1].append(MB)
        pair.turn()
    assert pair.rate(1) == pytest.approx(MB, rel=0.12)
    assert pair.rate(2) == 0
    told = 0
    for _ in range(40):
        told += len(pair.turn())
    assert pair.rate(1) == 0
    assert told < 25
    assert pair.turn() == []


def test_busy_range_reports_bytes_per_partition():
    pair = Pair()
    pair.led = {1: Replica()}
    pair.turn()
    for _ in range(10):
        pair.led[1].append(30 * MB, partition=3)
        pair.led[1].append(10 * MB, partition=4)
        pair.turn()
    load, _ = pair.controller.of(1, 1)
    assert dict(load.sizes) == {3: 300 * MB, 4: 100 * MB}
    assert pair.controller.busy == {1}
    assert load.log_bytes == 400 * MB
    for _ in range(10):
        pair.turn()
    assert pair.controller.busy == set()


def test_lost_report_triggers_a_full_resend():
    pair = Pair()
    pair.led = {1: Replica(), 2: Replica()}
    pair.turn()
    pair.lost = True
    pair.led[1].append(50 * MB)
    del pair.led[2]
    pair.turn()
    assert pair.rate(1) == 0
    pair.lost = False
    pair.turn()
    assert pair.rate(1) > MB
    assert pair.rate(2) is None, "the lost report said that the node no longer leads the range"


def test_load_becomes_unknown_when_node_stops_reporting():
    pair = Pair()
    pair.led = {1: Replica()}
    pair.turn()
    assert pair.rate(1) == 0
    pair.now_ms += loads.SILENT_INTERVALS * INTERVAL_MS
    assert pair.rate(1) == 0
    pair.now_ms += 1
    assert pair.rate(1) is None
    assert pair.controller.of(1, 2) is None, "another node has said nothing"


def test_loads_are_reset_by_new_controller_or_node_restart():
    pair = Pair()
    pair.led = {1: Replica()}
    pair.turn()
    assert pair.controller.of(1, 1)[1] == 1_000_000 + INTERVAL_MS
    pair.turn()
    assert pair.controller.of(1, 1)[1] == 1_000_000 + INTERVAL_MS, "since it was told first"
    pair.controller = Loads(lambda: 2_000_000, lambda: pair.now_ms)
    pair.turn()
    assert pair.controller.of(1, 1)[1] == 2_000_000
    pair.node = LoadMeter(8, INTERVAL_MS)
    pair.led = {2: Replica()}
    pair.turn()
    assert pair.rate(1) is None
    assert pair.rate(2) == 0


def test_partial_report_is_refused_from_unknown_incarnation_or_after_a_gap():
    controller = Loads(lambda: 0, lambda: 0)
    assert not controller.apply(1, LoadReport(7, 5, INTERVAL_MS, False, {1: Load(1)}, ()))
    assert controller.of(1, 1) is None
    assert controller.apply(1, LoadReport(7, 6, INTERVAL_MS, True, {1: Load(1)}, ()))
    assert controller.apply(1, LoadReport(7, 6, INTERVAL_MS, False, {1: Load(9)}, ())), (
        "the report is a duplicate"
    )
    assert controller.of(1, 1)[0] == Load(1)
    assert not controller.apply(1, LoadReport(7, 8, INTERVAL_MS, False, {}, ()))


AT_REST = RangeRecord("t", b"", 0, 2, (0, 1, 2), 0)


@pytest.mark.parametrize(
    ("record", "away", "said"),
    [
        (AT_REST, (), ""),
        (AT_REST, (4, 2), "node 2 is away"),
        (replace(AT_REST, target=(0, 1)), (), "replicas of t 0-2 move"),
        (replace(AT_REST, wanted=2), (), "replicas of t 0-2 move"),
        (replace(AT_REST, wanted=4), (), "t 0-2 has 3 of 4 replicas"),
        (replace(AT_REST, becomes=((9, 0, 2),)), (), "t 0-2 is being changed"),
        (replace(AT_REST, becomes=((9, 0, 2),), retired=True), (), "t 0-2 is being changed"),
    ],
)
def test_automatic_changes_wait_for_down_nodes_and_other_changes(record, away, said):
    assert held_back([AT_REST, record], away) == said


def test_merge_respects_min_ranges_and_requires_the_same_nodes():
    def cold(first, last, nodes=(0, 1, 2)):
        return RangeLoad(first, last, 0.0, 1.0, 0, {}, frozenset(nodes))

    def merges(*ranges, least):
        decisions = decide(ranges, Policy(min_ranges=least), 10**9)
        return [(one.first, one.last) for one in decisions if one.action == "merge"]

    assert merges(cold(0, 0), cold(1, 1), cold(2, 2), least=3) == []
    assert merges(cold(0, 0), cold(1, 1), cold(2, 2), least=2) == [(0, 1)]
    assert merges(cold(0, 0), cold(1, 1, (0, 1, 3)), cold(2, 2, (0, 1, 3)), least=2) == [(1, 2)]
