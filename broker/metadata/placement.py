"""The placement rules: which nodes hold and lead which ranges. Pure functions over plain data.

`place` chooses the replicas of a new range. `decide` compares the current state with the wanted one and returns the
next moves, each with a reason for operators. To add a rule, extend `_Decision.plan` for leaders or `placement_cost` for
replicas.

- A node never holds two replicas of one range. Only `place` uses nodes that are down, and only for a minority.
- A new replica catches up before the old one is removed. A range makes one move at a time, and at most
  `max_replica_moves` ranges move at once.
- No replica is removed if the remaining ones would lack a live majority, and none moves in a range that lacks one.
- A dead node's replicas are replaced where another node can take them. No replica moves for balance while a node that
  is down holds one: it would use up the free nodes, and the counts are about to change.
- The ranges of the coordinator shards are a class of their own, with their own counts and limits.
- Moves converge. Each replica move lowers the total cost, and each balancing leader move narrows the gap between two
  nodes. Cooldowns exempt flapping nodes and new leaders from balancing.
"""

from __future__ import annotations

from collections import Counter, defaultdict, deque
from collections.abc import Collection, Iterable, Sequence
from dataclasses import dataclass, field
from operator import attrgetter
from typing import Final, Literal

from broker.metadata.placement_cost import NOTHING, Cost, Costs, racks_of
from broker.metadata.shard_leaders import Transfer, best_chain

State = Literal["up", "draining", "leaving", "away"]
"""A draining node gives up its leaderships, and its replicas if other nodes can take them. A leaving node gives up
its replicas in any case. "away" means down."""


GIVING_UP: tuple[State, ...] = ("draining", "leaving")

LEADER_IMBALANCE: Final = 0.05
"""Leaders are not moved for a difference below this fraction, like Kafka's `leader.imbalance.per.broker.percentage`."""


class PlacementError(Exception):
    """Too few nodes are available for the requested number of replicas."""


@dataclass(frozen=True, slots=True)
class NodeView:
    """A node as placement sees it. A node without a view counts as leaving."""

    id: int
    rack: str | None = None
    """None makes the node a rack of its own."""
    state: State = "up"
    since_ms: int = 0
    """When the node entered this state, on the wall clock."""
    is_down: bool = False
    """Implied by "away". A leaving node may be up or down."""
    is_dead: bool = False
    """It has been down for longer than `dead_node_timeout_ms`."""


@dataclass(frozen=True, slots=True)
class RangeView:
    """A Raft group as placement sees it: a range, or the metadata group."""

    name: str
    """A unique name, shown to operators."""
    replicas: tuple[int, ...]
    """Voters."""
    leader: int | None = None
    learners: tuple[int, ...] = ()
    """Replicas that are catching up. Their leader promotes them without a further move."""
    current: frozenset[int] = frozenset()
    """The voters that are nearly caught up, and so can take over the leadership at once."""
    leader_since_ms: int = 0
    wanted: int = 3
    """The replication factor."""
    barred: frozenset[int] = frozenset()
    """The nodes that may not be given a replica of this range."""
    is_fixed: bool = False
    """Placement may move the leader, but not the replicas."""
    is_moving: bool = False
    """A replica move is running. The only further move allowed is to cancel it."""
    preferred_leader: int | None = None
    """Set if a client assigned the replicas. Neither they nor the leader are then moved for balance."""
    is_metadata: bool = False
    """Its leader is the controller. Moving that cuts off admin requests, so it takes no part in leader balancing."""
    shards: int = 0
    """The number of coordinator shards in the range, or 0 for a topic's range."""
    joining: tuple[int, ...] = ()
    """The node that a move adds. Even as a voter, it completes the move only when it has stored its promotion."""


@dataclass(frozen=True, slots=True)
class Policy:
    """Limits on how many leaders and replicas move at once, and the cooldowns before a balancing move."""

    leader_cooldown_ms: int = 30_000
    """A leadership younger than this is not moved for balance."""
    return_cooldown_ms: int = 10_000
    """A node that has been up for less than this gets no leaderships for balance."""
    max_leader_moves: int = 8
    max_replica_moves: int = 1


