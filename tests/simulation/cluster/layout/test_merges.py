"""Tests of merging ranges that live on different nodes: the placement decisions, then simulated clusters.

SEALOG_MERGE_SEEDS sets the number of random-fault seeds.
"""

from __future__ import annotations

from collections import Counter
from dataclasses import replace
from unittest import mock

import pytest

from broker.controller import layout_requests, reconciler
from broker.metadata import desired, moves, succession
from broker.metadata.next_step import Step
from broker.metadata.placement import NodeView
from broker.metadata.records import RangeRecord
from tests.simulation.cluster.harness.sim_ranges import SimRanges, Writer, write_more
from tests.simulation.cluster.harness.sim_reshapes import Reshaper, check_epochs, layout, spans
from tests.simulation.cluster.harness.sim_transactors import PARTITIONS, add_up, live_through_faults
from tests.simulation.detection import must_be_found
from tests.support.campaigns import campaign_size
from tests.support.fault_points import fault_point
from wire.errors import ErrorCode, KafkaError

SEEDS = campaign_size("SEALOG_MERGE_SEEDS", 2, soak=12)
CHUNK = 2

# Placement decisions.

NODES = [NodeView(node) for node in range(5)]


def one(first, last, *replicas, **more):
    return RangeRecord("t", b"", first, last, replicas, 0, **more)


LEFT, RIGHT = one(0, 2, 0, 1, 2), one(3, 5, 2, 3, 4)


def choose(parents, nodes, weights):
    record = desired.with_merge(parents, {node.id: node for node in nodes}, weights)[7]
    assert RangeRecord.of(record.value()) == record
    return record.merge.target.replicas


def test_merge_chooses_the_nodes_that_need_the_least_copying():
    parents = {7: LEFT, 8: RIGHT}
    assert choose(parents, NODES, {7: 100, 8: 10}) == (0, 1, 2)
    assert choose(parents, NODES, {7: 10, 8: 100}) == (2, 3, 4)
    three = parents | {9: one(6, 8, 2, 3, 4)}
    assert choose(three, NODES, {7: 100, 8: 60, 9: 60}) == (2, 3, 4)


@pytest.mark.parametrize(
    ("state", "parents", "home"),
    [
        ("away", {7: LEFT, 8: RIGHT}, (2, 3, 4)),
        ("draining", {7: LEFT, 8: RIGHT}, (2, 3, 4)),
        ("leaving", {7: LEFT, 8: RIGHT}, (2, 3, 4)),
        ("up", {7: LEFT, 8: replace(RIGHT, left=(1,))}, (2, 3, 4)),
        ("up", {7: replace(LEFT, replicas=(0, 1)), 8: RIGHT}, (2, 3, 4)),
        ("up", {7: LEFT, 8: RIGHT}, (0, 1, 2)),
    ],
)
def test_merge_avoids_unsuitable_nodes(state, parents, home):
    nodes = [replace(NODES[0], state=state), *NODES[1:]]
    assert choose(parents, nodes, {7: 100, 8: 10}) == home


def test_merge_fails_when_no_set_of_nodes_is_suitable():
    nodes = [*NODES[:2], replace(NODES[2], state="draining"), *NODES[3:]]
    with pytest.raises(KafkaError, match="node 2 is draining"):
        choose({7: LEFT, 8: RIGHT}, nodes, {7: 1, 8: 1})
    with pytest.raises(KafkaError, match="node 4 was removed"):
        choose({7: one(0, 2, 0, 1, 4), 8: RIGHT}, NODES[:4], {7: 1, 8: 1})


# Simulated clusters.


def world(seed, nodes=3, factor=2, partitions=3, **config):
    cluster = SimRanges(seed, nodes=nodes, **config)
    cluster.create_topic("t", partitions, factor)
    writers = [Writer(cluster, "t", n) for n in range(partitions)]
    write_more(writers, 5)
    return cluster, writers


