"""Tests of merging ranges that live on different nodes: the placement decisions, then simulated clusters.

SEALOG_MERGE_SEEDS sets the number of random-fault seeds.
"""

from __future__ import annotations

from collections import Counter
from dataclasses import replace
from unittest import mock

import pytest

from broker.controller import merges, merging, split_merge
from broker.controller.merges import MergeRecord, PlacementError
from broker.controller.merging import NODE_DOWN_TIMEOUT_MS, Merging
from broker.controller.replica_moves import ReplicaMoves
from broker.metadata.placement import AddReplica, NodeView, RemoveReplica
from broker.metadata.records import RangeRecord
from tests.simulation.cluster.harness.sim_ranges import SimRanges, Writer, write_more
from tests.simulation.cluster.harness.sim_reshapes import Reshaper, check_epochs, layout, spans
from tests.simulation.cluster.harness.sim_transactors import PARTITIONS, add_up, live_through_faults
from tests.simulation.detection import must_be_found
from tests.support.campaigns import campaign_size
from tests.support.fault_points import fault_point
from txn import keys
from wire.errors import ErrorCode

SEEDS = campaign_size("SEALOG_MERGE_SEEDS", 2, soak=12)
CHUNK = 2

# Placement decisions.

NODES = [NodeView(node) for node in range(5)]
UP = {0, 1, 2, 3, 4}


def one(first, last, *replicas, **more):
    return RangeRecord("t", b"", first, last, replicas, 0, **more)


LEFT, RIGHT = one(0, 2, 0, 1, 2), one(3, 5, 2, 3, 4)
MERGE = MergeRecord(b"", 0, 5, (0, 1, 2))


def test_merge_chooses_the_nodes_that_need_the_least_copying():
    parents = {7: LEFT, 8: RIGHT}
    assert merges.choose(parents, NODES, {7: 100, 8: 10}.__getitem__) == (0, 1, 2)
    assert merges.choose(parents, NODES, {7: 10, 8: 100}.__getitem__) == (2, 3, 4)
    three = parents | {9: one(6, 8, 2, 3, 4)}
    assert merges.choose(three, NODES, {7: 100, 8: 60, 9: 60}.__getitem__) == (2, 3, 4)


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
    assert merges.choose(parents, nodes, {7: 100, 8: 10}.__getitem__) == home


def test_merge_fails_when_no_set_of_nodes_is_suitable():
    nodes = [*NODES[:2], replace(NODES[2], state="draining"), *NODES[3:]]
    with pytest.raises(PlacementError, match="node 2 is draining"):
        merges.choose({7: LEFT, 8: RIGHT}, nodes, {7: 1, 8: 1}.__getitem__)
    with pytest.raises(PlacementError, match="node 4 is no longer a member"):
        merges.choose({7: one(0, 2, 0, 1, 4), 8: RIGHT}, NODES[:4], {7: 1, 8: 1}.__getitem__)


def moves(record, up=UP, room=4):
    return [move for _, move in merges.next_moves(MERGE, {7: LEFT, 8: record}, up, room)]


def steps(record):
    """Apply moves until the ranges are on the same nodes. Return N for each added node N, and -N for each removed
    one.
    """
    found = []
    while not merges.are_together(MERGE, {7: LEFT, 8: record}):
        (move,) = moves(record)
        if isinstance(move, AddReplica):
            record = replace(record, replicas=(*record.replicas, move.node))
            found.append(move.node)
        else:
            record = replace(record, replicas=tuple(n for n in record.replicas if n != move.node))
            found.append(-move.node)
        assert len(record.replicas) >= 3
        assert len(record.replicas) <= 4
    return found


def test_new_replica_is_added_before_an_old_one_is_removed():
    assert steps(RIGHT) == [0, -3, 1, -4]
    assert steps(one(3, 5, 0, 1, 3)) == [2, -3]
    assert steps(one(3, 5, 0, 1)) == [2]
    assert steps(one(3, 5, 0, 1, 2, 3)) == [-3]
    assert moves(replace(RIGHT, target=(2, 3, 4, 0))) == [], "one at a time"
    assert moves(RIGHT, room=0) == []
    assert moves(RIGHT, up={1, 2, 3, 4}) == [], "it waits for node 0"
    assert moves(replace(RIGHT, left=(0,))) == [], "until all know that it had left"


