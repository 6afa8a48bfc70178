"""Placement of replicas and leaders: example cases, then properties of random clusters."""

from __future__ import annotations

from collections import Counter
from dataclasses import replace

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from broker.metadata.placement import (
    MoveLeader,
    MoveReplicas,
    NodeView,
    PlacementError,
    Policy,
    RangeView,
    Usage,
    decide,
    place,
)
from tests.support.campaigns import sized

LATE_MS = 1_000_000
POLICY = Policy(max_copies=1)


def nodes(*states, racks=None):
    """Return nodes 1, 2, ... in the given states. `racks` has one letter per node, or "-" for no rack."""
    letters = racks or "-" * len(states)
    return [
        NodeView(number, None if rack == "-" else rack, state)
        for number, (state, rack) in enumerate(zip(states, letters, strict=True), 1)
    ]


def ranges(*rows):
    """Return one range per row of node ids. The first node leads ("123" is led by 1), and all replicas are in sync."""
    return [
        RangeView(f"t {number}", tuple(map(int, row)), int(row[0]), current=frozenset(map(int, row)))
        for number, row in enumerate(rows)
    ]


def moves(views, held, policy=POLICY, now_ms=LATE_MS, **more):
    by_name = {one.name: one for one in held}
    return [_short(move, by_name[move.range]) for move in decide(views, held, policy, now_ms, **more).moves]


def _short(move, one):
    """A replacement is shown as the node that it adds."""
    if isinstance(move, MoveLeader):
        return f"{move.range} {move.source}>{move.target}"
    added, removed = set(move.replicas) - set(one.replicas), set(one.replicas) - set(move.replicas)
    return f"{move.range} +{min(added)}" if added else f"{move.range} -{min(removed)}"


UP3 = ("up", "up", "up")

CASES = {
    "at rest": (nodes(*UP3), ranges("123", "231", "312"), []),
    "nothing to place": (nodes(*UP3), [], []),
    "leaders spread": (nodes(*UP3), ranges("123", "123", "123"), ["t 0 1>2", "t 1 1>3"]),
    "a difference of one is no reason": (nodes(*UP3), ranges("123", "231", "312", "123"), []),
    "leaders off a draining node": (
        nodes("draining", "up", "up"),
        ranges("123", "231", "312", "123"),
        ["t 0 1>2", "t 3 1>3"],
    ),
    "leadership of an unreachable node changes by election": (
        nodes("away", "up", "up"),
        ranges("123", "231", "312"),
        [],
    ),
    "a draining node gives up what another can take": (
        nodes("up", "up", "draining", "up"),
        ranges("123", "214"),
        ["t 0 +4"],
    ),
    "a missing replica": (nodes(*UP3), ranges("12", "231", "312"), ["t 0 +3"]),
    "a removed node's replica": (nodes(*UP3), ranges("124", "231", "312"), ["t 0 +3"]),
    "a removed node without a replacement": (nodes("up", "up"), ranges("123", "213"), ["t 0 -3", "t 1 -3"]),
    "a leaving node that leads hands over first": (
        nodes("leaving", "up", "up"),
        ranges("123", "213"),
        ["t 0 1>3", "t 1 -1"],
    ),
    "a leaving node with a replacement": (
        nodes("leaving", "up", "up", "up"),
        ranges("213"),
        ["t 0 +4"],
    ),
    "one too many: the node that goes": (nodes(*UP3, "draining"), ranges("1234", "231"), ["t 0 -4"]),
    "one too many: the fullest, not the leader": (
        nodes(*UP3, "up"),
        ranges("1234", "213", "321"),
        ["t 0 -2", "t 1 +4"],
    ),
    "an added node": (nodes(*UP3, "up"), ranges("123", "231", "312", "123"), ["t 0 +4"]),
    "two replicas in one rack": (nodes(*UP3, "up", racks="aabc"), ranges("123", "341"), ["t 0 +4"]),
    "racks that cannot be told apart further": (nodes(*UP3, racks="aab"), ranges("123", "231", "312"), []),
}


