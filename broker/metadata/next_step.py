"""The reconciler's decision: the next single step of a range towards its desired layout. No I/O and no memory.

See docs/raft.md, "The reconciler". `tests/simulation/model/test_reconciler.py` checks it exhaustively.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Mapping, Sequence
from dataclasses import dataclass, field, replace
from typing import NamedTuple

from broker.metadata import desired, moves, succession
from broker.metadata.cluster_view import node_names
from broker.metadata.placement import NodeView, describe_node
from broker.metadata.records import Desired, RangeRecord
from broker.peers.ranges import LeaderStatus


@dataclass(frozen=True, slots=True)
class ClusterState:
    """All that a step may depend on."""

    ranges: Mapping[int, RangeRecord]
    """The committed records, by Raft group id."""
    changing: Collection[int]
    """Those of `ranges` that are being split or merged."""
    nodes: Mapping[int, NodeView]
    """The cluster's members. A node that is missing here has been removed."""
    report_of: Callable[[int], LeaderStatus | None]
    """Returns what the leader of a Raft group has last reported."""
    now_ms: int = 0
    """The creation time for new records."""

    def is_live(self, node: int) -> bool:
        return node in self.nodes and not self.nodes[node].is_down

    def is_leaving(self, node: int) -> bool:
        return node not in self.nodes or self.nodes[node].state == "leaving"

    def damaged(self, group: int) -> set[int]:
        """Return the nodes whose last heartbeat listed their replica as failed, damaged or being rebuilt."""
        return {one.id for one in self.nodes.values() if group in one.damaged_groups}


@dataclass(frozen=True, slots=True)
class Step:
    """One metadata write, or without `records`, the reason why the range waits. `text` names no topic."""

    text: str
    records: Mapping[int, RangeRecord | None] = field(default_factory=dict)
    """The new records by Raft group id. None deletes one."""
    children: Sequence[succession.Span] = ()
    """The ranges into which `records` are to be split or merged. The caller allocates their ids."""


def next_step(group: int, cluster: ClusterState, busy: Collection[int] = ()) -> Step | None:
    """Return the next step of a range, or None if it has its desired layout.

    Args:
        busy: The nodes to which no merge or reassignment may begin to copy. Placement limits its own copies.
    """
    return _Range(group, cluster, busy).next_step()


class Stall(NamedTuple):
    """Why a copy makes no progress."""

    reason: str
    target: int | None = None
    """The node of the new replica, if the fault lies there."""


def find_stall(group: int, cluster: ClusterState) -> Stall | None:
    """Return what stops the running move of a range from adding its replica, or None if nothing is known to."""
    node, report = cluster.ranges[group].moved_node, cluster.report_of(group)
    if report is None or not cluster.is_live(report.leader):
        return Stall("the range has no leader")
    if not cluster.is_live(node) or not cluster.nodes[node].room_bytes:
        return Stall(describe_node(cluster.nodes, node), node)
    if node in report.learners and node not in report.responding:
        return Stall("it does not respond to the leader", node)
    if node in (damaged := cluster.damaged(group)):
        return Stall("it has failed or is being rebuilt", node)
    if not moves.has_majority({*report.voters, node}, {*report.intact, node}):
        return Stall(f"{node_names(set(report.voters).difference(report.intact))} must catch up")
    if (sources := set(report.intact) - {node}) and sources <= damaged:
        return Stall(f"{node_names(sources)} must be repaired")
    return None


def describe_goal(record: RangeRecord) -> str:
    """Say what an unfinished range is heading for, without naming its topic."""
    if record.becomes:
        verb = "split" if len(record.becomes) > 1 else "merge"
        return f"{verb} into {', '.join(f'{first}-{last}' for _, first, last in record.becomes)}"
    if not record.desired:
        return f"stay on {node_names(record.goal)}"
    one = record.desired[0]
    nodes = node_names(one.target.replicas)
    return (
        f"{one.cause} of {one.first}-{one.last} to {nodes}"
        if one.is_requested
        else f"move to {nodes} ({one.reason})"
    )