@dataclass(frozen=True, slots=True)
class AddReplica:
    """Make `node` a learner of the range, and a voter when it has caught up."""

    range: str
    node: int
    reason: str = field(compare=False)

    def __str__(self) -> str:
        return f"{self.range}: add a replica on node {self.node}: {self.reason}"


@dataclass(frozen=True, slots=True)
class RemoveReplica:
    """Take `node`, a voter or a learner, out of the range's group."""

    range: str
    node: int
    reason: str = field(compare=False)

    def __str__(self) -> str:
        return f"{self.range}: remove the replica on node {self.node}: {self.reason}"


@dataclass(frozen=True, slots=True)
class MoveLeader:
    """Transfer the leadership of the range."""

    range: str
    source: int
    target: int
    reason: str = field(compare=False)

    def __str__(self) -> str:
        return f"{self.range}: move the leader from node {self.source} to node {self.target}: {self.reason}"


Move = AddReplica | RemoveReplica | MoveLeader
"""Moves compare equal regardless of their reasons."""


@dataclass(frozen=True, slots=True)
class Plan:
    """The result of one placement pass.

    `moves` may run concurrently. `waiting` describes the changes that are needed but not possible yet.
    """

    moves: tuple[Move, ...] = ()
    waiting: tuple[str, ...] = ()

    def lines(self) -> list[str]:
        """Describe the plan for a dry run: one line per move, then one per change that waits."""
        if not self.moves and not self.waiting:
            return ["nothing to move: every range is where it should be"]
        return [str(move) for move in self.moves] + [f"waiting: {one}" for one in self.waiting]


@dataclass(frozen=True, slots=True)
class Usage:
    """How many ranges each node holds and leads."""

    held: Counter[int] = field(default_factory=Counter)
    led: Counter[int] = field(default_factory=Counter)

    def add(self, replicas: Iterable[int], leader: int, count: int = 1) -> None:
        """Count a range. A `count` of -1 undoes that."""
        for node in replicas:
            self.held[node] += count
        self.led[leader] += count

    def __add__(self, other: Usage) -> Usage:
        return Usage(self.held + other.held, self.led + other.led)


def place(nodes: Sequence[NodeView], usage: Usage, replication_factor: int) -> tuple[int, ...]:
    """Choose the replicas of a new range, with the preferred leader first.

    Spreads them over racks, then prefers the nodes with the fewest replicas. A node that is draining or down is used
    only if there are too few others, and only for a minority.

    Raises:
        PlacementError: Too few nodes are not leaving, or no majority of the replicas would be up and not draining.
    """
    held, led = usage.held, usage.led
    racks = racks_of((node.id, node.rack) for node in nodes)
    chosen: list[int] = []
    for state in ("up", "draining", "away"):
        left = [node.id for node in nodes if node.state == state]
        while left and len(chosen) < replication_factor:
            used = Counter(racks[node] for node in chosen)
            best = min(left, key=lambda node: (used[racks[node]], held[node], led[node], node))
            chosen.append(best)
            left.remove(best)
    up = {node.id for node in nodes if node.state == "up"}
    if len(chosen) < replication_factor or not has_majority(chosen, up):
        raise PlacementError(
            f"{replication_factor} replicas are asked for; of {len(nodes)} nodes {len(up)} are up and not draining"
        )
    return tuple(sorted(chosen, key=lambda node: (node not in up, led[node], chosen.index(node))))


def decide(nodes: Sequence[NodeView], ranges: Sequence[RangeView], policy: Policy, now_ms: int) -> Plan:
    """Return the next moves, at most one per range. Those of each class of ranges come in the order of urgency."""
    of_shards = _ShardDecision(nodes, [one for one in ranges if one.shards], policy, now_ms).plan()
    others = _Decision(nodes, [one for one in ranges if not one.shards], policy, now_ms).plan()
    return Plan(others.moves + of_shards.moves, others.waiting + of_shards.waiting)


def has_majority(voters: Collection[int], live_nodes: Collection[int]) -> bool:
    return 2 * len(set(voters).intersection(live_nodes)) > len(voters)