def test_unreachable_replica_is_removed_first_and_a_move_to_it_is_cancelled():
    four = one(3, 5, 0, 2, 3, 4)
    assert moves(four, up={0, 1, 2, 3}) == [RemoveReplica("t 3-5", 4, "")]
    assert moves(four, up={0, 2}) == [RemoveReplica("t 3-5", 3, "")]
    assert moves(four, up={0}) == [], "the rest had no majority"
    coming = replace(RIGHT, target=(2, 3, 4, 0))
    assert moves(coming, up={1, 2, 3, 4}, room=0) == [RemoveReplica("t 3-5", 0, "")]


def test_progress_text_and_record_round_trip():
    parents = {7: LEFT, 8: replace(RIGHT, target=(2, 3, 4, 0))}
    assert merges.progress(MERGE, parents) == (
        "merge of 0-5: replicas move to nodes 0, 1, 2: 0-2 is there; 3-5 on 2, 3, 4, 0 is coming"
    )
    going = {7: LEFT, 8: replace(RIGHT, replicas=(2, 3, 4, 0), target=(2, 4, 0))}
    assert merges.progress(MERGE, going).endswith("3-5 on 0, 2, 3, 4, 3 is going")
    assert merges.progress(replace(MERGE, given_up="so"), parents) == "merge of 0-5: given up: so"
    assert MergeRecord.of(MERGE.value()) == MERGE


# Simulated clusters.


def world(seed, nodes=3, factor=2, partitions=3):
    cluster = SimRanges(seed, nodes=nodes)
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
    found = cluster.controller().metadata.view.get(keys.merge("t"))
    return MergeRecord.of(found.value) if found is not None else None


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


def fewest_moves(seed, *, may_time_out=False):
    """Run a merge. Return (membership changes made, changes needed, lowest replica count seen)."""
    cluster, writers = world(seed, 5, 3, 6)
    before = records(cluster)
    targets = Counter()
    answers = ask(cluster, 0, 5)
    cluster.run_until(lambda: on_record(cluster) is not None)
    home = set(on_record(cluster).nodes)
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
    if not (may_time_out and getattr(answers[0], "code", None) is ErrorCode.request_timed_out):
        assert answers[0].changed, answers
        check(cluster, writers)
    return sum(targets.values()), needed, min(least.values())


def test_merge_makes_the_fewest_moves_and_keeps_the_replication_factor():
    made, needed, least = fewest_moves(82)
    assert made == needed > 0
    assert least == 3


def test_planted_rebalancing_during_a_merge_is_detected():
    with mock.patch.object(Merging, "groups", return_value=set()):
        # Placement may undo the merge's moves for ever.
        made, needed, _ = fewest_moves(82, may_time_out=True)
    assert made > needed


def test_planted_removal_before_addition_is_detected():
    def mutant(merge, record, up):
        if record.target:
            return None
        for node in record.replicas:
            if node not in merge.nodes and len(record.replicas) > 1:
                return RemoveReplica("", node, "")
        missing = [node for node in merge.nodes if node not in record.replicas]
        return AddReplica("", missing[0], "") if missing else None

    with mock.patch.object(*fault_point("merge.next-move"), mutant):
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


def test_merge_is_abandoned_when_no_move_progresses():
    with (
        mock.patch.object(merging, "STEP_TIMEOUT_MS", 8000),
        mock.patch.object(ReplicaMoves, "order", return_value=None),
    ):
        cluster, writers = world(95, 5, 3, 6)
        answers = ask(cluster, 0, 5)
        cluster.advance(7000)
        assert not answers
        cluster.run_until(lambda: answers)
    assert answers[0].message == "the merge was given up: no replica move has progressed for too long"
    check(cluster, writers)


def test_planted_merge_known_only_to_the_first_controller_is_detected():
    begin, look, begun = Merging.begin, Merging.reconcile, set()

    def begins(self, *more):
        begin(self, *more)
        begun.add(self)

    with (
        mock.patch.object(Merging, "begin", begins),
        mock.patch.object(Merging, "reconcile", lambda self: look(self) if self in begun else []),
        pytest.raises(AssertionError, match="never came true"),
    ):
        over_a_change_of_controllers(83)