def check(cluster, writers):
    cluster.controller()
    cluster.whole()
    for writer in writers:
        while writer.waiting is not None:
            writer.step()
        error = values = None
        while error is not ErrorCode.none:
            leader = cluster.leader("t", writer.partition)[0]
            if leader in cluster.members:
                error, values, _ = cluster.read(leader, "t", writer.partition)
            cluster.advance(20)
        assert {value: values.index(value) for value in writer.acked} == writer.acked


def records(cluster):
    """Return the topic's live ranges from the most up-to-date node."""
    member = max(cluster.members.values(), key=lambda one: one.metadata.replicated.applied_lsn)
    return {
        group: record
        for group, record in member.topics.ranges.items()
        if record.topic == "t" and not record.retired
    }


def homes(cluster):
    return {tuple(sorted(record.replicas)) for record in records(cluster).values()}


def on_record(cluster):
    return next((record.merge for record in records(cluster).values() if record.merge), None)


def given_up(cluster):
    return max(record.failed_merge for record in records(cluster).values())


def ask(cluster, first, last):
    """Request a merge from the current controller. Return a list that will receive the result."""
    answers = []
    controller = cluster.controller().node.controller
    controller.layouts.merge(controller.topics.get("t"), first, last, answers.append)
    return answers


@pytest.mark.parametrize(("nodes", "factor", "partitions"), [(3, 2, 3), (3, 1, 3), (5, 3, 6)])
def test_ranges_on_different_nodes_are_merged(nodes, factor, partitions):
    cluster, writers = world(81, nodes, factor, partitions)
    assert len(homes(cluster)) > 1
    answer = layout(cluster, "merge", "t", first=0, last=partitions - 1)
    assert (answer.error, answer.changed, answer.ranges) == (0, True, ((0, partitions - 1),)), answer
    assert len(homes(cluster)) == 1
    assert on_record(cluster) is None
    write_more(writers, 2)
    check(cluster, writers)
    answer = layout(cluster, "merge", "t", first=0, last=partitions - 1)
    assert (answer.error, answer.changed) == (0, False), answer
    assert layout(cluster, "split", "t", at=(1,)).changed
    for node in cluster.names:
        cluster.cut_power(node)
    cluster.heal()
    check(cluster, writers)
    write_more(writers, 1)


def fewest_moves(seed):
    """Run a merge. Return (membership changes made, changes needed, lowest replica count seen)."""
    cluster, writers = world(seed, 5, 3, 6)
    before = records(cluster)
    targets = Counter()
    answers = ask(cluster, 0, 5)
    cluster.run_until(lambda: on_record(cluster) is not None)
    home = set(on_record(cluster).target.replicas)
    needed = sum(2 * len(home - set(record.replicas)) for record in before.values())
    least = {}

    def look():
        for group, record in records(cluster).items():
            if group in before:
                targets[group] = record.step - before[group].step
                least[group] = min(len(record.replicas), least.get(group, 9))
        cluster.scheduler.call_later(5, look)

    look()
    cluster.run_until(lambda: answers, max_ms=200_000)
    assert answers[0].changed, answers
    check(cluster, writers)
    return sum(targets.values()), needed, min(least.values())


def test_merge_makes_the_fewest_moves_and_keeps_the_replication_factor():
    made, needed, least = fewest_moves(82)
    assert made == needed > 0
    assert least == 3


def test_planted_removal_before_addition_is_detected():
    start_move = fault_point("reconciler.start-move").function

    def mutant(self, wanted, report):
        surplus = set(self.record.replicas) - set(wanted.target.replicas)
        if surplus and len(self.record.replicas) > 1:
            return Step("", {self.group: moves.started(self.record, min(surplus))})
        return start_move(self, wanted, report)

    with mock.patch.object(*fault_point("reconciler.start-move"), mutant):
        assert fewest_moves(82)[2] < 3


def over_a_change_of_controllers(seed):
    cluster, writers = world(seed, 5, 3, 6)
    answers = ask(cluster, 0, 5)
    cluster.run_until(lambda: any(record.target for record in records(cluster).values()))
    node = cluster.controller().node_id
    cluster.cut_power(node)
    cluster.run_until(lambda: sum(one.node.controller is not None for one in cluster.members.values()) == 1)
    assert not answers
    assert len(spans(cluster, "t")) > 1
    cluster.heal()
    cluster.run_until(lambda: len(spans(cluster, "t")) == 1, max_ms=100_000)
    check(cluster, writers)
    write_more(writers, 1)