class _Decision:
    """The working state of one call of `decide`."""

    def __init__(
        self, nodes: Sequence[NodeView], ranges: Sequence[RangeView], policy: Policy, now_ms: int
    ) -> None:
        self.nodes = {node.id: node for node in nodes}
        self.ranges = ranges
        self.policy = policy
        self.now_ms = now_ms
        self.up = {node.id for node in nodes if node.state == "up"}
        self.down = {node.id for node in nodes if node.is_down or node.state == "away"}
        self.led = Counter(one.leader for one in ranges if one.leader is not None and not one.is_metadata)
        """The leaderships per node, including the moves decided so far."""
        self.moves: list[Move] = []
        self.leader_moves = 0
        self.touched: set[str] = set()
        self.waiting: list[str] = []
        assert len(self.nodes) == len(nodes), "a node is named twice"
        assert len({one.name for one in ranges}) == len(ranges), "a range is named twice"

    def plan(self) -> Plan:
        self._drain_leaders()
        self._move_replicas()
        self._restore_preferred_leaders()
        self._spread_leaders()
        return Plan(tuple(self.moves), tuple(dict.fromkeys(self.waiting)))

    def _move(self, move: Move) -> None:
        self.moves.append(move)
        self.touched.add(move.range)
        if isinstance(move, MoveLeader):
            self.leader_moves += 1
            self.led[move.source] -= 1
            self.led[move.target] += 1

    def _gives_up_leaders(self, node_id: int) -> bool:
        return node_id in self.nodes and self.nodes[node_id].state in GIVING_UP

    def _leaving(self, node_id: int) -> bool:
        return node_id not in self.nodes or self.nodes[node_id].state == "leaving"

    def _why_not(self, node_id: int) -> str:
        node = self.nodes.get(node_id)
        if node is None:
            return f"node {node_id} was removed"
        return f"node {node_id} is {'dead' if node.is_dead and node.state == 'away' else node.state}"

    def _lacks_quorum(self, one: RangeView) -> bool:
        return bool(self.down) and 2 * len(self.down.intersection(one.replicas)) >= len(one.replicas)

    # -- leaders

    def _room_for_leaders(self) -> bool:
        return self.leader_moves < self.policy.max_leader_moves

    def _successors(self, one: RangeView) -> list[int]:
        """Return the replicas that could take over the leadership, the least busy first."""
        able = [
            node for node in one.replicas if node in self.up and node in one.current and node != one.leader
        ]
        return sorted(able, key=lambda node: (self.led[node], node))

    def _drain_leaders(self) -> None:
        """Move leaderships off draining and leaving nodes, regardless of cooldowns."""
        for one in self.ranges:
            if one.leader is None or not self._gives_up_leaders(one.leader):
                continue
            able = self._successors(one)
            if not able:
                self.waiting.append(
                    f"{one.name}: {self._why_not(one.leader)}, but no other replica can lead yet"
                )
            elif self._room_for_leaders():
                self._move(MoveLeader(one.name, one.leader, able[0], self._why_not(one.leader)))

    def _restore_preferred_leaders(self) -> None:
        """Return leaderships to the first replica of an explicit assignment, like `auto.leader.rebalance.enable`."""
        for one in self.ranges:
            target = one.preferred_leader
            if target is None or one.leader is None or not self._room_for_leaders():
                continue
            if self._is_stable(one) and target in self._successors(one) and self._is_warm(target):
                self._move(MoveLeader(one.name, one.leader, target, f"node {target} is its preferred leader"))

    def _is_stable(self, one: RangeView) -> bool:
        """Whether the range's leader may be moved for a reason that is not urgent."""
        if one.leader not in self.up or one.name in self.touched or one.learners:
            return False
        return self.now_ms - one.leader_since_ms >= self.policy.leader_cooldown_ms

    def _is_warm(self, node_id: int) -> bool:
        """Whether the node has been up for long enough to be given leaderships."""
        return self.now_ms - self.nodes[node_id].since_ms >= self.policy.return_cooldown_ms

    def _spread_leaders(self) -> None:
        """Move leaderships to nodes that lead fewer ranges, until no such move is left or allowed."""
        # Ranges that are placed alike allow the same moves, so only the first of each kind needs to be examined.
        alike: defaultdict[object, deque[tuple[int, RangeView]]] = defaultdict(deque)
        leaderless = 0
        for position, one in enumerate(self.ranges):
            if not one.is_metadata and one.preferred_leader is None and self._is_stable(one):
                alike[one.leader, one.replicas, one.current].append((position, one))
            leaderless += one.leader is None
        while self._room_for_leaders():
            choices = [
                (-found[0], queue[0][0], found[1], queue)
                for queue in alike.values()
                if queue and (found := self._lighter(queue[0][1], leaderless)) is not None
            ]
            if not choices:
                return
            _, _, target, queue = min(choices)
            _, one = queue.popleft()
            assert one.leader is not None
            source = one.leader
            counts = f"node {source} leads {self.led[source]} ranges, node {target} leads {self.led[target]}"
            self._move(MoveLeader(one.name, source, target, counts))

    def _lighter(self, one: RangeView, leaderless: int) -> tuple[int, int] | None:
        """Return (gap in leaderships, node) for the replica that should lead this range for balance, if any.

        A gap is tolerated if it is within `LEADER_IMBALANCE`, or if the elections of `leaderless` ranges may close it.
        """
        assert one.leader is not None
        led = self.led[one.leader]
        for target in self._successors(one):
            gap = led - self.led[target]
            if gap >= max(2, led * LEADER_IMBALANCE) + leaderless and self._is_warm(target):
                return gap, target
        return None

    # -- replicas

    def _move_replicas(self) -> None:
        moving: list[RangeView] = []
        # Ranges that are placed alike have the same costs, so only one of each kind needs to be scored.
        alike: defaultdict[object, list[RangeView]] = defaultdict(list)
        for one in self.ranges:
            if one.is_fixed:
                continue
            if one.is_moving or one.learners or len(one.replicas) > one.wanted:
                moving.append(one)
            else:
                alike[one.replicas, one.wanted, one.barred, one.preferred_leader].append(one)
        staying = {
            node.id: node.rack
            for node in self.nodes.values()
            if node.state not in GIVING_UP and not node.is_dead
        }
        held = Counter(node for one in self.ranges for node in one.replicas + one.learners)
        costs = Costs(staying, held)
        for one in moving:
            if one.name not in self.touched:
                self._continue_move(one, costs)
        balances = all(self.down.isdisjoint(one.replicas) or one.is_metadata for one in self.ranges)
        # A move that has lost its quorum must not keep the other ranges waiting.
        running = sum(not self._lacks_quorum(one) for one in moving)
        for _ in range(self.policy.max_replica_moves - running):
            found, replaced = self._next_replica_move(alike.values(), costs, balances=balances)
            if found is None:
                return
            self._move(found)
            costs.held[found.node] += 1 if isinstance(found, AddReplica) else -1
            if replaced is not None:
                costs.held[replaced] -= 1

    def _continue_move(self, one: RangeView, costs: Costs) -> None:
        """Decide the next step of a range whose replicas are moving."""
        for node_id in one.learners or one.joining:
            if node_id not in self.up:
                reason = f"{self._why_not(node_id)}, and was only catching up"
                self._move(RemoveReplica(one.name, node_id, reason))
                return
        if one.learners or one.is_moving:
            return
        # The range has a surplus replica. Remove the one whose removal lowers the total cost most.
        choices = [node for node in one.replicas if has_majority(_less(one.replicas, node), self.up)]
        if not choices:
            self.waiting.append(
                f"{one.name}: has too many replicas, but removing one would leave no majority"
            )
            return

        def order(node: int) -> tuple[tuple[int, ...], bool, Cost, bool, int]:
            cost = costs.change(one.replicas, _less(one.replicas, node), one.wanted)
            return cost[:3], node not in self.down, cost, node == one.leader, node

        self._remove(one, min(choices, key=order))

    def _remove(self, one: RangeView, node_id: int) -> None:
        """Remove a replica. If it is the leader, move the leadership first."""
        node = self.nodes.get(node_id)
        if node is None or node.state != "up":
            reason = f"{self._why_not(node_id)}, and another node has taken its place"
        else:
            reason = f"it has {len(one.replicas)} replicas, {one.wanted} are wanted"
        if one.leader != node_id:
            self._move(RemoveReplica(one.name, node_id, reason))
            return
        able = self._successors(one)
        if able:
            self._move(MoveLeader(one.name, node_id, able[0], f"its replica on node {node_id} goes next"))
        else:
            self.waiting.append(f"{one.name}: the replica on node {node_id} goes, but no other can lead yet")

    def _next_replica_move(
        self, kinds: Iterable[list[RangeView]], costs: Costs, *, balances: bool
    ) -> tuple[AddReplica | RemoveReplica | None, int | None]:
        """Return the new move that lowers the total cost most, if any, and the replica that it will replace."""
        replaced: int | None = None
        best: tuple[Cost, str, int] | None = None
        found: AddReplica | RemoveReplica | None = None
        for kind in kinds:
            untouched = [one for one in kind if one.name not in self.touched]
            if not untouched:
                continue
            one = min(untouched, key=attrgetter("name"))  # The first name wins a tie.
            wanted = one.wanted
            candidates = sorted(self.up - one.barred.union(one.replicas))
            lost = [node for node in one.replicas if node not in costs.racks]
            if self._lacks_quorum(one):
                if lost:
                    why = "its replicas cannot move, because too few of them are up"
                    self.waiting += [f"{other.name}: {why}" for other in untouched]
                continue
            if not candidates and (lost or len(one.replicas) < wanted):
                for other in untouched:
                    found = found or self._shrink(other, lost)
            for target in candidates:
                for gone in [None] if len(one.replicas) < wanted else one.replicas:
                    goal = (*_less(one.replicas, gone), target)
                    order = costs.change(one.replicas, goal, wanted), one.name, target
                    is_needed = order[0][:2] < NOTHING[:2]  # a replica is missing or must go
                    if not is_needed and (one.preferred_leader is not None or not balances):
                        continue
                    if order[0] < NOTHING and (best is None or order < best):
                        best, replaced = order, gone
                        found = AddReplica(one.name, target, self._why_add(one, gone, target, costs))
        return found, replaced

    def _shrink(self, one: RangeView, lost: list[int]) -> RemoveReplica | None:
        """Handle a range for which no node is free: only a leaving node's replica is removed."""
        for node in lost:
            rest = _less(one.replicas, node)
            if self._leaving(node) and node != one.leader and has_majority(rest, self.up):
                return RemoveReplica(
                    one.name, node, f"{self._why_not(node)}, and no other node can take its place"
                )
        if lost:
            why = f"its replica on node {lost[0]} should go ({self._why_not(lost[0])}), but no other node can take it"
        else:
            have = f"{len(one.replicas)} of {one.wanted}"
            why = f"it has {have} replicas, and no node is free for one more"
        self.waiting.append(f"{one.name}: {why}")
        return None

    def _why_add(self, one: RangeView, gone: int | None, target: int, costs: Costs) -> str:
        if gone is None:
            return f"it has {len(one.replicas)} of {one.wanted} replicas"
        if gone not in costs.racks:
            return f"in place of node {gone}: {self._why_not(gone)}"
        racks = Counter(costs.racks[node] for node in one.replicas if node in costs.racks)
        crowd = racks[costs.racks[gone]]
        if crowd > racks[costs.racks[target]] + 1:
            return f"in place of node {gone}: {crowd} replicas of it are in rack {self.nodes[gone].rack}"
        counts = f"holds {costs.held[gone]} replicas; node {target} holds {costs.held[target]}"
        return f"in place of node {gone}, which {counts}"


class _ShardDecision(_Decision):
    """Like `_Decision`, but it balances the number of coordinator shards that each node leads."""

    def _spread_leaders(self) -> None:
        if self.moves or any(one.leader is None for one in self.ranges):
            return
        led: Counter[int] = Counter()
        possible: list[Transfer] = []
        for one in self.ranges:
            assert one.leader is not None
            led[one.leader] += one.shards
            targets = filter(self._is_warm, self._successors(one)) if self._is_stable(one) else ()
            possible += [Transfer(one.name, one.shards, one.leader, target) for target in targets]
        chain = best_chain(led, possible)
        for step in chain:
            most, least = (
                chain[0].source,
                chain[-1].target if chain[-1].target != chain[0].source else chain[0].target,
            )
            reason = f"node {most} leads {led[most]} coordinator shards, node {least} leads {led[least]}"
            self._move(MoveLeader(step.name, step.source, step.target, reason))


def _less(replicas: Sequence[int], gone: int | None) -> tuple[int, ...]:
    return tuple(node for node in replicas if node != gone)
