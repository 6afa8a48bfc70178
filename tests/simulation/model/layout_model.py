"""Explores every state of a layout change on four nodes. See docs/internals/model-checking.md, "The reconciler".

`next_step`, `placement.decide`, `moves.next_change` and the requests are the real ones. A Raft group is abstract: its
membership changes atomically, and a replica has the whole log, a damaged one or none.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Callable, Iterator
from dataclasses import fields, replace
from functools import cache, cached_property
from typing import NamedTuple

from broker.metadata import desired, moves, succession
from broker.metadata.next_step import ClusterState, next_step
from broker.metadata.placement import MoveReplicas, NodeView, Policy, RangeView, decide
from broker.metadata.records import RangeRecord
from broker.peers.ranges import LeaderStatus
from raftish.core.membership import Change, Membership, Step
from wire.errors import KafkaError

NODES = (0, 1, 2, 3)
MAX_MOVES = 24
"""Per range. `RangeRecord.step` counts them, so a cycle of moves would never repeat a state."""


class Record(RangeRecord):
    """Caches its hash, which would otherwise take most of the search's time."""

    @cached_property
    def _hash(self):
        return RangeRecord.__hash__(self)

    def __hash__(self):
        return self._hash


class Range(NamedTuple):
    record: RangeRecord
    members: Membership
    leader: int | None
    has_log: frozenset[int]
    known: tuple[int, tuple[int, ...], bool]
    """The `instructions` that the leader has applied. They may be behind the record."""
    report: LeaderStatus | None = None
    """What the controller has last received."""
    damaged: frozenset[int] = frozenset()
    reported_damage: frozenset[int] = frozenset()
    """`damaged` as of the last heartbeats."""
    is_repairable: bool = True


def instructions(record):
    return record.step, record.goal, record.needs_both_voters


class World(NamedTuple):
    ranges: tuple[tuple[int, Range], ...]
    events: tuple[Event, ...]
    """Each happens once at most, at any moment, in this order."""
    states: tuple[str, ...] = ("up",) * len(NODES)
    down: frozenset[int] = frozenset()
    dead: frozenset[int] = frozenset()

    def with_range(self, group, **changes):
        return self._replace(
            ranges=tuple((n, one._replace(**changes) if n == group else one) for n, one in self.ranges)
        )

    def with_records(self, records):
        ranges = dict(self.ranges)
        for group, record in records.items():
            if record is None:
                del ranges[group]
            else:
                ranges[group] = (
                    ranges[group]._replace(record=record) if group in ranges else new_range(record, None)
                )
        return self._replace(ranges=tuple(sorted(ranges.items())))

    def with_state(self, node, state):
        return self._replace(states=(*self.states[:node], state, *self.states[node + 1 :]))

    def records(self):
        """Return the ranges that are not retired, in partition order."""
        ordered = sorted(self.ranges, key=lambda item: item[1].record.first)
        return {group: one.record for group, one in ordered if not one.record.retired}

    def nodes(self):
        return _nodes(self.states, self.down, self.dead)


Successors = Iterator[tuple[str, World]]
Event = Callable[[World], Successors]


@cache
def _nodes(states, down, dead):
    return {
        node: NodeView(
            node,
            None,
            "away" if node in down and state != "leaving" else state,
            0,
            node in down,
            node in dead,
        )
        for node, state in enumerate(states)
        if state != "removed"
    }


def new_range(record, leader):
    record = Record(*(getattr(record, one.name) for one in fields(record)))
    voters = frozenset(record.replicas)
    return Range(record, Membership(voters), leader, voters, instructions(record))


def is_majority(nodes, voters):
    return len(nodes & voters) > len(voters) // 2


def can_elect(one, down):
    """A wiped replica votes if half of the voters are intact and all are up, as in `raftish.core.rebuild`."""
    voters = one.members.voters
    return is_majority(one.has_log - down, voters) or (
        not voters & down and 2 * len(one.has_log & voters) >= len(voters)
    )


# What the nodes do.


def leaders_change(one, down):
    """Like `RangeMembership`, which asks the replicas about damage before a removal."""
    intact = one.has_log - down
    change = moves.next_change(one.known[1], one.members, intact)
    if change is None or moves.removal_obstacle(one.members.voters, change.node, intact, one.damaged):
        return None
    return change


def awaits_record(one, change):
    return change is not None and one.known[2] and one.members.voters - {one.leader} == {change.node}


def true_report(one, down):
    if one.leader is None:
        return None
    (step, goal, _), members = one.known, set(one.members)
    intact = members & one.has_log - down
    is_done = moves.is_done(goal, one.members) and members - intact <= set(one.record.replicas)
    return LeaderStatus(
        one.leader,
        1,
        tuple(sorted(one.members.voters)),
        tuple(sorted(one.members.voters - down)),
        0,
        learners=tuple(one.members.learners),
        step=step if is_done else -1,
        all_have_membership=intact == members,
        all_have_replica=intact == members,
        is_retired=bool(one.record.becomes),
        responding=tuple(sorted(members - down)),
        intact=tuple(sorted(intact)),
        ready_step=step if awaits_record(one, leaders_change(one, down)) else -1,
    )


