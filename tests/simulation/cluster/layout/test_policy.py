"""Tests of the automatic split and merge policy on the simulated cluster: when it advises, acts and waits.

SEALOG_POLICY_SEEDS sets the number of random-fault seeds.
"""

from __future__ import annotations

import logging
from collections import Counter
from unittest import mock

import pytest

from broker.controller.balancing import UNKNOWN
from broker.metadata import succession
from broker.metadata.layout_policy import Policy
from broker.peers.ranges import Load, LoadReport
from broker.replicas import loads
from broker.replicas.loads import Loads
from tests.simulation.cluster.harness import sim_moves
from tests.simulation.cluster.harness.sim_ranges import SimRanges, Writer
from tests.simulation.cluster.harness.sim_reshapes import check_epochs, layout, spans
from tests.simulation.cluster.harness.sim_transactors import add_up, live_through_faults
from tests.support.campaigns import campaign_size
from tests.support.fault_points import fault_point
from tests.support.peer_messages import peer_message

SEEDS = campaign_size("SEALOG_POLICY_SEEDS", 2, soak=12)
CHUNK = 2

POLICY = Policy(
    split_bytes_per_s=60e3,
    split_flush_bytes_per_s=60e3,
    merge_bytes_per_s=15e3,
    split_cooldown_ms=3000,
    merge_cooldown_ms=20_000,
    max_ranges=6,
)
INTERVAL_MS = 500


@pytest.fixture(autouse=True)
def small_policy():
    with mock.patch.object(loads, "POLICY", POLICY):
        yield


def world(seed, automatic=True):
    cluster = SimRanges(seed, layout_automatic=automatic, layout_check_interval_ms=INTERVAL_MS)
    cluster.create_topic("t", 6)
    return cluster, [Writer(cluster, "t", n) for n in range(6)]


def write_for(cluster, writers, ms):
    """Produce about 350 kB/s in total, in few large batches because each request costs CPU time."""
    until_ms = cluster.scheduler.monotonic_ms() + ms
    while cluster.scheduler.monotonic_ms() < until_ms:
        writer = cluster.rng.choice(writers)
        writer.largest = 16_000
        writer.step()
        cluster.advance(40)


def check(cluster, writers):
    cluster.controller()
    cluster.whole()
    for writer in writers:
        while writer.waiting is not None:
            writer.step()
        leader = cluster.leader("t", writer.partition)[0]
        values = cluster.read(leader, "t", writer.partition)[1]
        assert {value: values.index(value) for value in writer.acked} == writer.acked


def actions(cluster):
    answer = layout(cluster, "show", "t")
    return [(one.action, one.first, one.last) for one in answer.advice]


def test_busy_range_is_split_and_idle_ranges_are_merged():
    cluster, writers = world(71)
    assert spans(cluster, "t") == [(0, 1), (2, 3), (4, 5)]
    write_for(cluster, writers[:2], 9000)
    assert spans(cluster, "t") == [(0, 0), (1, 1), (2, 3), (4, 5)]
    assert ("split", 0, 1) not in actions(cluster)
    cluster.advance(45_000)
    assert len(spans(cluster, "t")) == 3, "the topic still has one range per node"
    cluster.advance(45_000)
    assert len(spans(cluster, "t")) == 3
    write_for(cluster, writers, 100)
    check(cluster, writers)


def test_policy_only_advises_unless_automatic_layout_is_enabled(caplog):
    cluster, writers = world(72, automatic=False)
    cluster.advance(3 * INTERVAL_MS)
    assert {action for action, *_ in actions(cluster)} == {"none"}
    with caplog.at_level(logging.WARNING, "sealog"):
        write_for(cluster, writers[:2], 6000)
        assert ("split", 0, 1) in actions(cluster)
        write_for(cluster, writers[:2], 3000)
    assert spans(cluster, "t") == [(0, 1), (2, 3), (4, 5)]
    said = [one.getMessage() for one in caplog.records if "is advised" in one.getMessage()]
    assert [one.split(" is advised")[0] for one in said] == ["t: a split of 0-1"], said


def while_a_node_is_away():
    cluster, writers = world(73)
    away = next(node for node in cluster.names if cluster.members[node].node.controller is None)
    cluster.cut_power(away)
    cluster.advance(2000)
    write_for(cluster, writers[:2], 9000)
    return cluster, writers


def test_layout_does_not_change_while_a_node_is_down():
    cluster, writers = while_a_node_is_away()
    assert spans(cluster, "t") == [(0, 1), (2, 3), (4, 5)]
    advice = layout(cluster, "show", "t").advice
    assert any("is away" in one.reason for one in advice if one.action == "split"), advice
    cluster.heal()
    write_for(cluster, writers[:2], 9000)
    assert len(spans(cluster, "t")) == 4
    check(cluster, writers)


def test_planted_policy_that_ignores_a_down_node_is_detected():
    with mock.patch.object(*fault_point("balancer.can-start-change"), return_value=True):
        cluster, _ = while_a_node_is_away()
        assert len(spans(cluster, "t")) > 3


