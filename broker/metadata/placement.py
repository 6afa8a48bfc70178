"""The placement rules: which nodes hold and lead which ranges. Pure functions over plain data.

`place` chooses the replicas of a new range. `decide` returns leadership transfers, and new desired layouts that
`next_step` then carries out. To add a rule, extend `_Decision.plan` for leaders or `placement_cost` for replicas.

- A node never holds two replicas of one range. Only `place` uses nodes that are down, and only for a minority.
- A replica moves only to a node with room for it, and for balance never to one that is low on disk space.
- A dead node's replicas are replaced where another node can take them. No replica moves for balance while a node that
  is down holds one: it would use up the free nodes, and the counts are about to change.
- The ranges of the coordinator shards are a class of their own, with their own counts and limits.
- Moves converge. Each replica move lowers the total cost, and each balancing leader move narrows the gap between two
  nodes. Cooldowns exempt flapping nodes and new leaders from balancing.
"""

from __future__ import annotations

from collections import Counter, defaultdict, deque
from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import dataclass, field
from operator import itemgetter
from typing import Final, Literal

from broker.metadata import moves
from broker.metadata.cluster_view import node_names
from broker.metadata.placement_cost import NOTHING, Costs, racks_of
from broker.metadata.records import Cause, RangeRecord
from broker.metadata.shard_leaders import Transfer, best_chain
from broker.peers.ranges import LeaderStatus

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
    room_bytes: int = 1 << 62
    """The free space above `disk_reserve_bytes`, rounded down. 0 if the disk is full."""
    is_disk_low: bool = False
    max_replicas: int = 1 << 62
    """Its `limits.replicas_per_node`."""
    damaged_groups: frozenset[int] = frozenset()
    """As in its `NodeHeartbeat`."""

    @property
    def takes_replicas(self) -> bool:
        return self.state == "up" and self.room_bytes > 0


def describe_node(nodes: Mapping[int, NodeView], node_id: int) -> str:
    """Say why a node cannot hold a replica."""
    node = nodes.get(node_id)
    if node is None:
        return f"node {node_id} was removed"
    if node.state == "away":
        return f"node {node_id} is {'dead' if node.is_dead else 'down'}"
    if node.state == "up":
        return f"the disk of node {node_id} is full"
    return f"node {node_id} is {node.state}{' and down' if node.is_down else ''}"


@dataclass(frozen=True, slots=True)
class RangeView:
    """A Raft group as placement sees it: a range, or the metadata group."""

    name: str
    """A unique name, shown to operators."""
    replicas: tuple[int, ...]
    """Voters."""
    leader: int | None = None
    current: frozenset[int] = frozenset()
    """The voters that the leader reports as intact and in sync."""
    leader_since_ms: int = 0
    wanted: int = 3
    """The replication factor."""
    barred: frozenset[int] = frozenset()
    """The nodes that may not be given a replica of this range."""
    heading_for: tuple[int, ...] = ()
    """The replicas that the range will have, if it is being changed. Placement then leaves its replicas alone."""
    cause: Cause | None = None
    """Of its desired layout, if it has one."""
    preferred_leader: int | None = None
    """Set if a client assigned the replicas. Neither they nor the leader are then moved for balance."""
    is_metadata: bool = False
    """Its leader is the controller. Moving that cuts off admin requests, so it takes no part in leader balancing."""
    shards: int = 0
    """The number of coordinator shards in the range, or 0 for a topic's range."""
    is_stalled: bool = False
    """The copy to its new replica makes no progress."""
    stalled_by: int | None = None
    """The node of that replica, if the fault lies there."""
    damaged: frozenset[int] = frozenset()
    """The nodes that list the range in their `damaged_groups`."""

    @classmethod
    def of(cls, record: RangeRecord, report: LeaderStatus | None) -> RangeView:
        heading_for = record.goal if record.target or record.becomes else ()
        return cls(
            record.name,
            record.replicas,
            report.leader if report else None,
            frozenset(report.intact).intersection(report.in_sync) if report else frozenset(),
            report.since_ms if report else 0,
            record.factor,
            frozenset(record.left),
            record.desired[0].target.replicas if record.desired else heading_for,
            record.desired[0].cause if record.desired else None,
            record.replicas[0] if record.assigned else None,
            shards=record.last - record.first + 1 if record.holds_shards else 0,
        )


