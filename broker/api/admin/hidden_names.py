"""Removes the names that a caller may not describe from the reports of SealogCluster and SealogInspect.

Ranges and problems are renamed instead of left out. An operator who drains a node must see that it still holds
replicas, and a cluster must not look healthy because the caller cannot see the topic that is offline.
"""

from __future__ import annotations

from typing import Final

from msgspec.structs import replace

from broker.api.context import NodeOrController
from broker.config.topic_names import SHARDS_TOPIC
from broker.metadata.cluster_view import METADATA
from broker.monitoring.problems import Kind
from broker.security.visibility import Visibility
from wire.admin.inspection import NodeStatus, OpenTransaction, Problem, Transactions

HIDDEN: Final = "(hidden)"

_ABOUT_NODES: Final = frozenset(
    kind.label
    for kind in (
        Kind.NO_CONTROLLER,
        Kind.REPLICA_REBUILDING,
        Kind.DISK_FULL,
        Kind.DISK_LOW,
        Kind.NODE_UNREACHABLE,
    )
)
_ABOUT_RANGES: Final = frozenset(
    kind.label
    for kind in (
        Kind.REPLICA_FAILED,
        Kind.REPLICA_DAMAGED,
        Kind.REPLICA_LOST,
        Kind.RANGE_LEADERLESS,
        Kind.RANGE_UNDER_REPLICATED,
    )
)
"""Their subject begins with the name of the range."""


def shown_range(name: str, visibility: Visibility, node: NodeOrController) -> str:
    """Return a range's name, with a hidden topic replaced by its id, which is the same on every node."""
    topic_name, _, partitions = name.partition(" ")
    is_internal = name == METADATA or name.startswith(f"{METADATA} on node ") or topic_name == SHARDS_TOPIC
    if is_internal or visibility.topic(topic_name):
        return name
    topic = node.topics.get(topic_name)
    return f"{HIDDEN}{topic.id.hex if topic is not None else ''} {partitions}"


def shown_status(status: NodeStatus, visibility: Visibility, node: NodeOrController) -> NodeStatus:
    """Return the status with its ranges and problems renamed."""
    if not visibility.is_restricted:
        return status
    sees_all_topics = all(visibility.topic(topic.name) for topic in node.topics)

    def shown_problem(problem: Problem) -> Problem:
        if problem.kind in _ABOUT_NODES:
            return problem
        if problem.kind in _ABOUT_RANGES:
            subject = shown_range(problem.subject, visibility, node)
        elif problem.kind == Kind.TRANSACTION_STUCK.label:
            subject = problem.subject if visibility.transactional_id(problem.subject) else HIDDEN
        else:  # Free text, which may name any topic.
            subject = problem.subject if sees_all_topics else HIDDEN
        if subject == problem.subject:
            return problem
        return replace(
            problem, subject=subject, message=f"{subject}: you may not describe what this is about"
        )

    return replace(
        status,
        ranges=tuple(replace(one, name=shown_range(one.name, visibility, node)) for one in status.ranges),
        problems=tuple(map(shown_problem, status.problems)),
        changes=tuple(
            one if one.is_of_node else replace(one, subject=shown_range(one.subject, visibility, node))
            for one in status.changes
        ),
    )


def shown_transactions(found: Transactions, visibility: Visibility) -> Transactions:
    """Remove hidden topics, groups and sinks from transactions whose own ids are visible."""

    def shown(one: OpenTransaction) -> OpenTransaction:
        sink = one.member_of
        if sink is not None and not visibility.transactional_id(sink.sink):
            sink = replace(sink, sink=HIDDEN, attempt=HIDDEN)
        return replace(
            one,
            partitions=tuple(at for at in one.partitions if visibility.topic(at[0])),
            groups=tuple(filter(visibility.group, one.groups)),
            awaited_partitions=tuple(at for at in one.awaited_partitions if visibility.topic(at[0])),
            awaited_groups=tuple(filter(visibility.group, one.awaited_groups)),
            member_of=sink,
        )

    return replace(found, open=tuple(map(shown, found.open))) if visibility.is_restricted else found
