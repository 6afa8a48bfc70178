"""The state machine of a replica move in a `RangeRecord`, and the next Raft membership change that it needs. No I/O.

A move adds or removes one node, by setting the record's `target`. It is done when the leader reports, for this `step`,
a committed membership that equals the target. Until then the node keeps its replica, so the move can be reversed.

A sole voter commits without telling anyone, so the other one of two replicas cannot know whether it is still complete.
The record therefore says so first, in `may_be_alone`. Until then, either replica can be rebuilt from the other.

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

from broker.metadata import succession
from broker.metadata.cluster_view import NO_NODE, node_names
from broker.metadata.records import RangeRecord
from raftish.core.membership import Change, Membership, Step


def has_majority(voters: Collection[int], nodes: Collection[int]) -> bool:
    return 2 * len(set(voters).intersection(nodes)) > len(voters)


def removal_obstacle(
    voters: Collection[int], node: int, intact: Collection[int], damaged: Collection[int] = ()
) -> str:
    """Decide whether the replica on `node` may be removed or wiped. See docs/raft.md, "Removing a replica".

    It may if a majority of the other voters is intact, because those have the log and can elect a leader.
    One of them must be undamaged, as the source for repairing the others.

    Args:
        intact: The replicas that respond and are known to have the committed entries.
        damaged: The replicas that report damage. Raft cannot tell, because they may still acknowledge new entries.

    Returns:
        Why the replica must stay, or an empty string if it may go.
    """
    rest = set(voters) - {node}
    if not rest:
        return f"node {node} has the only replica"
    if node in voters and not has_majority(rest, intact):
        return f"without node {node}, no majority would be intact: {node_names(rest - set(intact))} must catch up"
    if node in voters and (sources := rest.intersection(intact)).issubset(damaged):
        return (
            f"without node {node}, no undamaged replica would be left: {node_names(sources)} must be repaired"
        )
    return ""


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


def started(record: RangeRecord, node: int) -> RangeRecord:
    """Return the record with a move that removes `node` if it is a replica, and adds it otherwise."""
    assert succession.is_at_rest(record)
    assert node not in record.left
    return reversed_move(
        replace(record, began=record.founders, target=record.replicas, moved_node=node, may_be_alone=False)
    )


def reversed_move(record: RangeRecord) -> RangeRecord:
    """Return the record with its running move turned around."""
    node = record.moved_node
    target = record.ordered(set(record.target) ^ {node})
    return replace(record, target=target, step=record.step + 1)


def settled(record: RangeRecord, step: int, voters: Collection[int]) -> RangeRecord | None:
    """Return the record with its move completed if the leader's `step` and `voters` show that; otherwise None."""
    if not record.target or step != record.step or set(voters) != set(record.target):
        return None
    gone = record.holders.difference(record.target)
    return replace(
        record,
        replicas=record.target,
        target=(),
        moved_node=NO_NODE,
        may_be_alone=False,
        left=(*record.left, *sorted(gone)),
    )


def next_change(goal: Collection[int], members: Membership, intact: Collection[int]) -> Change | None:
    """Return the leader's next membership change towards `goal`, or None if there is none or it has to wait."""
    wanted, voters = set(goal), members.voters
    for node in sorted(members.learners - wanted):
        return Change(Step.REMOVE, node)
    for node in sorted(members.learners):
        return (
            Change(Step.PROMOTE, node) if node in intact and has_majority(voters | {node}, intact) else None
        )
    for node in sorted(wanted - voters):
        return Change(Step.ADD_LEARNER, node)
    for node in sorted(voters - wanted):
        if not removal_obstacle(voters, node, intact):
            return Change(Step.REMOVE, node)
    return None


def is_done(goal: Collection[int], committed: Membership) -> bool:
    return committed.voters == set(goal) and not committed.learners
