"""Idle ranges cost a cluster node nothing, and creating or deleting a topic does not depend on how many exist.

Work is measured in executed lines of code, so the results do not depend on the machine.
"""

from __future__ import annotations

import sys
from collections import Counter
from contextlib import contextmanager
from dataclasses import replace
from itertools import pairwise
from pathlib import Path
from unittest import mock

import pytest

import broker
from broker.controller import reconciler
from broker.health import monitor
from broker.metadata.records import put_range
from broker.replicas import range_summaries
from broker.replicas.retention import cleanup
from tests.simulation.cluster.harness.sim_ranges import (
    Operator,
    SimRanges,
    Writer,
    topic_leaderships,
    topic_ranges,
    write_more,
)
from wire.errors import ErrorCode

ROOT = Path(broker.__file__).parent.parent
TOPICS = 30
WINDOW_MS = 12_000
"""A multiple of the periods of the node's timers, and longer than the scrubber's pause."""


@contextmanager
def counting_lines(*packages):
    """Yield a counter of the lines that run in these packages, by function."""
    lines = Counter()
    prefixes = tuple(str(ROOT / package) for package in packages)

    def count(frame, event, argument):
        lines[frame.f_code.co_qualname] += event == "line"
        return count

    before = sys.gettrace()
    sys.settrace(lambda frame, *_: count if frame.f_code.co_filename.startswith(prefixes) else None)
    try:
        yield lines
    finally:
        sys.settrace(before)


def grown(few, many):
    """Return the functions whose line counts have grown by as much as one loop over the topics would add."""
    return {name: count for name, count in (many - few).items() if count >= TOPICS}


def create_topics(cluster, names):
    for name in names:
        assert cluster.create_topic(name, 3).error_code is ErrorCode.none


def terms(cluster):
    return {
        (node, number): group.raft.term
        for node, member in cluster.members.items()
        for number, group in member.host.groups.items()
    }


def wait_until_quiescent(cluster):
    """Wait until only the metadata group is awake."""
    cluster.run_until(lambda: all(member.host.awake_groups == 1 for member in cluster.members.values()))


def idle_lines(cluster):
    wait_until_quiescent(cluster)
    cluster.advance(WINDOW_MS)
    for member in cluster.members.values():
        member.monitor.check()
    with counting_lines("broker", "storage") as lines:
        cluster.advance(WINDOW_MS)
        for member in cluster.members.values():
            member.monitor.check()
    return lines


def test_idle_ranges_cause_no_work_and_no_elections():
    cluster = SimRanges(
        1, compaction_interval_ms=2_000, layout_check_interval_ms=2_000, scrub_bytes_per_second=1 << 30
    )
    create_topics(cluster, ["first"])
    few = idle_lines(cluster)
    create_topics(cluster, [f"topic-{number}" for number in range(TOPICS)])
    write_more([Writer(cluster, "topic-0", 0)], 60)
    cluster.whole()
    cluster.advance(2 * WINDOW_MS)  # The measured load of that range decays.
    elected = terms(cluster)
    many = idle_lines(cluster)
    assert grown(few, many) == {}
    assert terms(cluster) == elected
    assert [len(topic_leaderships(member)) for member in cluster.members.values()] == [TOPICS + 1] * 3


def test_the_work_for_one_topic_does_not_grow_with_the_number_of_topics():
    cluster = SimRanges(2)
    create_topics(cluster, ["first"])

    def create_and_delete():
        wait_until_quiescent(cluster)
        controller = cluster.controller().node.controller
        results = []
        cluster.controller().view.summaries.usage()  # Earlier changes are not to be counted.
        with counting_lines("broker", "txn") as lines:
            controller.topics.create("measured", 3, {}, results.append)
        cluster.run_until(lambda: results)
        with counting_lines("broker", "txn") as more_lines:
            controller.topics.delete(results[0], results.append)
        cluster.run_until(lambda: len(results) == 2)
        return lines + more_lines

    few = create_and_delete()
    create_topics(cluster, [f"topic-{number}" for number in range(TOPICS)])
    assert grown(few, create_and_delete()) == {}


def test_summaries_are_recomputed_in_steps_when_all_ranges_change_at_once(monkeypatch):
    monkeypatch.setattr(range_summaries, "REFRESH_STEP", 4, raising=False)
    cluster = SimRanges(3)
    create_topics(cluster, [f"topic-{number}" for number in range(6)])
    wait_until_quiescent(cluster)
    cluster.advance(2_000)
    member = cluster.controller()
    summarize, steps = member.view.summaries._summarize, [0]

    def counted(group):
        if not steps[-1]:
            cluster.scheduler.call_soon(steps.append, 0)
        steps[-1] += 1
        return summarize(group)

    member.view.summaries._summarize = counted
    for group in member.topics.ranges:
        member.replica_manager.changes.note(group)
    cluster.advance(2_000)
    assert sum(steps) >= len(member.topics.ranges)
    assert max(steps) <= 2 * 4 + 1, "a query adds the metadata group to the last step"


