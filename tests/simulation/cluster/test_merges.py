"""Merges of ranges that are on different nodes: the decisions by themselves, and whole clusters in virtual time.

SEALOG_MERGE_SEEDS: how many seeds of faults, 12 by default.
"""

from __future__ import annotations

from collections import Counter
from dataclasses import replace
from unittest import mock

import pytest

from broker.controller import merges, merging, split_merge
from broker.controller.merges import MergeRecord, NoPlace
from broker.controller.merging import NODE_DOWN_TIMEOUT_MS, Merging
from broker.controller.replica_moves import ReplicaMoves
from broker.metadata.placement import AddReplica, NodeView, RemoveReplica
from broker.metadata.records import RangeRecord
from tests.simulation.cluster.harness.sim_ranges import SimRanges, Writer, write_more
from tests.simulation.cluster.harness.sim_reshapes import Reshaper, check_epochs, layout, spans
from tests.simulation.cluster.harness.sim_transactors import PARTITIONS, add_up, live_through_faults
from tests.simulation.detection import must_be_found
from tests.support.campaigns import campaign_size
from txn import keys
from wire.errors import ErrorCode

SEEDS = campaign_size("SEALOG_MERGE_SEEDS", 3, soak=12)
CHUNK = 3

# The decisions.

NODES = [NodeView(node) for node in range(5)]
UP = {0, 1, 2, 3, 4}


def one(first, last, *replicas, **more):
    return RangeRecord("t", b"", first, last, replicas, 0, **more)


LEFT, RIGHT = one(0, 2, 0, 1, 2), one(3, 5, 2, 3, 4)
MERGE = MergeRecord(b"", 0, 5, (0, 1, 2))


def test_they_come_together_where_the_fewest_bytes_have_to_be_copied():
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
def test_where_they_cannot_come_together_others_are_taken(state, parents, home):
    nodes = [replace(NODES[0], state=state), *NODES[1:]]
    assert merges.choose(parents, nodes, {7: 100, 8: 10}.__getitem__) == home


def test_there_may_be_no_place_at_all():
    nodes = [*NODES[:2], replace(NODES[2], state="draining"), *NODES[3:]]
    with pytest.raises(NoPlace, match="node 2 is draining"):
        merges.choose({7: LEFT, 8: RIGHT}, nodes, {7: 1, 8: 1}.__getitem__)
    with pytest.raises(NoPlace, match="node 4 is no longer a member"):
        merges.choose({7: one(0, 2, 0, 1, 4), 8: RIGHT}, NODES[:4], {7: 1, 8: 1}.__getitem__)


def moves(record, up=UP, room=4):
    return [move for _, move in merges.next_moves(MERGE, {7: LEFT, 8: record}, up, room)]


def steps(record):
    """All moves of it, as its group carries them out."""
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


def test_a_new_replica_is_there_before_an_old_one_goes():
    assert steps(RIGHT) == [0, -3, 1, -4]
    assert steps(one(3, 5, 0, 1, 3)) == [2, -3]
    assert steps(one(3, 5, 0, 1)) == [2]
    assert steps(one(3, 5, 0, 1, 2, 3)) == [-3]
    assert moves(replace(RIGHT, target=(2, 3, 4, 0))) == [], "one at a time"
    assert moves(RIGHT, room=0) == []
    assert moves(RIGHT, up={1, 2, 3, 4}) == [], "it waits for node 0"
    assert moves(replace(RIGHT, left=(0,))) == [], "until all know that it had left"


def test_who_is_away_goes_first_and_what_was_on_its_way_there_is_given_up():
    four = one(3, 5, 0, 2, 3, 4)
    assert moves(four, up={0, 1, 2, 3}) == [RemoveReplica("t 3-5", 4, "")]
    assert moves(four, up={0, 2}) == [RemoveReplica("t 3-5", 3, "")]
    assert moves(four, up={0}) == [], "the rest had no majority"
    coming = replace(RIGHT, target=(2, 3, 4, 0))
    assert moves(coming, up={1, 2, 3, 4}, room=0) == [RemoveReplica("t 3-5", 0, "")]


def test_what_people_read_of_it():
    parents = {7: LEFT, 8: replace(RIGHT, target=(2, 3, 4, 0))}
    assert merges.progress(MERGE, parents) == (
        "merge of 0-5: replicas move to nodes 0, 1, 2: 0-2 is there; 3-5 on 2, 3, 4, 0 is coming"
    )
    going = {7: LEFT, 8: replace(RIGHT, replicas=(2, 3, 4, 0), target=(2, 4, 0))}
    assert merges.progress(MERGE, going).endswith("3-5 on 0, 2, 3, 4, 3 is going")
    assert merges.progress(replace(MERGE, given_up="so"), parents) == "merge of 0-5: given up: so"
    assert MergeRecord.of(MERGE.value()) == MERGE


# Clusters.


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
    """The ranges of the topic as the newest view has them."""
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
    """By whoever is the controller; the answer comes into the list."""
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
    """How often members changed, and how often they had to."""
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
    assert answers[0].changed, answers
    check(cluster, writers)
    return sum(targets.values()), needed, min(least.values())