@dataclass(frozen=True, slots=True)
class Policy:
    """Limits on how many leaders and replicas move at once, and the cooldowns before a balancing move."""

    leader_cooldown_ms: int = 30_000
    """A leadership younger than this is not moved for balance."""
    return_cooldown_ms: int = 10_000
    """A node that has been up for less than this gets no leaderships for balance."""
    max_leader_moves: int = 8
    max_copies: int = 4
    """Each copies a whole log, in competition with clients for the leader's disk and network."""
    max_removals: int = 100


@dataclass(frozen=True, slots=True)
class MoveReplicas:
    """Make `replicas` the range's desired layout."""

    range: str
    replicas: tuple[int, ...]
    cause: Cause
    reason: str = field(compare=False)

    def __str__(self) -> str:
        return f"move to {node_names(self.replicas)} ({self.reason})"


@dataclass(frozen=True, slots=True)
class MoveLeader:
    """Transfer the leadership of the range."""

    range: str
    source: int
    target: int
    reason: str = field(compare=False)

    def __str__(self) -> str:
        return f"move the leader from node {self.source} to node {self.target}: {self.reason}"


Move = MoveReplicas | MoveLeader
"""Moves compare equal regardless of their reasons."""


@dataclass(frozen=True, slots=True)
class Plan:
    """The result of one placement pass. The `moves` may run concurrently."""

    moves: tuple[Move, ...] = ()
    waiting: tuple[tuple[str, str], ...] = ()
    """(range, reason) for each change that is needed but not possible now."""
    queued: tuple[str, ...] = ()
    """The ranges whose needed change waits only for the limits of the `Policy`."""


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

    Avoids full disks, spreads them over racks, avoids disks that are low on space, and then prefers the nodes with
    the fewest replicas. A node that is draining or down is used only for a minority, if there are too few others.

    Raises:
        PlacementError: Too few nodes are not leaving, or no majority of the replicas would be up and not draining.
    """
    held, led = usage.held, usage.led
    racks = racks_of((node.id, node.rack) for node in nodes)
    full = {node.id for node in nodes if not node.room_bytes}
    low = {node.id for node in nodes if node.is_disk_low}
    chosen: list[int] = []
    for state in ("up", "draining", "away"):
        left = [node.id for node in nodes if node.state == state]
        while left and len(chosen) < replication_factor:
            used = Counter(racks[node] for node in chosen)
            best = min(
                left,
                key=lambda node: (node in full, used[racks[node]], node in low, held[node], led[node], node),
            )
            chosen.append(best)
            left.remove(best)
    up = {node.id for node in nodes if node.state == "up"}
    if len(chosen) < replication_factor or not moves.has_majority(chosen, up):
        raise PlacementError(
            f"{replication_factor} replicas are asked for; of {len(nodes)} nodes {len(up)} are up and not draining"
        )
    return tuple(sorted(chosen, key=lambda node: (node not in up, led[node], chosen.index(node))))


def decide(
    nodes: Sequence[NodeView],
    ranges: Sequence[RangeView],
    policy: Policy,
    now_ms: int,
    size_of: Callable[[str], int] = lambda name: 0,
) -> Plan:
    """Return the next moves, at most one per range. Those of each class of ranges come in the order of urgency.

    Args:
        size_of: Returns the bytes of a range's log, or 0 if they are unknown.
    """
    shards = _ShardDecision(nodes, [one for one in ranges if one.shards], policy, now_ms, size_of).plan()
    others = _Decision(nodes, [one for one in ranges if not one.shards], policy, now_ms, size_of).plan()
    return Plan(others.moves + shards.moves, others.waiting + shards.waiting, others.queued + shards.queued)


class _Decision:
    """The working state of one call of `decide`."""

    def __init__(
        self,
        nodes: Sequence[NodeView],
        ranges: Sequence[RangeView],
        policy: Policy,
        now_ms: int,
        size_of: Callable[[str], int],
    ) -> None:
        self.size_of = size_of
        self.room = {node.id: node.room_bytes for node in nodes if node.state == "up"}
        """The free bytes of the nodes that are up, less the copies that are running or decided."""
        self.nodes = {node.id: node for node in nodes}
        self.ranges = ranges
        self.policy = policy
        self.now_ms = now_ms
        self.up = {node.id for node in nodes if node.state == "up"}
        self.down = {node.id for node in nodes if node.is_down or node.state == "away"}
        self.led = Counter(one.leader for one in ranges if one.leader is not None and not one.is_metadata)
        """The leaderships per node, including the moves decided so far."""
        stalls = Counter(one.stalled_by for one in ranges if one.is_stalled)
        self.stalling = {node for node in self.up if stalls[node] >= policy.max_copies}
        """The nodes that get no further copy before they continue with those that they have."""
        self.moves: list[Move] = []
        self.leader_moves = 0
        self.touched: set[str] = set()
        self.waiting: list[tuple[str, str]] = []
        self.queued: list[str] = []
        assert len(self.nodes) == len(nodes), "a node is named twice"
        assert len({one.name for one in ranges}) == len(ranges), "a range is named twice"

    def plan(self) -> Plan:
        self._drain_leaders()
        self._move_replicas()
        self._restore_preferred_leaders()
        self._spread_leaders()
        return Plan(tuple(self.moves), tuple(self.waiting), tuple(self.queued))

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
        return describe_node(self.nodes, node_id)

    def _lacks_quorum(self, one: RangeView) -> bool:
        return one.leader is None or 2 * len(self.down.intersection(one.replicas)) >= len(one.replicas)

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
                    (one.name, f"{self._why_not(one.leader)}, but no other replica can lead yet")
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
        if one.leader not in self.up or one.name in self.touched or one.heading_for:
            return False
        return self.now_ms - one.leader_since_ms >= self.policy.leader_cooldown_ms

    def _is_warm(self, node_id: int) -> bool:
        """Whether the node has been up for long enough to be given leaderships, and has room for writes."""
        node = self.nodes[node_id]
        return node.room_bytes > 0 and self.now_ms - node.since_ms >= self.policy.return_cooldown_ms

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
        # Ranges that are placed alike have the same costs, so only one of each kind needs to be scored.
        alike: defaultdict[object, list[RangeView]] = defaultdict(list)
        copies: Counter[Cause | None] = Counter()
        ranges = [one for one in self.ranges if not one.is_metadata]
        for one in ranges:
            if not one.heading_for:
                if one.name not in self.touched:
                    alike[
                        one.replicas, one.wanted, one.barred, one.preferred_leader, one.leader is None
                    ].append(one)
            elif not self._lacks_quorum(one):  # A copy that cannot proceed must not keep the others waiting.
                for node in self.up.intersection(one.heading_for).difference(one.replicas):
                    copies[one.cause] += not one.is_stalled
                    self.room[node] -= self.size_of(one.name)
        staying = {
            node.id: node.rack
            for node in self.nodes.values()
            if node.state not in GIVING_UP and not node.is_dead
        }
        costs = Costs(staying, Counter(node for one in ranges for node in one.heading_for or one.replicas))
        kinds = [kind for kind in alike.values() if self._may_copy(kind, costs)]
        balances = all(self.down.isdisjoint(one.replicas) for one in ranges)
        # A repair does not wait for copies that only serve the balance.
        while copies["repair"] < self.policy.max_copies:
            balances &= copies["repair"] + copies["balance"] < self.policy.max_copies
            cause = self._start_best_copy(kinds, costs, balances=balances)
            if cause is None:
                break
            copies[cause] += 1
        for kind in kinds:
            if kind and (need := self._need(kind[0], costs)):
                if copies["repair"] < self.policy.max_copies and self.stalling.issubset(kind[0].replicas):
                    self._wait(
                        kind, f"{need}, but no other node has room (disk space, limits.replicas_per_node)"
                    )
                else:
                    self.queued += [one.name for one in kind]

    def _need(self, one: RangeView, costs: Costs) -> str:
        """Return why the range's replicas have to change, or an empty string."""
        for node in one.replicas:
            if node not in costs.racks:
                return f"its replica on node {node} should go ({self._why_not(node)})"
        return (
            f"it has {len(one.replicas)} of {one.wanted} replicas" if len(one.replicas) != one.wanted else ""
        )

    def _wait(self, ranges: Iterable[RangeView], reason: str) -> None:
        self.waiting += [(one.name, reason) for one in ranges]

    def _may_copy(self, kind: list[RangeView], costs: Costs) -> bool:
        """Return whether these ranges can get a new replica. If not, remove what must go, or say why they wait."""
        first, need = kind[0], self._need(kind[0], costs)
        if self._lacks_quorum(first):
            self._wait(kind if need else (), "its replicas cannot move, because too few of them are up")
            return False
        spare, has_surplus = self.up.difference(first.replicas), len(first.replicas) > first.wanted
        if spare - first.barred and not has_surplus:
            return True
        # Without a replacement, only a leaving node gives up its replica.
        if unwanted := first.replicas if has_surplus else tuple(filter(self._leaving, first.replicas)):
            for one in kind:
                self._remove_one(one, unwanted, need, costs)
        elif need and spare:
            awaited = self.down.intersection({*first.replicas, *first.barred})
            until = f"; start or remove {node_names(awaited)}" if awaited else ""
            self._wait(kind, f"{need}, but a log still lists {node_names(spare)} as a former voter{until}")
        elif need:
            self._wait(kind, f"{need}, but no other node can take it")
        return False

    def _remove_one(self, one: RangeView, unwanted: Sequence[int], need: str, costs: Costs) -> None:
        """Remove the replica whose removal lowers the total cost most."""
        if len(self.moves) - self.leader_moves >= self.policy.max_removals:
            self.queued.append(one.name)
            return
        intact = one.current - self.down

        def order(node: int) -> tuple[object, ...]:
            cost = costs.change(one.replicas, _less(one.replicas, node), one.wanted)
            is_low = node in self.nodes and self.nodes[node].is_disk_low
            is_kept = bool(moves.removal_obstacle(one.replicas, node, intact, one.damaged))
            return is_kept, cost[:3], node in intact - one.damaged, not is_low, cost, node == one.leader, node

        node = min(unwanted, key=order)
        if obstacle := moves.removal_obstacle(one.replicas, node, intact, one.damaged):
            self._wait([one], f"{need}, but {obstacle}")
        else:
            costs.held[node] -= 1
            self._move(MoveReplicas(one.name, _less(one.replicas, node), "repair", need))

    def _start_best_copy(self, kinds: list[list[RangeView]], costs: Costs, *, balances: bool) -> Cause | None:
        """Decide on the new replica that lowers the total cost most, if there is one, and return its cause."""
        choices = []
        for kind in filter(None, kinds):
            one = kind[0]
            for target in self.up - one.barred.union(one.replicas, self.stalling):
                is_low = self.nodes[target].is_disk_low
                for gone in [None] if len(one.replicas) < one.wanted else one.replicas:
                    cost = costs.change(one.replicas, (*_less(one.replicas, gone), target), one.wanted)
                    is_needed = cost[:2] < NOTHING[:2]  # a replica is missing or must go
                    if is_needed or (
                        cost < NOTHING and balances and one.preferred_leader is None and not is_low
                    ):
                        choices.append(
                            ((cost[:3], is_low, cost, one.name, target), is_needed, kind, gone, target)
                        )
        for _, is_needed, kind, gone, target in sorted(choices, key=itemgetter(0)):
            has_room = self.room[target] > 0 and costs.held[target] < self.nodes[target].max_replicas
            for one in kind if has_room else ():
                if (size := self.size_of(one.name)) < self.room[target]:
                    cause: Cause = "repair" if is_needed else "balance"
                    goal = (*_less(one.replicas, gone), target)
                    self._move(MoveReplicas(one.name, goal, cause, self._why_add(one, gone, target, costs)))
                    kind.remove(one)
                    self.room[target] -= size
                    costs.held.update(goal)
                    costs.held.subtract(one.replicas)
                    return cause
        return None

    def _why_add(self, one: RangeView, gone: int | None, target: int, costs: Costs) -> str:
        if gone is None:
            return f"it has {len(one.replicas)} of {one.wanted} replicas"
        if gone not in costs.racks:
            return self._why_not(gone)
        racks = Counter(costs.racks[node] for node in one.replicas if node in costs.racks)
        crowd = racks[costs.racks[gone]]
        if crowd > racks[costs.racks[target]] + 1:
            return f"{crowd} of its replicas are in rack {self.nodes[gone].rack}"
        return f"node {gone} holds {costs.held[gone]} replicas, node {target} holds {costs.held[target]}"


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
