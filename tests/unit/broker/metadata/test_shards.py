"""The hash of the coordinator shards, their first ranges, and the balance of their leaders."""

from __future__ import annotations

import random
from collections import Counter
from dataclasses import replace

import pytest

from broker.metadata import shards, succession
from broker.metadata.placement import MoveLeader, NodeView, Policy, RangeView, decide
from tests.support.campaigns import sized

LATER_MS = 1_000_000


def view(first, last, replicas):
    return RangeView(
        f"shards {first}-{last}", replicas, replicas[0], current=frozenset(replicas), shards=last - first + 1
    )


def settle(nodes, ranges):
    """Carry out placement's moves until it wants none."""
    by_name = {one.name: one for one in ranges}
    for _ in range(200):
        moves = decide(nodes, list(by_name.values()), Policy(), LATER_MS).moves
        if not moves:
            return list(by_name.values())
        for move in moves:
            one = by_name[move.range]
            if isinstance(move, MoveLeader):
                one = replace(one, leader=move.target)
            else:
                leader = one.leader if one.leader in move.replicas else move.replicas[0]
                one = replace(one, replicas=move.replicas, leader=leader)
            by_name[one.name] = replace(one, current=frozenset(one.replicas))
    raise AssertionError("the moves do not end")


def led(ranges):
    counts = Counter()
    for one in ranges:
        counts[one.leader] += one.shards
    return counts


def test_the_hash_is_part_of_the_format():
    assert [shards.shard_of(key, 36) for key in ("", "orders", "payments-7", "größe")] == [0, 26, 8, 5]


@pytest.mark.parametrize("sink", ["sink", "s" * 300, "a#b"])
def test_members_share_the_shard_of_their_sink(sink):
    members = [f"{sink}#{number}" for number in range(5)]
    assert {shards.shard_of(one, 1024) for one in members} == {shards.shard_of(sink, 1024)}


def test_similar_ids_are_spread():
    counts = Counter(shards.shard_of(f"app-{number}", 36) for number in range(3600))
    assert len(counts) == 36
    assert max(counts.values()) < 140


@pytest.mark.parametrize("size", [1, 2, 3, 5, 9, 40])
def test_a_new_cluster_starts_balanced(size):
    nodes = [NodeView(number) for number in range(size)]
    placed = shards.initial_ranges(36, nodes)
    assert [shard for first, last, _ in placed for shard in range(first, last + 1)] == list(range(36))
    assert len({replicas[0] for _, _, replicas in placed}) == min(size, 36)
    assert {len(set(replicas)) for _, _, replicas in placed} == {min(size, 3)}
    assert not any(shards.split_points(first, last, 36, size) for first, last, _ in placed)
    if size <= 36:
        assert not decide(nodes, [view(*one) for one in placed], Policy(), LATER_MS).moves


def test_the_first_ranges_span_the_racks():
    nodes = [NodeView(number, "aabbcc"[number]) for number in range(6)]
    for _, _, replicas in shards.initial_ranges(36, nodes):
        assert {nodes[node].rack for node in replicas} == {"a", "b", "c"}


def test_leaderships_move_along_a_chain():
    nodes = [NodeView(number) for number in range(5)]
    ranges = [view(*one) for one in shards.initial_ranges(35, nodes)]
    # Node 4 leads nothing, and shares no range with node 0 or node 1, which leads two.
    ranges = [replace(one, leader=leader) for one, leader in zip(ranges, (1, 1, 2, 3, 0), strict=True)]
    assert led(settle(nodes, ranges)) == dict.fromkeys(range(5), 7)


def test_shard_ranges_are_balanced_apart_from_topics():
    nodes = [NodeView(number) for number in range(3)]
    ranges = [view(first, first + 11, (0, 1, 2)) for first in (0, 12, 24)]
    topics = [RangeView(f"t {n}", (0, 1, 2), 1 + n % 2, current=frozenset({0, 1, 2})) for n in range(6)]
    settled = settle(nodes, ranges + topics)
    assert led(settled) == dict.fromkeys(range(3), 12)
    assert Counter(one.leader for one in settled if not one.shards) == dict.fromkeys(range(3), 2)


@pytest.mark.parametrize("seed", range(sized(2, soak=5)))
def test_a_cluster_that_grows_node_by_node_stays_balanced(seed):
    rng = random.Random(seed)
    spans = {(0, 35): (0, 1, 2)}
    for size in range(3, 10):
        ranges = {
            span: view(*span, tuple(rng.sample(replicas, 3)))
            for (first, last), replicas in spans.items()
            for span in succession.cut(first, last, shards.split_points(first, last, 36, size))
        }
        settled = settle([NodeView(number) for number in range(size)], ranges.values())
        spans = {span: one.replicas for span, one in zip(ranges, settled, strict=True)}
        assert len(led(settled)) == size
        assert max(led(settled).values()) <= 1.5 * 36 / size
        assert len(spans) <= 2 * size