def test_nothing_moves_to_and_fro_and_never_fewer_replicas_than_wanted():
    made, needed, least = fewest_moves(82)
    assert made == needed > 0
    assert least == 3


def test_a_placement_that_moves_them_too_is_found():
    with mock.patch.object(Merging, "groups", return_value=()):
        try:
            made, needed, _ = fewest_moves(82)
        except AssertionError:
            return  # it comes to no end
        assert made > needed


def test_old_replicas_that_go_first_are_found():
    def mutant(merge, record, up):
        for node in record.replicas:
            if node not in merge.nodes and len(record.replicas) > 1:
                return RemoveReplica("", node, "")
        missing = [node for node in merge.nodes if node not in record.replicas]
        return AddReplica("", missing[0], "") if missing else None

    with mock.patch.object(merges, "_next_move", mutant):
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
def test_the_next_controller_goes_on_with_it(seed):
    over_a_change_of_controllers(seed)


def test_it_goes_on_when_all_nodes_were_without_power():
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


def test_it_is_given_up_where_no_replica_comes():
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


def test_what_only_the_first_controller_knows_is_found():
    begin, look, begun = Merging.begin, Merging.reconcile, set()

    def begins(self, *more):
        begin(self, *more)
        begun.add(self)

    with (
        mock.patch.object(Merging, "begin", begins),
        mock.patch.object(Merging, "reconcile", lambda self: look(self) if self in begun else []),
        pytest.raises((AssertionError, TimeoutError)),
    ):
        over_a_change_of_controllers(83)


def test_it_is_given_up_when_a_node_of_it_is_gone_and_nothing_is_lost():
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
    # Whoever asked was told how far it is, at the latest when it had waited for 30 s, or that it is given up.
    assert answers[0].code in (ErrorCode.request_timed_out, ErrorCode.invalid_replica_assignment), answers
    cluster.run_until(lambda: on_record(cluster).given_up, max_ms=100_000)
    assert on_record(cluster).given_up == f"node {gone} is away"
    assert layout(cluster, "show", "t").progress == (f"merge of 0-5: given up: node {gone} is away",)
    assert spans(cluster, "t") == before
    cluster.heal()
    cluster.run_until(lambda: not cluster.controller().view.down_nodes())
    check(cluster, writers)
    write_more(writers, 1)
    # Placement puts right what was one too many.
    cluster.run_until(
        lambda: all(len(one.replicas) == 3 and not one.target for one in records(cluster).values()),
        max_ms=100_000,
    )
    cluster.run_until(lambda: getattr(layout(cluster, "merge", "t", first=0, last=5), "changed", False))
    assert on_record(cluster) is None
    check(cluster, writers)


def test_a_merge_that_waits_for_ever_is_found():
    cluster, _ = world(88, 5, 3, 6)
    ask(cluster, 0, 5)
    cluster.run_until(lambda: any(record.target for record in records(cluster).values()))
    gone = next(node for node in on_record(cluster).nodes if node != cluster.controller().node_id)
    cluster.cut_power(gone)
    with mock.patch.object(merges, "unfit", return_value=""):
        cluster.advance(2 * NODE_DOWN_TIMEOUT_MS)
        assert not on_record(cluster).given_up
    cluster.run_until(lambda: on_record(cluster).given_up)


def test_a_node_that_is_started_anew_does_not_end_it():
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


def test_a_split_that_says_otherwise_ends_it():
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


def test_a_drain_ends_it():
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


def test_a_topic_that_is_deleted_takes_it_along():
    cluster, _ = world(92, 5, 3, 6)
    answers = ask(cluster, 0, 5)
    cluster.run_until(lambda: any(record.target for record in records(cluster).values()))
    controller = cluster.controller().node.controller
    controller.topics.delete(controller.topics.get("t"), (), lambda error: None)
    cluster.run_until(lambda: answers)
    assert answers[0].code is ErrorCode.unknown_topic_or_partition
    cluster.run_until(lambda: on_record(cluster) is None)


def test_whoever_waits_for_long_is_told_how_far_it_is():
    with mock.patch.object(split_merge, "TIMEOUT_MS", 300):
        cluster, _ = world(93, 5, 3, 6)
        answer = layout(cluster, "merge", "t", first=0, last=5)
        assert answer.error == ErrorCode.request_timed_out, answer
        assert answer.message.startswith("merge of 0-5: replicas move to nodes"), answer
        cluster.run_until(lambda: len(spans(cluster, "t")) == 1, max_ms=100_000)


def merge_through_faults(seed):
    """Five nodes, so that ranges are on different ones; splits that end merges, too."""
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
def test_transactions_pass_through_merges_over_nodes_under_faults(first):
    counts = add_up(merge_through_faults, range(first, min(first + CHUNK, SEEDS)))
    print(counts)
    assert counts["committed"] > CHUNK
    assert counts["begun"] > 1


def merges_where_they_are():
    """A range of nodes that have not got all of the parents."""

    def mutant(merge, parents):
        return not any(one.target for one in parents.values())

    return mock.patch.object(merges, "are_together", mutant)


def keeps_the_intention():
    """It is on record still when the ranges are succeeded: they are merged again and again."""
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
def test_a_wrong_broker_is_found(mutant):
    must_be_found(lambda seed: merge_and_check(), mutant, 0, 1)
