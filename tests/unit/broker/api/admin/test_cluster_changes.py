"""Adding and removing nodes: validation, fault tolerance warnings and progress messages."""

from __future__ import annotations

import pytest

from broker.api.admin.cluster_changes import check_add, check_remove
from broker.cli.cluster_progress import coming_in, going_out
from broker.metadata.cluster_view import RangeStatus
from broker.metadata.node_registry import NodeRecord
from wire.admin.cluster import Add, Node, Range, Remove, Response
from wire.errors import ErrorCode, KafkaError

UP = {1: NodeRecord("UP", peer="a:1"), 2: NodeRecord("UP", peer="b:1"), 3: NodeRecord("UP", peer="c:1")}


def group(*voters):
    return RangeStatus("everything", voters, 1, 5)


@pytest.mark.parametrize(
    ("request_", "nodes", "error", "said"),
    [
        (Add(node=4, peer="nowhere"), UP, ErrorCode.invalid_request, "invalid peer address"),
        (Add(node=4, peer="h:0"), UP, ErrorCode.invalid_request, "names no port"),
        (Add(node=4, peer="b:1"), UP, ErrorCode.invalid_request, "node 2 is at b:1 already"),
        (
            Add(node=4, peer="h:1"),
            UP | {5: NodeRecord("JOINING")},
            ErrorCode.reassignment_in_progress,
            "node 5 is joining: wait for it, or cancel with: sealog cluster remove 5",
        ),
        (
            Add(node=4, peer="h:1"),
            UP | {3: NodeRecord("LEAVING")},
            ErrorCode.reassignment_in_progress,
            "3 is leaving",
        ),
    ],
)
def test_invalid_node_addition_is_refused(request_, nodes, error, said):
    with pytest.raises(KafkaError, match=said) as refused:
        check_add(request_, nodes, group(1, 2, 3))
    assert refused.value.code is error


def test_membership_change_reports_resulting_fault_tolerance():
    add, remove = Add(node=4, peer="h:1"), Remove(node=3)
    assert (
        "4-node cluster tolerates 1 node failure, the same as a 3-node"
        in check_add(add, UP, group(1, 2, 3))[0]
    )
    assert check_add(add, UP, group(1, 2, 3, 5)) == ("a 5-node cluster tolerates 2 node failures",)
    assert "2-node cluster tolerates no node failure" in check_remove(remove, UP, group(1, 2, 3), [])[0]
    assert check_remove(remove, UP, group(1, 3), []) == ("a 1-node cluster tolerates no node failure",)


def test_unsafe_node_removal_is_refused():
    with pytest.raises(KafkaError, match="node 1 is the last one"):
        check_remove(Remove(node=1), UP, group(1), [])
    with pytest.raises(KafkaError, match=r"\(1, 3\) must be up, but 3 is down: start or remove it first"):
        check_remove(Remove(node=2), UP, group(1, 2, 3), [3])
    assert check_remove(Remove(node=3), UP, group(1, 2, 3), [3]), "an unreachable node can be removed"
    with pytest.raises(KafkaError, match="node 3 is leaving"):
        check_remove(Remove(node=2), UP | {3: NodeRecord("LEAVING")}, group(1, 2, 3), [])
    coming = UP | {4: NodeRecord("JOINING")}
    assert check_remove(Remove(node=4), coming, group(1, 2, 3), []) == (), (
        "removing a joining node cancels the join"
    )


def seen(*nodes, voters=(1, 2, 3), learners=(), leader=1, lag=None, joining=None):
    return Response(
        nodes=tuple(
            Node(id=node, peer=f"n{node}:1", state="JOINING" if node == joining else "UP") for node in nodes
        ),
        ranges=(
            Range(
                name="everything", replicas=voters, leader=leader, epoch=1, learners=learners, lag=lag or {}
            ),
        ),
    )


def test_progress_messages_for_joining_and_leaving_nodes():
    assert coming_in(4, seen(1, 2, 3)) == ("node 4 was removed before it joined", True)
    assert "--peers 4@n4:1," in coming_in(4, seen(1, 2, 3, 4)).said
    learner = coming_in(4, seen(1, 2, 3, 4, learners=(4,), lag={4: 1234}))
    assert learner == ("node 4 is catching up, 1,234 entries are left", False)
    assert not coming_in(4, seen(1, 2, 3, 4, voters=(1, 2, 3, 4), joining=4)).is_done, (
        "the next change is still refused"
    )
    assert coming_in(4, seen(1, 2, 3, 4, voters=(1, 2, 3, 4))) == (
        "node 4 has joined: the cluster has 4 nodes",
        True,
    )
    assert going_out(1, seen(1, 2, 3)) == ("node 1 is transferring its leadership", False)
    assert going_out(2, seen(1, 2, 3)) == ("node 2 is being removed", False)
    gone = going_out(2, seen(1, voters=(1,)))
    assert gone.is_done
    assert "the cluster has 1 node." in gone.said
