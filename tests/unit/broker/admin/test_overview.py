"""Merging the nodes' reports, and how `sealog cluster status` draws the result."""

from __future__ import annotations

from typing import Any

from broker.admin.overview import merge
from broker.cli.cluster_render import draw
from wire.admin.cluster import Node, Range
from wire.admin.inspection import NodeStatus, Problem, Throughput

NODES = (
    Node(id=1, address="a:1", rack="r"),
    Node(id=2, address="b:1", state="DRAINING"),
    Node(id=3, address="c:1"),
)


def report(node_id: int, **fields: Any) -> NodeStatus:
    numbers = (
        "now_ms",
        "started_ms",
        "connections",
        "disk_total_bytes",
        "disk_free_bytes",
        "topics",
        "partitions",
    )
    defaults = dict.fromkeys((*numbers, "open_transactions"), 0) | dict.fromkeys(
        ("ranges", "problems", "throughput"), ()
    )
    defaults |= {"cluster_id": "abc", "controller": 2, "phase": "serving", "ready": True, "nodes": NODES}
    return NodeStatus(node_id=node_id, **defaults | fields)


def test_each_range_is_shown_as_its_leader_sees_it_and_a_silent_node_is_a_problem() -> None:
    led_by_1 = Range(name="metadata", replicas=(1, 2, 3), leader=1, epoch=4, lag={3: 1_234}, out_of_sync=(3,))
    led_by_2 = Range(name="t 0-3", replicas=(1, 2), leader=2, epoch=9, learners=(3,), lag={3: 7})
    stale = Range(name="t 0-3", replicas=(1, 2, 3), leader=1, epoch=8)
    hearsay = Range(name="metadata", replicas=(1, 2, 3), leader=1, epoch=4)
    lines = draw(merge({2: report(2, ranges=(hearsay, led_by_2)), 1: report(1, ranges=(led_by_1, stale))}))
    assert [" ".join(line.split()) for line in lines if line][:-1] == [
        "cluster abc is degraded: 3 nodes, 2 ranges, the controller is node 2",
        "node address rack state since leads holds behind",
        "1 a:1 r up - 1 2 0",
        "2 b:1 - draining - 1 2 0",
        "3 c:1 - unreachable - 0 2 1,241",
        "range epoch 1 2 3",
        "metadata 4 ● ○ ◐ node 3 is 1,234 behind",
        "t 0-3 9 ○ ● ◌ node 3 is 7 behind",
        "● leader ○ follower ◐ out of sync ◌ learner",
        "warning: node 3 does not answer at its client address [node_unreachable]",
    ]


def test_a_problem_that_all_nodes_see_is_listed_once_and_its_range_comes_first() -> None:
    def seen_by(node: int) -> NodeStatus:
        problem = Problem(
            kind="range_leaderless",
            severity="critical",
            subject="zz",
            message="m",
            node=node,
            since_ms=9 - node,
        )
        healthy = [Range(name=f"t {number:02}", replicas=(1,), leader=1, epoch=1) for number in range(40)]
        return report(
            node, problems=(problem,), ranges=(*healthy, Range(name="zz", replicas=(1,), leader=-1, epoch=1))
        )

    overview = merge({node: seen_by(node) for node in (1, 2, 3)})
    assert (overview.health, [one.since_ms for one in overview.problems]) == ("critical", [6])
    short = draw(overview)
    assert short[8].split() == ["zz", "1", "○", "no", "leader"]
    assert "... and 11 more (--all)" in short
    assert len(draw(overview, every_range=True)) == len(short) + 10


def test_throughput_is_summed_although_nodes_sample_at_different_moments() -> None:
    def history(offset_ms: int, rate: int) -> tuple[Throughput, ...]:
        return tuple(Throughput(time_ms=offset_ms + 2_000 * step, bytes_in=rate) for step in range(5, 10))

    overview = merge({1: report(1, throughput=history(100, 1)), 2: report(2, throughput=history(1_900, 10))})
    assert [one.bytes_in for one in overview.throughput] == [11] * 5