def without_delay(one, down):
    one = one._replace(known=instructions(one.record))
    return one._replace(report=true_report(one, down))


def range_steps(one, down):
    """Yield (description, changed fields) for everything that the replicas of one range can do next."""
    record, voters, intact = one.record, one.members.voters, one.has_log - down
    current, sources = instructions(record), voters & intact - one.damaged
    assert record.step <= MAX_MOVES, "R3: the moves never end"
    assert voters in record.configurations, f"R2: a rebuild would not allow for the voters {set(voters)}"
    if one.reported_damage != one.damaged:
        yield "a heartbeat arrives", {"reported_damage": one.damaged}
    if (report := true_report(one, down)) != one.report:
        # It may overtake the news of damage, but not that of a repair, which would make the states infinite.
        yield "the report arrives", {"report": report, "reported_damage": one.reported_damage & one.damaged}
    for node in set(record.left).difference(record.dropped, down):
        assert node not in one.members, f"R2: node {node} deletes its replica while it is a member"
        yield (
            f"node {node} deletes its replica",
            {
                "record": moves.dropped(record, node),
                "has_log": one.has_log - {node},
                "damaged": one.damaged - {node},
            },
        )
    if one.leader is None:
        for node in voters & intact if can_elect(one, down) else ():
            yield f"node {node} is elected", {"leader": node, "known": current}
        return
    if one.known != current:
        yield "the leader applies the record", {"known": current}
    for node in one.damaged - down if sources and one.is_repairable else ():
        yield f"node {node} is repaired", {"damaged": one.damaged - {node}}
    for node in record.holders.intersection(one.members) - one.has_log - down if sources else ():
        yield f"node {node} catches up", {"has_log": one.has_log | {node}}
    change = leaders_change(one, down)
    if change == Change(Step.REMOVE, one.leader):
        for node in sources - {one.leader}:
            yield f"node {node} gets the leadership", {"leader": node, "known": current}
    elif change is not None and not awaits_record(one, change):
        members = one.members.changed(change)
        assert members.voters == voters or is_majority(intact, members.voters), (
            f"R2: {change} leaves no intact majority"
        )
        assert members.voters >= voters or members.voters & sources, (
            f"R2: {change} leaves only damaged replicas"
        )
        yield str(change), {"members": members}


def cluster_state(world):
    ranges = {group: one.record for group, one in world.ranges}
    changing = [group for group, record in ranges.items() if record.becomes]
    nodes = dict(world.nodes())
    for group, one in world.ranges:
        for node in one.reported_damage & nodes.keys():
            nodes[node] = replace(nodes[node], damaged_groups=nodes[node].damaged_groups | {group})
    return ClusterState(ranges, changing, nodes, {group: one.report for group, one in world.ranges}.get)


