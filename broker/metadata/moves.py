"""The state machine of a replica move in a `RangeRecord`, and the next Raft membership change that it needs. No I/O.

A move sets the record's `target`. Adding a node appends it, and the node joins as a learner first. Removing a node
drops it. Removing a node that is still being added sets the target back to the current replicas. A range makes one move
at a time. The move is done when the leader reports, for this `step`, a committed membership that equals the target and
has no learners. A removal is never reverted before that, because the group may have dropped the node already.

A former voter is added again only when no log still lists it as a voter: all former voters have deleted their replicas,
and all members have the latest membership. Otherwise its vote, now without a log behind it, could elect a member of an
old membership that lacks committed entries. A node that was removed from the cluster counts as having deleted its
replicas, because a returning node has applied that removal and ignores its vote requests.

A returning node replays old memberships that list it as a voter. Until the record lists it, it campaigns only while the
other voters in its log are exactly the recorded replicas. Each majority of that membership includes a replica with the
latest recorded change, which refuses an old log. It cannot simply wait for the record: once promoted, it may have the
only log that can win, and only a leader completes a move.
"""

from __future__ import annotations

from collections.abc import Collection
from dataclasses import replace

from broker.metadata.placement import AddReplica, Move, RemoveReplica, has_majority
from broker.metadata.records import RangeRecord
from raftish.core.membership import Change, Membership, Step


def may_hold(record: RangeRecord, node: int) -> bool:
    """Return whether the record allows that `node` is still a member of the Raft group."""
    return node in record.holders or (bool(record.target) and node in record.left)


def dropped(record: RangeRecord, node: int) -> RangeRecord | None:
    """Return the record after `node` has deleted its replica, or None if nothing changes."""
    if node not in record.left or node in record.dropped:
        return None
    return replace(record, dropped=(*record.dropped, node))


def forgotten(record: RangeRecord, step: int, *, is_whole: bool) -> RangeRecord | None:
    """Return the record without its former voters once no log lists them any more; otherwise None.

    Args:
        is_whole: All members have durably stored the latest membership change.
    """
    if record.target or not record.left or step != record.step or not is_whole:
        return None
    if not set(record.left) <= set(record.dropped):
        return None
    return replace(record, left=(), dropped=())


def next_move(record: RangeRecord, nodes: Collection[int], up: Collection[int], reason: str) -> Move | None:
    """Return the range's next move towards `nodes`, or None if it has to wait. Replicas are added first."""
    if record.target:
        for node in record.target:
            if node not in record.replicas and (node not in nodes or node not in up):
                return RemoveReplica(
                    record.name, node, "it was only catching up, and is down or no longer wanted"
                )
        return None
    missing = [node for node in nodes if node not in record.replicas]
    if missing:
        free = [node for node in missing if node in up and node not in record.left]
        return AddReplica(record.name, free[0], reason) if free else None
    for node in sorted(set(record.replicas).difference(nodes), key=lambda node: (node in up, node)):
        if has_majority([other for other in record.replicas if other != node], up):
            return RemoveReplica(record.name, node, reason)
    return None


def ordered(record: RangeRecord, move: Move) -> RangeRecord | None:
    """Return the record with `move` started, or None if the move is not possible now."""
    if record.becomes:
        return None  # the range is being split or merged; its children can move later
    if isinstance(move, AddReplica):
        if record.target or move.node in record.replicas or move.node in record.left:
            return None
        return _towards(record, (*record.replicas, move.node))
    if not isinstance(move, RemoveReplica):
        return None
    rest = tuple(node for node in record.replicas if node != move.node)
    if not record.target:
        return _towards(record, rest) if move.node in record.replicas and rest else None
    if move.node in record.target and move.node not in record.replicas:
        given_up = _towards(record, record.replicas)
        return replace(given_up, left=(*record.left, move.node))
    return None


def _towards(record: RangeRecord, target: tuple[int, ...]) -> RangeRecord:
    return replace(record, began=record.founders, target=target, step=record.step + 1)


def settled(record: RangeRecord, step: int, voters: Collection[int]) -> RangeRecord | None:
    """Return the record with its move completed if the leader's `step` and `voters` show that; otherwise None."""
    if not record.target or step != record.step or set(voters) != set(record.target):
        return None
    gone = record.holders.difference(record.target)
    return replace(record, replicas=record.target, target=(), left=(*record.left, *sorted(gone)))


def next_change(goal: Collection[int], members: Membership) -> Change | None:
    """Return the next membership change towards `goal`, or None. Voters are added before others are removed."""
    wanted = set(goal)
    for node in sorted(members.learners - wanted):
        return Change(Step.REMOVE, node)
    for node in sorted(members.learners):
        return Change(Step.PROMOTE, node)
    for node in sorted(wanted - members.voters):
        return Change(Step.ADD_LEARNER, node)
    for node in sorted(members.voters - wanted):
        return Change(Step.REMOVE, node)
    return None


def is_done(goal: Collection[int], committed: Membership) -> bool:
    return committed.voters == set(goal) and not committed.learners