def test_merge_is_abandoned_without_data_loss_when_a_target_node_dies():
    cluster, writers = world(88, 5, 3, 6)
    before = spans(cluster, "t")
    answers = ask(cluster, 0, 5)
    cluster.run_until(lambda: any(record.target for record in records(cluster).values()))
    home = on_record(cluster).nodes
    gone = next(node for node in home if node != cluster.controller().node_id)
    cluster.cut_power(gone)
    shown = layout(cluster, "show", "t").progress
    assert any(line.startswith("merge of 0-5: replicas move to nodes") for line in shown), shown
    cluster.run_until(lambda: answers, max_ms=100_000)
    # The caller gets a timeout with the merge's progress, or learns that the merge was abandoned.
    assert answers[0].code in (ErrorCode.request_timed_out, ErrorCode.invalid_replica_assignment), answers
    cluster.run_until(lambda: on_record(cluster).given_up, max_ms=100_000)
    assert on_record(cluster).given_up == f"node {gone} is away"
    assert layout(cluster, "show", "t").progress == (f"merge of 0-5: given up: node {gone} is away",)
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


def test_planted_merge_that_waits_forever_is_detected():
    cluster, _ = world(88, 5, 3, 6)
    ask(cluster, 0, 5)
    cluster.run_until(lambda: any(record.target for record in records(cluster).values()))
    gone = next(node for node in on_record(cluster).nodes if node != cluster.controller().node_id)
    cluster.cut_power(gone)
    with mock.patch.object(merges, "unfit", return_value=""):
        cluster.advance(2 * NODE_DOWN_TIMEOUT_MS)
        assert not on_record(cluster).given_up
    cluster.run_until(lambda: on_record(cluster).given_up)


def test_merge_survives_the_restart_of_a_target_node():
    cluster, writers = world(89, 5, 3, 6)
    answers = ask(cluster, 0, 5)
    cluster.run_until(lambda: any(record.target for record in records(cluster).values()))
    node = next(node for node in on_record(cluster).nodes if node != cluster.controller().node_id)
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
    node = on_record(cluster).nodes[0]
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
    with mock.patch.object(split_merge, "TIMEOUT_MS", 300):
        cluster, _ = world(93, 5, 3, 6)
        answer = layout(cluster, "merge", "t", first=0, last=5)
        assert answer.error == ErrorCode.request_timed_out, answer
        assert answer.message.startswith("merge of 0-5: replicas move to nodes"), answer
        cluster.run_until(lambda: len(spans(cluster, "t")) == 1, max_ms=100_000)


def merge_through_faults(seed):
    """Run random splits and merges under faults, on five nodes so that ranges have different replica sets."""
    reshapers, begun = [], Counter()
    begin, give_up = Merging.begin, Merging.give_up

    def begins(self, *more):
        begin(self, *more)
        begun["begun"] += 1

    def gives_up(self, *more):
        give_up(self, *more)
        begun["given up"] += 1

    def beside(cluster):
        reshapers.append(Reshaper(cluster, "t", len(PARTITIONS), cluster.rng.choice((1000, 4000, 10_000))))
        return reshapers[0].end

    with mock.patch.object(Merging, "begin", begins), mock.patch.object(Merging, "give_up", gives_up):
        counts = live_through_faults(seed, beside=beside, nodes=5)
    check_epochs(reshapers[0].cluster, "t")
    return Counter(counts) + begun + Counter(changes=reshapers[0].done)


@pytest.mark.parametrize("first", range(0, SEEDS, CHUNK))
def test_transactions_survive_cross_node_merges_under_faults(first):
    add_up(merge_through_faults, range(first, min(first + CHUNK, SEEDS)), committed=CHUNK, begun=1)


def merges_where_they_are():
    """Planted fault: ranges are merged before their replicas are on the same nodes."""

    def mutant(merge, parents):
        return not any(one.target for one in parents.values())

    return mock.patch.object(merges, "are_together", mutant)


def keeps_the_intention():
    """Planted fault: the merge record is not deleted when the merge completes."""
    return mock.patch.object(Merging, "done_ops", return_value=[])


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


@pytest.mark.parametrize("mutant", [merges_where_they_are, keeps_the_intention])
def test_planted_fault_is_detected(mutant):
    must_be_found(lambda seed: merge_and_check(), mutant, 0, 1)
