"""Checks requests to add or remove a node, and reports the fault tolerance that results.

The checks use the metadata group, of which every node is a member.
"""

from __future__ import annotations

from collections.abc import Collection, Mapping

from broker.metadata.cluster_view import METADATA, RangeStatus
from broker.metadata.node_registry import NodeRecord, NodeState
from raftish.core.membership import MAX_MEMBERS
from wire.addresses import split_address
from wire.admin import cluster as messages
from wire.errors import ErrorCode, KafkaError


def check_add(request: messages.Add, nodes: Mapping[int, NodeRecord], group: RangeStatus) -> tuple[str, ...]:
    """Check that the node can be added, and return notices for the operator.

    Raises:
        KafkaError: REASSIGNMENT_IN_PROGRESS, INVALID_REQUEST.
    """
    try:
        _, port = split_address(request.peer)
    except ValueError as error:
        raise KafkaError(ErrorCode.invalid_request, f"invalid peer address: {error}") from error
    if not port:
        raise KafkaError(ErrorCode.invalid_request, f"{request.peer!r} names no port")
    _check_no_other_change(request.node, nodes)
    before = nodes.get(request.node)
    if group.name == METADATA and before is not None and before.node_state is NodeState.REMOVED:
        # Its hard state in the range groups is gone, but other replicas may still rely on its votes.
        raise KafkaError(
            ErrorCode.invalid_request,
            f"node {request.node} was removed and its id cannot be reused; choose a new node id",
        )
    for node, record in nodes.items():
        if (
            node != request.node
            and record.node_state is not NodeState.REMOVED
            and record.peer == request.peer
        ):
            raise KafkaError(ErrorCode.invalid_request, f"node {node} is at {request.peer} already")
    voters = {*group.replicas, request.node}
    if len(voters) > MAX_MEMBERS:
        raise KafkaError(ErrorCode.invalid_request, f"a cluster has at most {MAX_MEMBERS} nodes")
    return _tolerance(len(voters))


def check_remove(
    request: messages.Remove, nodes: Mapping[int, NodeRecord], group: RangeStatus, away: Collection[int]
) -> tuple[str, ...]:
    """Check that the node can be removed, or that its removal can be cancelled. Returns and raises as `check_add`."""
    if request.cancel:
        if request.node not in (*group.replicas, *group.learners):
            problem = f"node {request.node} is not a member any more; its removal is about to finish"
            raise KafkaError(ErrorCode.invalid_request, problem)
        return ()
    _check_no_other_change(request.node, nodes)
    if request.node not in group.replicas:
        return ()
    rest = set(group.replicas) - {request.node}
    if not rest:
        raise KafkaError(ErrorCode.invalid_request, f"node {request.node} is the last one of the cluster")
    up = rest - set(away)
    if 2 * len(up) <= len(rest):
        raise KafkaError(
            ErrorCode.invalid_request,
            f"a majority of the remaining nodes ({_names(rest)}) must be up, but {_names(rest - up)} "
            f"{'is' if len(rest - up) == 1 else 'are'} down: start or remove "
            f"{'it' if len(rest - up) == 1 else 'them'} first",
        )
    return _tolerance(len(rest))


def _check_no_other_change(node: int, nodes: Mapping[int, NodeRecord]) -> None:
    """Allow only one membership change at a time."""
    for other, record in nodes.items():
        if other == node:
            continue
        if record.node_state is NodeState.JOINING:
            how = f"wait for it, or cancel with: sealog cluster remove {other}"
            raise KafkaError(ErrorCode.reassignment_in_progress, f"node {other} is joining: {how}")
        if record.node_state is NodeState.LEAVING:
            how = f"wait for it, or cancel with: sealog cluster remove {other} --cancel"
            raise KafkaError(ErrorCode.reassignment_in_progress, f"node {other} is leaving: {how}")


def _tolerance(count: int) -> tuple[str, ...]:
    """Describe how many node failures a cluster of `count` nodes tolerates."""
    lost = (count - 1) // 2
    notice = f"a {count}-node cluster tolerates {lost or 'no'} node failure{'s' if lost > 1 else ''}"
    if count % 2 == 0:
        notice += f", the same as a {count - 1}-node cluster; use an odd number of nodes"
    return (notice,)


def _names(nodes: Collection[int]) -> str:
    return ", ".join(str(node) for node in sorted(nodes)) or "none"