def while_reports_are_lost(ms=12_000):
    """Keep four ranges too busy to be merged, while the controller discards their load reports."""
    cluster, writers = world(74)
    assert layout(cluster, "split", "t", at=(1,)).changed
    quiet = Policy(
        merge_bytes_per_s=POLICY.merge_bytes_per_s,
        merge_cooldown_ms=6000,
        split_bytes_per_s=1e12,
        split_flush_bytes_per_s=1e12,
    )
    with mock.patch.object(Loads, "apply", return_value=True), mock.patch.object(loads, "POLICY", quiet):
        write_for(cluster, writers, ms)
    return cluster, writers


def test_range_without_load_reports_is_not_treated_as_idle():
    cluster, writers = while_reports_are_lost()
    assert len(spans(cluster, "t")) == 4
    assert actions(cluster) == [("none", *span) for span in spans(cluster, "t")]
    assert {one.reason for one in layout(cluster, "show", "t").advice} == {UNKNOWN}
    cluster.advance(45_000)
    assert len(spans(cluster, "t")) == 3
    check(cluster, writers)


def test_planted_treatment_of_missing_reports_as_idle_is_detected():
    of = Loads.of

    def mutant(self, group, leader):
        return of(self, group, leader) or (Load(), 0)

    with mock.patch.object(Loads, "of", mutant):
        cluster, _ = while_reports_are_lost()
        assert len(spans(cluster, "t")) == 3


def one_at_a_time(seed=75):
    """Make three topics busy at once while splits are slow to finish.

    Returns the highest number of concurrent layout changes, and the number of topics that were split.
    """
    cluster = SimRanges(seed, layout_automatic=True, layout_check_interval_ms=INTERVAL_MS)
    most, writers = [0], []
    for name in ("t", "u", "v"):
        cluster.create_topic(name, 6)
        writers += [Writer(cluster, name, n) for n in range(2)]

    def count():
        for member in cluster.members.values():
            under_way = {
                one.topic for one in member.topics.ranges.values() if one.becomes and not one.retired
            }
            most[0] = max(most[0], len(under_way))
        cluster.scheduler.call_later(4, count)

    count()
    slow_until_ms = cluster.scheduler.monotonic_ms() + 6000
    has_ended = succession.has_ended

    def slowly(record, led):
        return cluster.scheduler.monotonic_ms() > slow_until_ms and has_ended(record, led)

    with mock.patch.object(succession, "has_ended", slowly):
        write_for(cluster, writers, 18_000)
    changed = sum(len(spans(cluster, name)) > 3 for name in ("t", "u", "v"))
    return most[0], changed


def test_policy_makes_one_change_at_a_time():
    most, changed = one_at_a_time()
    assert changed >= 2
    assert most == 1


def test_planted_concurrent_changes_are_detected():
    with mock.patch.object(*fault_point("balancer.can-start-change"), return_value=True):
        # Whether the topics become busy within the same check interval depends on the seed.
        assert any(one_at_a_time(seed)[0] > 1 for seed in range(75, 85))


def test_idle_topics_are_not_evaluated():
    cluster, _ = world(76)
    for number in range(20):
        cluster.create_topic(f"idle-{number}", 3)
    cluster.advance(5000)
    looked = Counter()
    decisions = fault_point("balancer.evaluate-topic").function

    def counts(self, topic):
        looked[topic.name] += 1
        return decisions(self, topic)

    said = Counter()

    def count_reports(node, group, frame):
        report = peer_message(frame)
        if isinstance(report, LoadReport):
            said["entries"] += len(report.loads)
            said["reports"] += 1
        return False

    cluster.lost = count_reports
    with mock.patch.object(*fault_point("balancer.evaluate-topic"), counts):
        cluster.advance(10 * INTERVAL_MS)
    assert not looked
    assert 0 < said["reports"] <= 22, "one for each interval, from two nodes"
    assert not said["entries"]


def policy_through_faults(seed):
    """Run an aggressive policy under faults. It must start no change while its node knows of another in progress."""
    changes = Counter()
    act = fault_point("balancer.start-change").function

    def watched(self, topic, change):
        records = list(self._topics.ranges.values())
        assert not any(one.becomes or one.target for one in records), records
        changes[change.action] += 1
        act(self, topic, change)

    settings = {"layout_automatic": True, "layout_check_interval_ms": 200}
    restless = Policy(
        split_bytes_per_s=2e3,
        split_flush_bytes_per_s=2e3,
        merge_bytes_per_s=1e3,
        split_cooldown_ms=500,
        merge_cooldown_ms=1000,
    )
    init = SimRanges.__init__

    def with_settings(self, seed, **more):
        init(self, seed, **settings | more)

    with (
        mock.patch.object(loads, "POLICY", restless),
        mock.patch.object(loads, "IDLE_BYTES_PER_S", 50),
        mock.patch.object(loads, "CHANGE_BYTES_PER_S", 100),
        mock.patch.object(*fault_point("balancer.start-change"), watched),
        mock.patch.object(SimRanges, "__init__", with_settings),
    ):
        if seed % 3 == 2:
            sim_moves.run(seed)
            return changes
        clusters = []
        counts = live_through_faults(seed, beside=lambda cluster: clusters.append(cluster) or (lambda: None))
        check_epochs(clusters[0], "t")
    return Counter(counts) + changes


@pytest.mark.parametrize("first", range(0, SEEDS, CHUNK))
def test_transactions_survive_automatic_layout_changes_under_faults(first):
    add_up(policy_through_faults, range(first, min(first + CHUNK, SEEDS)), committed=CHUNK, split=CHUNK // 2)
