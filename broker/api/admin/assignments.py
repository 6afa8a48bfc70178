"""Validates the explicit replica assignments of CreateTopics and CreatePartitions against the cluster."""

from __future__ import annotations

from broker.controller.controller import Controller
from broker.metadata.assignment import Assignment, check_assignment


def check(node: Controller, assignment: Assignment, factor: int, existing_ranges: int = 0) -> None:
    """Check that new partitions can be placed as a client asks.

    Args:
        node: The controller.
        assignment: The replicas of each new partition.
        factor: How many replicas each partition must have.
        existing_ranges: How many ranges the topic has already.

    Raises:
        KafkaError: INVALID_REPLICA_ASSIGNMENT.
    """
    down = node.cluster.down_nodes()
    check_assignment(
        assignment,
        factor,
        nodes={*(broker.id for broker in node.cluster.brokers()), *down},
        down=down,
        max_ranges=node.config.limits.ranges_per_topic - existing_ranges,
    )