@pytest.mark.parametrize("name", CASES)
def test_planned_moves(name):
    given_nodes, given_ranges, expected = CASES[name]
    assert moves(given_nodes, given_ranges) == expected


def test_a_running_copy_delays_the_next_one_unless_that_is_more_urgent():
    first, *others = ranges(*["123", "231", "312"] * 2)
    balancing = replace(first, heading_for=(1, 2, 4), cause="balance")
    short = replace(others[0], name="short", replicas=(2, 3))
    assert moves(nodes(*UP3, "up"), [balancing, *others]) == []
    assert "short +4" in moves(nodes(*UP3, "up"), [balancing, short, *others])
    repairing = replace(balancing, cause="repair")
    assert decide(nodes(*UP3, "up"), [repairing, short], POLICY, 0).queued == ("short",)


def test_replicas_move_only_to_disks_with_room_for_them():
    low, held = NodeView(4, room_bytes=100, is_disk_low=True), ranges("123", "231", "312")
    assert moves([*nodes(*UP3), low], held) == [], "not for balance"
    draining = [*nodes("up", "up", "draining"), low]
    assert moves([*draining, NodeView(5)], held[:1]) == ["t 0 +5"]
    assert moves(draining, held[:2], size_of={"t 0": 200, "t 1": 60}.get) == ["t 1 +4"]
    plan = decide(draining, held[:2], Policy(), LATE_MS, lambda name: 60)
    assert len(plan.moves) == 1
    assert "but no other node has room" in plan.waiting[0][1]
    assert len(moves([*draining[:3], NodeView(4, max_replicas=1)], held[:2], Policy())) == 1


def test_new_ranges_avoid_disks_that_are_low_or_full():
    views = [NodeView(1, room_bytes=0, is_disk_low=True), NodeView(2, is_disk_low=True), NodeView(3)]
    assert [set(place(views, usage(ranges("3")), factor)) for factor in (1, 2, 3)] == [{3}, {2, 3}, {1, 2, 3}]


def test_leadership_is_not_moved_to_a_lagging_replica():
    one = replace(ranges("123")[0], current=frozenset((1, 3)))
    assert moves(nodes("draining", "up", "up"), [one]) == ["t 0 1>3"]
    plan = decide(nodes("draining", "up", "up"), [replace(one, current=frozenset((1,)))], POLICY, LATE_MS)
    assert not plan.moves
    assert "no other replica can lead yet" in plan.waiting[0][1]


def test_cooldowns_delay_leader_moves_except_when_draining():
    returned = [*nodes("up", "up"), NodeView(3, since_ms=LATE_MS - 1)]
    led = ranges("123", "213", "123", "213")
    assert moves(returned, led) == []
    later = LATE_MS + POLICY.return_cooldown_ms
    assert moves(returned, led, now_ms=later) == ["t 0 1>3"]
    young = [replace(one, leader_since_ms=later - 1) for one in led]
    assert moves(returned, young, now_ms=later) == []
    # Draining ignores the cooldown.
    assert len(moves(nodes("draining", "up", "up"), young, now_ms=later)) == 2


def test_leader_moves_per_plan_are_limited():
    many = ranges(*["123"] * 100)
    assert len(moves(nodes("draining", "up", "up"), many)) == POLICY.max_leader_moves
    assert len(moves(nodes(*UP3), many)) == POLICY.max_leader_moves


def test_replica_is_not_removed_if_the_rest_would_lack_a_majority():
    one = replace(ranges("123")[0], current=frozenset({1, 3}))
    plan = decide(nodes("up", "up", "leaving"), [one], POLICY, LATE_MS)
    assert plan.moves == ()
    assert "no majority would be intact: node 2 must catch up" in plan.waiting[0][1]
    assert moves(nodes(*UP3), [replace(one, wanted=2)]) == ["t 0 -2"]
    assert moves(nodes(*UP3), [replace(one, wanted=2, leader=None)]) == []