@pytest.mark.parametrize("seed", range(83, 87))
def test_next_controller_continues_the_merge(seed):
    over_a_change_of_controllers(seed)


def test_merge_continues_after_a_power_cut_of_all_nodes():
    cluster, writers = world(94, 5, 3, 6)
    ask(cluster, 0, 5)
    cluster.run_until(lambda: any(record.target for record in records(cluster).values()))
    for node in cluster.names:
        cluster.cut_power(node)
    cluster.heal()
    cluster.controller()
    cluster.run_until(lambda: len(spans(cluster, "t")) == 1, max_ms=100_000)
    check(cluster, writers)
    assert on_record(cluster) is None


def test_merge_is_abandoned_when_the_disk_of_a_target_node_is_full():
    cluster, writers = world(95, 5, 3, 6)
    with mock.patch.object(reconciler, "MAX_REQUESTED_COPIES", 0):
        answers = ask(cluster, 0, 5)
        node = next_new_node(cluster)
        free_bytes, cluster.disks[node].free_bytes = cluster.disks[node].free_bytes, 0
        cluster.run_until(lambda: answers)
    assert answers[0].message == f"the merge was given up: the disk of node {node} is full"
    cluster.disks[node].free_bytes = free_bytes
    check(cluster, writers)


def next_new_node(cluster):
    """Wait until the merge has begun, and return a node, other than the controller, that it has yet to copy to."""
    cluster.run_until(lambda: on_record(cluster))
    home = set(on_record(cluster).target.replicas) - {cluster.controller().node_id}
    return max(node for one in records(cluster).values() for node in home - one.holders)


def test_merge_is_abandoned_without_data_loss_when_a_target_node_dies():
    cluster, writers = world(88, 5, 3, 6, dead_node_timeout_ms=5_000)
    before = spans(cluster, "t")
    answers = ask(cluster, 0, 5)
    gone = next_new_node(cluster)
    cluster.cut_power(gone)
    shown = layout(cluster, "show", "t").progress
    assert any("merge of 0-5 to nodes" in line for line in shown), shown
    cluster.run_until(lambda: answers, max_ms=100_000)
    # The caller gets a timeout with the merge's progress, or learns that the merge was abandoned.
    assert answers[0].code in (ErrorCode.request_timed_out, ErrorCode.invalid_replica_assignment), answers
    cluster.run_until(lambda: given_up(cluster), max_ms=100_000)
    assert given_up(cluster) == f"node {gone} is dead"
    assert f"a merge was given up: node {gone} is dead" in layout(cluster, "show", "t").progress
    assert spans(cluster, "t") == before
    cluster.heal()
    cluster.run_until(lambda: not cluster.controller().view.down_nodes())
    check(cluster, writers)
    write_more(writers, 1)
    # Placement removes the surplus replicas.
    cluster.run_until(
        lambda: all(len(one.replicas) == 3 and not one.target for one in records(cluster).values()),
        max_ms=100_000,
    )
    cluster.run_until(lambda: getattr(layout(cluster, "merge", "t", first=0, last=5), "changed", False))
    assert on_record(cluster) is None
    check(cluster, writers)


def test_merge_survives_the_restart_of_a_target_node():
    cluster, writers = world(89, 5, 3, 6)
    answers = ask(cluster, 0, 5)
    cluster.run_until(lambda: any(record.target for record in records(cluster).values()))
    node = next(node for node in on_record(cluster).target.replicas if node != cluster.controller().node_id)
    cluster.cut_power(node)
    cluster.advance(5000)
    cluster.heal()
    cluster.run_until(lambda: answers, max_ms=100_000)
    assert getattr(answers[0], "changed", False), answers
    check(cluster, writers)