def lines_per_iteration(cluster, condition):
    """Run until `condition` holds, and return the lines that each event-loop iteration has run in `broker`."""
    totals = [0]
    with counting_lines("broker") as lines:
        cluster.run_until(lambda: totals.append(lines.total()) or condition())
    return [after - before for before, after in pairwise(totals)]


def test_the_health_check_after_a_node_failure_is_spread_over_iterations(monkeypatch):
    for module in (range_summaries, monitor):
        monkeypatch.setattr(module, "REFRESH_STEP", 4, raising=False)
    cluster = SimRanges(3, dead_node_timeout_ms=1_000)
    create_topics(cluster, [f"topic-{number}" for number in range(TOPICS)])
    member = cluster.controller()
    cluster.cut_power((member.node_id + 1) % 3)
    cluster.run_until(lambda: any(one.dead for one in member.node.controller.registry.all().values()))
    wait_until_quiescent(cluster)
    for group in member.topics.ranges:
        member.replica_manager.changes.note(group)
    member.monitor.start(lambda: (-1, -1), int)
    lines = lines_per_iteration(cluster, lambda: member.monitor.problems.active)
    assert max(lines) < 40 * len(member.topics.ranges), "a check in one step takes about 170 lines per range"
    kinds = Counter(one.kind for one in member.monitor.problems.active)
    assert kinds == {"node_unreachable": 1, "range_under_replicated": len(member.replica_manager.led()) + 1}


def test_the_cleaner_examines_changed_ranges_in_steps(monkeypatch):
    monkeypatch.setattr(cleanup, "RANGES_PER_ITERATION", 4)
    cluster = SimRanges(3)
    create_topics(cluster, [f"topic-{number}" for number in range(6)])
    member = cluster.controller()
    with mock.patch.object(member.cleanup, "_may_need_job", return_value=True) as examined:
        member.cleanup._cleanable_logs()
        assert examined.call_count <= 4
        cluster.scheduler.run_ready()
        assert len(member.cleanup._cleanable_logs()) == len(topic_ranges(member))


def test_ranges_that_wait_for_a_former_replica_cost_the_controller_little():
    """A dead node is a former replica of every range that it held, until it returns or is removed."""
    cluster = SimRanges(4)
    member = cluster.controller()
    down = (member.node_id + 1) % 3
    cluster.cut_power(down)
    cluster.run_until(member.view.down_nodes)
    cluster.create_topic("t", 3, factor=2)
    controller = member.node.controller
    ranges = topic_ranges(member)
    controller.store.apply([put_range(group, replace(one, left=(down,))) for group, one in ranges.items()])
    cluster.run_until(lambda: member.topics.unfinished == set(ranges))
    cluster.advance(5_000)
    with counting_lines("broker") as lines:
        cluster.advance(5_000)
    assert member.topics.unfinished == set(ranges)
    assert not lines["next_step"]


def test_a_pass_advances_only_some_of_many_reassignments(monkeypatch):
    monkeypatch.setattr(reconciler, "RANGES_PER_PASS", 2)
    cluster = SimRanges(5)
    names = [f"topic-{number}" for number in range(5)]
    for name in names:
        cluster.create_topic(name, 1, factor=1)
    member = cluster.controller()
    placement = member.node.controller.layouts
    for name in names:
        placement.reassign(member.topics.get(name), {0: (0, 1)}, lambda error: None)
    with mock.patch.object(reconciler, "next_step", wraps=reconciler.next_step) as visited:
        cluster.run_until(lambda: visited.called)
    assert visited.call_count <= 2
    cluster.run_until(lambda: not member.topics.unfinished)
    assert {one.replicas for one in topic_ranges(member).values()} == {(0, 1)}


def outdated_summaries(cluster):
    """Return (node, summary) for each cached summary that differs from a newly computed one."""
    found = []
    for node, member in cluster.members.items():
        member.view.summaries.statuses()
        cached = member.view.summaries._summaries
        groups = cached.keys() | member.topics.ranges.keys()
        found += [
            (node, cached.get(group)) for group in groups if cached.get(group) != member.view.summarize(group)
        ]
    return found


@pytest.mark.parametrize("seed", range(2))
def test_cached_summaries_follow_failures_splits_moves_and_deletions(seed):
    cluster = SimRanges(seed)
    cluster.create_topic("t", 6)
    create_topics(cluster, ["deleted"])
    operator = Operator(cluster)

    def watch(duration_ms):
        """No summary may stay outdated for longer than a heartbeat interval."""
        for _ in range(duration_ms // 50):
            operator.step()
            outdated = outdated_summaries(cluster)
            cluster.advance(50)
            assert [one for one in outdated_summaries(cluster) if one in outdated] == []

    watch(300)
    cluster.cut_power(seed)
    watch(1_000)
    cluster.start(seed)
    watch(1_000)
    controller = cluster.controller().node.controller
    controller.layouts.split(controller.topics.get("t"), [1], lambda result: None)
    controller.topics.delete(controller.topics.get("deleted"), lambda error: None)
    watch(1_000)
    cluster.come(3, (0, 1, 2))
    operator.wants("add", 3)
    watch(5_000)
    assert len(cluster.members[3].topics.get("t").groups) == 4
    assert cluster.members[3].replica_manager.hosted
    cluster.isolate(2)
    watch(1_000)