def test_plans_explain_moves_and_waits():
    (move,) = decide(nodes("draining", "up", "up"), ranges("123"), POLICY, LATE_MS).moves
    assert str(move) == "move the leader from node 1 to node 2: node 1 is draining"
    stuck = decide(nodes("up", "draining", "up"), ranges("123"), POLICY, LATE_MS)
    assert stuck.waiting == (
        ("t 0", "its replica on node 2 should go (node 2 is draining), but no other node can take it"),
    )


def test_leaders_are_not_moved_for_a_small_imbalance_or_one_that_elections_may_close():
    def moves(led, leaderless=0):
        views = ranges(*["123"] * led[0], *["231"] * led[1], *["312"] * led[2])
        views += [RangeView(f"new {number}", (1, 2, 3)) for number in range(leaderless)]
        return len(decide(nodes(*UP3), views, POLICY, LATE_MS).moves)

    assert moves((100, 96, 96)) == 0
    assert moves((100, 95, 96)) == 1
    assert moves((3, 1, 2)) == 1
    assert moves((3, 1, 2), leaderless=1) == 0
    assert moves((6, 1, 2), leaderless=1) == 2


def usage(views):
    found = Usage()
    for one in views:
        found.add(one.replicas, one.leader)
    return found


def test_new_range_is_spread_over_racks_and_least_loaded_nodes():
    six = nodes(*["up"] * 6, racks="aabbcc")
    assert set(place(six, usage(ranges("135")), 3)) == {2, 4, 6}
    assert place(nodes(*UP3), usage(ranges("123", "231")), 3)[0] == 3, (
        "the first leads: the one that leads least"
    )
    assert set(place(nodes("up", "draining", "up", "up"), Usage(), 3)) == {1, 3, 4}
    assert place(nodes("away", "up", "up"), Usage(), 3)[2] == 1, "a minority may be away"
    assert place(nodes("draining", "up", "up"), Usage(), 3)[2] == 1, "or draining"
    assert place(nodes("away", "draining", "up", "up"), Usage(), 3)[2] == 2, (
        "a draining node is at least running"
    )


@pytest.mark.parametrize(
    ("states", "factor"),
    [
        (("up", "up"), 3),
        (("up", "leaving", "up"), 3),
        (("up", "away", "away"), 3),
        (("up", "draining", "away"), 3),
    ],
)
def test_placement_fails_without_enough_usable_nodes(states, factor):
    with pytest.raises(PlacementError, match="replicas are asked for"):
        place(nodes(*states), Usage(), factor)


# -- properties


@st.composite
def clusters(draw):
    count = draw(st.integers(1, 6))
    views = [
        NodeView(
            number,
            draw(st.sampled_from([None, "a", "b", "c"])),
            draw(st.sampled_from(["up", "up", "up", "draining", "leaving", "away"])),
        )
        for number in range(1, count + 1)
    ]
    known = st.lists(st.integers(1, count + 1), min_size=1, max_size=4, unique=True)
    made, factor = [], draw(st.integers(1, 3))
    for number in range(draw(st.integers(0, 8))):
        replicas = tuple(draw(known))
        leader = draw(st.sampled_from([None, *replicas]))
        made.append(RangeView(f"t {number}", replicas, leader, current=frozenset(replicas), wanted=factor))
    return views, made, Policy(max_leader_moves=3), factor


def applied(move, one):
    match move:
        case MoveReplicas(replicas=replicas):
            leader = one.leader if one.leader in replicas else replicas[-1]
            return replace(one, replicas=replicas, current=frozenset(replicas), leader=leader)
        case MoveLeader():
            assert one.leader == move.source
            assert move.target in one.replicas
            return replace(one, leader=move.target)