def test_conflicting_split_cancels_the_merge():
    cluster, writers = world(90, 5, 3, 6)
    before = spans(cluster, "t")
    answers = ask(cluster, 0, 5)
    cluster.run_until(lambda: any(record.target for record in records(cluster).values()))
    answer = layout(cluster, "split", "t", at=(before[1][0],))
    assert (answer.error, answer.changed) == (0, False), answer
    cluster.run_until(lambda: answers)
    assert answers[0].code is ErrorCode.invalid_replica_assignment
    assert "a split at" in answers[0].message
    assert spans(cluster, "t") == before
    check(cluster, writers)
    answer = layout(cluster, "merge", "t", first=0, last=before[1][1])
    assert (answer.error, answer.changed) == (0, True), answer
    assert on_record(cluster) is None
    check(cluster, writers)


def test_draining_a_target_node_cancels_the_merge():
    cluster, writers = world(91, 5, 3, 6)
    answers = ask(cluster, 0, 5)
    cluster.run_until(lambda: any(record.target for record in records(cluster).values()))
    node = on_record(cluster).target.replicas[0]
    cluster.drain(node)
    cluster.run_until(lambda: answers)
    assert answers[0].message == f"the merge was given up: node {node} is draining"
    cluster.run_until(
        lambda: all(node not in one.holders for one in records(cluster).values()), max_ms=200_000
    )
    check(cluster, writers)


def test_deleting_the_topic_cancels_the_merge():
    cluster, _ = world(92, 5, 3, 6)
    answers = ask(cluster, 0, 5)
    cluster.run_until(lambda: any(record.target for record in records(cluster).values()))
    controller = cluster.controller().node.controller
    controller.topics.delete(controller.topics.get("t"), lambda error: None)
    cluster.run_until(lambda: answers)
    assert answers[0].code is ErrorCode.unknown_topic_or_partition
    cluster.run_until(lambda: on_record(cluster) is None)


def test_merge_request_that_times_out_reports_progress():
    with mock.patch.object(layout_requests, "TIMEOUT_MS", 30):
        cluster, _ = world(93, 5, 3, 6)
        answer = layout(cluster, "merge", "t", first=0, last=5)
        assert answer.error == ErrorCode.request_timed_out, answer
        assert "merge of 0-5 to nodes" in answer.message, answer
        cluster.run_until(lambda: len(spans(cluster, "t")) == 1, max_ms=100_000)


def merge_through_faults(seed):
    """Run random splits and merges under faults, on five nodes so that ranges have different replica sets."""
    reshapers = []

    def beside(cluster):
        reshapers.append(Reshaper(cluster, "t", len(PARTITIONS), cluster.rng.choice((1000, 4000, 10_000))))
        return reshapers[0].end

    with (
        mock.patch.object(desired, "without_merge", wraps=desired.without_merge) as abandoned,
        mock.patch.object(desired, "Desired", wraps=desired.Desired) as created,
    ):
        counts = live_through_faults(seed, beside=beside, nodes=5)
    check_epochs(reshapers[0].cluster, "t")
    begun = sum(call.args[0] == "merge" for call in created.call_args_list)
    return Counter(counts) + Counter(begun=begun, abandoned=abandoned.call_count, changes=reshapers[0].done)


@pytest.mark.parametrize("first", range(0, SEEDS, CHUNK))
def test_transactions_survive_cross_node_merges_under_faults(first):
    add_up(merge_through_faults, range(first, min(first + CHUNK, SEEDS)), committed=CHUNK, begun=1)


def merges_where_they_are():
    """Planted fault: ranges are merged before their replicas are on the same nodes."""
    return mock.patch.object(succession, "same_members", return_value=True)


def merge_and_check():
    cluster, writers = world(81, 3, 1, 3)
    answers = ask(cluster, 0, 2)
    cluster.run_until(lambda: answers, max_ms=10_000)
    assert answers[0].changed
    cluster.advance(1000)
    assert on_record(cluster) is None, "the merge is still on record"
    cluster.run_until(lambda: cluster.leader("t", 0)[0] >= 0, max_ms=5000)
    check(cluster, writers)


def test_merge_scenario_passes_without_a_planted_fault():
    merge_and_check()


def test_planted_fault_is_detected():
    must_be_found(lambda seed: merge_and_check(), merges_where_they_are, 0, 1)