class Search:
    """Raises AssertionError, with the shortest trace, if R2 or R3 is violated.

    While there is one range, its records and reports arrive with any delay. With more, only the reports that follow a
    fault are delayed, because the states of the ranges multiply.
    """

    def __init__(self, start: World) -> None:
        self.came_from = {start: None}
        # Not shared between searches, which may plant different faults.
        self._range_steps = cache(lambda *arguments: list(range_steps(*arguments)))
        self._without_delay = cache(without_delay)
        self._view_of = cache(
            lambda record, report, damaged: replace(RangeView.of(record, report), damaged=damaged)
        )
        self._decide = cache(lambda nodes, ranges: decide(nodes, ranges, Policy(max_leader_moves=0), 0))

    def run(self) -> int:
        """Return the number of states."""
        queue, before, final = list(self.came_from), defaultdict(list), []
        for world in queue:
            try:
                successors = [(text, self._delivered(after)) for text, after in self._steps(world)]
                if not successors:
                    self._check_final(world)
                    final.append(world)
            except AssertionError as violation:
                raise AssertionError(f"{violation}\n{self._trace(world)}") from violation
            for _, after in successors:
                before[after].append(world)
            if world.events:
                successors += world.events[0](world._replace(events=world.events[1:]))
            for text, after in successors:
                if after not in self.came_from:
                    self.came_from[after] = text, world
                    queue.append(after)
        ending = set(final)
        for world in final:
            final += (new := set(before[world]) - ending)
            ending |= new
        for world in queue:
            assert world in ending, f"R3: the steps never end\n{self._trace(world)}"
        return len(queue)

    def _delivered(self, world):
        if len(world.ranges) == 1:
            return world
        return world._replace(
            ranges=tuple((group, self._without_delay(one, world.down)) for group, one in world.ranges)
        )

    def _trace(self, world):
        lines = [repr(world)]
        while self.came_from[world] is not None:
            text, world = self.came_from[world]
            lines.append(text)
        return "\n".join(reversed(lines))

    def _plan(self, world):
        views = tuple(
            self._view_of(one.record, one.report, one.reported_damage)
            for _, one in world.ranges
            if not one.record.retired
        )
        return self._decide(tuple(world.nodes().values()), views)

    def _steps(self, world: World) -> Successors:
        state = cluster_state(world)
        for group, one in world.ranges:
            for text, changes in self._range_steps(one, world.down):
                yield f"{one.record.name}: {text}", world.with_range(group, **changes)
            if (step := next_step(group, state)) is not None and (records := step.records):
                if children := [(10 * min(records) + at, *span) for at, span in enumerate(step.children)]:
                    records = {
                        number: succession.requested(record, children) for number, record in records.items()
                    }
                yield f"{one.record.name}: {step.text}", world.with_records(records)
        for move in self._plan(world).moves:
            assert isinstance(move, MoveReplicas)
            placed = {
                group: desired.placed(one, move)
                for group, one in world.records().items()
                if one.name == move.range
            }
            yield f"{move.range}: {move}", world.with_records(placed)
        for node, view in state.nodes.items():
            if view.is_down and not view.is_dead:
                yield f"node {node} is marked dead", world._replace(dead=world.dead | {node})
            if view.state == "leaving" and not any(
                node in one.holders or (not view.is_down and moves.dropped(one, node))
                for one in state.ranges.values()
            ):
                yield f"node {node} is removed", world.with_state(node, "removed")

    def _check_final(self, world: World) -> None:
        """With a leader for every range, all must be done that the nodes allow. All else must have a reason."""
        state, waiting = cluster_state(world), dict(self._plan(world).waiting)
        up = {node for node, view in state.nodes.items() if view.state == "up"}
        has_leaders = all(one.leader is not None for _, one in world.ranges)
        is_whole = has_leaders and all(view.state != "away" for view in state.nodes.values())
        for group, (record, members, *_) in world.ranges:
            if record.desired or record.target or record.becomes:
                reason = next_step(group, state).text
                assert not has_leaders or (record.retired and not is_whole), (
                    f"R3: {record.name} is stuck: {reason}"
                )
                continue
            assert members == Membership(frozenset(record.replicas))
            if len(record.replicas) != record.factor or not up.issuperset(record.replicas):
                assert record.name in waiting, f"R3: {record.name} waits without a reason"
                assert not is_whole or up.issubset(record.replicas), f"R3: {record.name} is stuck: {waiting}"
        assert not is_whole or "leaving" not in world.states, "R3: a node does not leave"


# What operators and faults do.


def _after_failure(world, node):
    for group, one in world.ranges:
        if one.leader == node or not can_elect(one, world.down):
            world = world.with_range(group, leader=None)
    return world


def crash(world: World) -> Successors:
    for node in world.nodes().keys() - world.down:
        yield f"node {node} fails", _after_failure(world._replace(down=world.down | {node}), node)


def restart(world: World) -> Successors:
    yield "all nodes return", world._replace(down=frozenset(), dead=frozenset())


def wipe(world: World) -> Successors:
    """Any node loses its disk, unless it has the only replica of a range."""
    for node in world.nodes().keys() - world.down:
        after = world
        for group, one in world.ranges:
            after = after.with_range(group, has_log=one.has_log - {node})
        if all(one.has_log & one.members.voters for _, one in after.ranges):
            yield f"node {node} is wiped", _after_failure(after, node)


def damage(world: World) -> Successors:
    """Any replica finds a damaged segment, unless it is the only voter with the log."""
    for group, one in world.ranges:
        for node in one.has_log - world.down:
            if one.members.voters & one.has_log - one.damaged - {node}:
                yield (
                    f"{one.record.name}: node {node} is damaged",
                    world.with_range(group, damaged=one.damaged | {node}),
                )


def lasting_damage(world: World) -> Successors:
    """Like `damage`, but repairs are disabled or lack disk space."""
    for group, _ in world.ranges:
        world = world.with_range(group, is_repairable=False)
    return damage(world)


def new_controller(world: World) -> Successors:
    for group, _ in world.ranges:
        world = world.with_range(group, report=None)
    yield "a new controller has no reports", world


def remove_failed(world: World) -> Successors:
    for node in world.down & world.nodes().keys() if "leaving" not in world.states else ():
        yield f"node {node} is told to leave", world.with_state(node, "leaving")


def merge(world: World) -> Successors:
    records = world.records()
    if all(succession.is_at_rest(one) and not one.desired for one in records.values()):
        try:
            yield (
                "merge",
                world.with_records(desired.with_merge(records, world.nodes(), dict.fromkeys(records, 1))),
            )
        except KafkaError:
            yield "the merge is refused", world


def set_state(node: int, state: str) -> Event:
    return lambda world: iter([(f"node {node} is {state}", world.with_state(node, state))])


def reassign(targets: desired.Targets) -> Event:
    return lambda world: iter(
        [(f"reassign {targets}", world.with_records(desired.reassigned(world.records(), targets)))]
    )


def set_factor(factor: int) -> Event:
    def event(world: World) -> Successors:
        yield (
            f"factor {factor}",
            world.with_records(
                {group: desired.with_factor(one, factor) for group, one in world.records().items()}
            ),
        )

    return event