class _Range:
    """The inputs of one call of `next_step`."""

    def __init__(self, group: int, cluster: ClusterState, busy: Collection[int]) -> None:
        self.group = group
        self.cluster = cluster
        self.busy = busy
        self.record = cluster.ranges[group]

    def next_step(self) -> Step | None:
        record = self.record
        if record.becomes:
            return self._delete_parent() if record.retired else self._create_children()
        if step := self._drop_impossible():
            return step
        # A removed node may never report. No node votes for it, so its replica is harmless.
        for node in record.left:
            if node not in self.cluster.nodes and (changed := moves.dropped(record, node)):
                return self._write(f"node {node} was removed with its replica", changed)
        report = self.cluster.report_of(self.group)
        if report is None or not self.cluster.is_live(report.leader):
            text = "waiting for a leader"
            if damaged := self.cluster.damaged(self.group):
                text += f"; the log is lost or damaged on {node_names(damaged)}"
            return self._wait(text, record.holders) if record.target or record.desired else None
        if record.target:
            return self._continue_move(report)
        if changed := moves.forgotten(record, report.step, is_whole=report.all_have_membership):
            return self._write(f"no log lists {node_names(record.left)} any more", changed)
        if not record.desired:
            return None
        if len(spans := desired.spans(record)) > 1:
            return Step("splitting off the reassigned partitions", {self.group: record}, spans)
        (wanted,) = record.desired
        if set(record.replicas) == set(wanted.target.replicas):
            return self._finish(wanted)
        if report.step != record.step:
            return Step(f"waiting for node {report.leader}, the leader, to confirm the members")
        return self._start_move(wanted, report)

    def _write(self, text: str, record: RangeRecord) -> Step:
        return Step(text, {self.group: record})

    def _wait(self, text: str, needed: Collection[int]) -> Step:
        down = [
            describe_node(self.cluster.nodes, node)
            for node in sorted(needed)
            if not self.cluster.is_live(node)
        ]
        return Step("; ".join([text, *down]))

    # Desired layouts that cannot be reached.

    # fault point: reconciler.drop-impossible
    def _drop_impossible(self) -> Step | None:
        for wanted in self.record.desired:
            if self.record.lost:
                return self._give_up(wanted, "the range is lost")
            for node in wanted.target.replicas:
                if self._rules_out(wanted, node):
                    return self._give_up(wanted, describe_node(self.cluster.nodes, node))
        return None

    def _rules_out(self, wanted: Desired, node: int) -> bool:
        view, is_new = self.cluster.nodes.get(node), node not in self.record.replicas
        if not wanted.is_requested:
            return is_new and (view is None or not view.takes_replicas)
        if view is None or view.state == "leaving" or (is_new and view.is_dead):
            return True
        return wanted.cause == "merge" and (view.state == "draining" or (is_new and not view.room_bytes))

    def _blocked(self, wanted: Desired, text: str, needed: Collection[int]) -> Step:
        """Wait for the `needed` nodes. A request waits until one is dead, but placement can choose others at once."""
        step, nodes = self._wait(text, needed), self.cluster.nodes
        down = [nodes[node] for node in needed if node in nodes and nodes[node].is_down]
        if any(not wanted.is_requested or (one.is_dead and one.state != "leaving") for one in down):
            return self._give_up(wanted, step.text)
        return step

    def _give_up(self, wanted: Desired, reason: str) -> Step:
        text = f"the {wanted.cause} is given up: {reason}"
        if wanted.cause == "merge":
            return Step(text, desired.without_merge(self.cluster.ranges, wanted, reason))
        rest = list(self.record.desired)
        if wanted.original is None or wanted.original == wanted.target:
            rest.remove(wanted)
        else:
            rest[rest.index(wanted)] = replace(wanted, target=wanted.original)
        return self._write(text, replace(self.record, desired=tuple(rest)))

    # Replica moves.

    def _removal_obstacle(self, voters: Collection[int], node: int, intact: Collection[int]) -> str:
        return moves.removal_obstacle(voters, node, intact, self.cluster.damaged(self.group))

    # fault point: reconciler.start-move
    def _start_move(self, wanted: Desired, report: LeaderStatus) -> Step:
        """All new replicas become voters before an old one is removed."""
        record, cluster, nodes = self.record, self.cluster, wanted.target.replicas
        missing = [node for node in nodes if node not in record.replicas]
        surplus = [node for node in record.replicas if node not in nodes]
        for node in missing:
            if cluster.is_live(node) and node not in record.left:
                if wanted.is_requested and node in self.busy:
                    return Step("waiting for other ranges to finish copying")
                return self._write(f"adding a replica on node {node}", moves.started(record, node))
        needed, text = set(missing or nodes), f"waiting to add {node_names(missing)}"
        if not set(missing).isdisjoint(record.left):
            needed |= {*record.replicas, *record.left}.difference(record.dropped)
            text += ", which a log still lists as a former voter"
        if missing:
            surplus = self._cannot_wait(surplus, needed)
        intact = list(filter(cluster.is_live, report.intact))
        for node in sorted(surplus, key=lambda node: (node in intact, node == report.leader, node)):
            if not (text := self._removal_obstacle(record.replicas, node, intact)):
                return self._write(f"removing the replica on node {node}", moves.started(record, node))
        if not wanted.is_requested and cluster.damaged(self.group).intersection(intact).issuperset(nodes):
            # A repair may be disabled or lack disk space, and placement can keep another replica instead.
            return self._give_up(wanted, text)
        return self._blocked(wanted, text, needed)

    # fault point: reconciler.cannot-wait
    def _cannot_wait(self, surplus: list[int], needed: Collection[int]) -> list[int]:
        """A node's removal does not wait for a replacement that needs a node which is down, perhaps that same node."""
        return (
            [] if all(map(self.cluster.is_live, needed)) else list(filter(self.cluster.is_leaving, surplus))
        )

    def _continue_move(self, report: LeaderStatus) -> Step:
        record, node = self.record, self.record.moved_node
        if changed := moves.settled(record, report.step, report.voters):
            return self._write(f"the replicas are on {node_names(changed.replicas)}", changed)
        is_wanted = len(desired.spans(record)) == 1 and any(
            node in one.target.replicas for one in record.desired
        )
        if node in record.replicas:
            # A reversed removal is completed, unless the Raft group had dropped the node already.
            should_stay = node in record.target and node in report.voters
        else:
            should_stay = node in record.target and is_wanted and self.cluster.is_live(node)
        should_stay |= self._is_indispensable(node, report)
        if should_stay != (node in record.target):
            text = f"{'keeping' if should_stay else 'abandoning'} the replica on node {node}"
            return self._write(text, moves.reversed_move(record))
        if not should_stay:
            if obstacle := self._removal_obstacle(report.voters, node, report.intact):
                return Step(obstacle)
            if record.needs_both_voters and report.ready_step == record.step:
                return self._write(
                    f"{node_names(record.target)} may become the only voter",
                    replace(record, may_be_alone=True),
                )
            return Step(f"removing the replica on node {node}")
        if stall := find_stall(self.group, self.cluster):
            return Step(f"waiting for the new replica on node {node}: {stall.reason}")
        return Step(f"copying to node {node}")

    # fault point: reconciler.is-indispensable
    def _is_indispensable(self, node: int, report: LeaderStatus) -> bool:
        """Whether the Raft group works only with this voter, because another one has failed during the move."""
        working = list(filter(self.cluster.is_live, report.responding))
        return moves.has_majority(report.voters, working) and bool(
            self._removal_obstacle(report.voters, node, working)
        )

    def _finish(self, wanted: Desired) -> Step:
        target, ranges = wanted.target, self.cluster.ranges
        if wanted.cause != "merge":
            done = replace(
                self.record,
                replicas=target.replicas,
                wanted=target.factor,
                assigned=target.assigned,
                desired=(),
            )
            return self._write(f"the {wanted.cause} is complete", done)
        if any(group not in ranges or ranges[group].merge != wanted for group in wanted.parents):
            return self._give_up(wanted, "its partitions are in other ranges now")
        parents = {group: ranges[group] for group in wanted.parents}
        if all(map(succession.is_at_rest, parents.values())) and succession.same_members(parents.values()):
            return Step("merging", parents, [(wanted.first, wanted.last)])
        return Step("waiting for the other ranges of the merge to arrive")

    # Splits and merges.

    def _create_children(self) -> Step:
        cluster = self.cluster
        parents = {
            group: cluster.ranges[group]
            for group in sorted(cluster.changing)
            if cluster.ranges[group].becomes == self.record.becomes and not cluster.ranges[group].retired
        }
        reports = {group: report for group in parents if (report := cluster.report_of(group)) is not None}
        for group, one in parents.items():
            if not succession.has_ended(one, reports.get(group)):
                return self._wait(
                    f"waiting for a leader of {one.first}-{one.last} to end its log", one.replicas
                )
        retired, children = succession.succeeded(parents, reports, cluster.now_ms)
        return Step(f"replaced by the Raft groups {sorted(children)}", retired | children)

    def _delete_parent(self) -> Step:
        reports = {child: self.cluster.report_of(child) for child, _, _ in self.record.becomes}
        if succession.is_over(self.record, self.cluster.ranges, reports):
            return Step("all replicas have the new ranges", {self.group: None})
        return self._wait("waiting for all replicas to create the new ranges", self.record.replicas)