def settle(views, made, policy):
    """Apply plans until no move is left, checking each move. Return (all moves, resulting ranges)."""
    up = {node.id for node in views if node.state == "up"}
    down = {node.id for node in views if node.state == "away"}
    done = []
    for _ in range(400):
        plan = decide(views, made, policy, LATE_MS)
        if not plan.moves:
            return done, made
        assert len({move.range for move in plan.moves}) == len(plan.moves), "two moves of one range at a time"
        copies = 0
        by_name = {one.name: one for one in made}
        for move in plan.moves:
            before = by_name[move.range]
            after = by_name[move.range] = applied(move, before)
            assert len(set(after.replicas)) == len(after.replicas), "two replicas on one node"
            for node in set(after.replicas) - set(before.replicas):
                assert node in up
                copies += 1
                done.append(("add", move.range, node))
            for node in set(before.replicas) - set(after.replicas):
                assert len(set(after.replicas) - down) > len(after.replicas) // 2
                done.append(("remove", move.range, node))
            if isinstance(move, MoveLeader):
                done.append(("lead", move.range, move.target))
        assert copies <= policy.max_copies
        made = list(by_name.values())
    raise AssertionError("the moves do not converge")


@settings(max_examples=sized(60, soak=150))
@given(clusters())
def test_moves_converge_to_a_valid_placement(cluster):
    views, made, policy, factor = cluster
    done, after = settle(views, made, policy)
    up = {node.id for node in views if node.state == "up"}
    # No oscillation: no replica is removed twice, and the number of moves is bounded.
    added = [move for move in done if move[0] == "add"]
    removed = [move for move in done if move[0] == "remove"]
    assert len(set(removed)) == len(removed)
    replicas_before = sum(len(one.replicas) for one in made)
    assert len(added) <= replicas_before + factor * len(made)
    assert sum(move[0] == "lead" for move in done) <= 4 * len(made) + len(added) + 8
    if len(up) >= factor and len(up) == len(views) and all(one.leader for one in made):
        for one in after:
            assert len(one.replicas) == factor
            assert set(one.replicas) <= up
        if len({node.rack or node.id for node in views}) == 1:
            held = Counter(node for one in after for node in one.replicas)
            counts = [held[node] for node in up]
            assert max(counts) - min(counts) <= 1
    for one in after:
        if one.leader is not None and set(one.replicas) & up:
            assert one.leader not in {node.id for node in views if node.state in ("draining", "leaving")}


@settings(max_examples=60)
@given(st.integers(3, 6), st.integers(1, 12))
def test_adding_a_node_moves_about_its_share_of_replicas(count, number_of_ranges):
    views = nodes(*["up"] * count)
    made = []
    for number in range(number_of_ranges):
        replicas = place(views, usage(made), 3)
        made.append(RangeView(f"t {number}", replicas, replicas[0], current=frozenset(replicas)))
    placed = settle(views, made, POLICY)[0]
    assert not any(move[0] == "add" for move in placed), "what was placed stays"
    grown = [*views, NodeView(count + 1)]
    done, after = settle(grown, made, POLICY)
    share = 3 * number_of_ranges // (count + 1)
    assert sum(move[0] == "add" for move in done) <= share + 1
    # Removing the node again moves its replicas and at most two others.
    held = sum(count + 1 in one.replicas for one in after)
    back, _ = settle(views, after, POLICY)
    assert held <= sum(move[0] == "add" for move in back) <= held + 2


def test_no_replica_moves_for_balance_while_a_node_that_is_down_holds_one():
    held = ranges("123", "213", "123", "213")
    assert moves(nodes("up", "up", "up", "up"), held)[0] == "t 0 +4"
    assert moves(nodes("up", "up", "away", "up"), held) == []


def test_a_range_without_a_quorum_does_not_delay_the_replacement_of_a_dead_node():
    cluster = [*nodes("up", "up", "up"), NodeView(4, state="away", is_dead=True)]
    alone, pair, triple = ranges("4", "14", "124")
    held = [replace(alone, wanted=1, heading_for=(1,), cause="repair"), replace(pair, wanted=2), triple]
    assert moves(cluster, held) == ["t 2 +3"]
