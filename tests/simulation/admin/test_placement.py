"""Where CreateTopics and CreatePartitions put replicas and leaders, and that they stay there."""

from __future__ import annotations

from collections import Counter

import pytest

from broker.config.broker_config import Limits
from tests.support.sim.admin import grow
from tests.support.sim.deployment import Deployment, new_topic
from tests.support.sim.node import batch
from wire.errors import ErrorCode

PAST_ALL_COOLDOWNS_MS = 35_000


def assigned(*replicas: list[int]) -> tuple[dict[str, tuple[int, ...]], ...]:
    return tuple({"broker_ids": tuple(nodes)} for nodes in replicas)


def test_an_assignment_is_placed_as_given(brokers: Deployment) -> None:
    forward, backward = brokers.nodes, brokers.nodes[::-1]
    assignment = [backward, backward, forward, backward]
    assert brokers.create("t", assignment=assignment) is ErrorCode.none
    assert grow(brokers.client(), "t", 6, assignments=assigned(forward, backward)) is ErrorCode.none
    assignment += [forward, backward]
    brokers.advance(1_000)
    assert brokers.leaders("t") == [replicas[0] for replicas in assignment]
    brokers.restart()
    for node in brokers.nodes:
        assert brokers.replicas("t", node) == assignment
    assert brokers.produce("t", batch(b"x")).error_code is ErrorCode.none


def test_invalid_assignments_are_refused(brokers: Deployment) -> None:
    for assignment in ([[9]], [[0, 0]], [[]], [[0], []], [[0], [0, 1]], [[-1]]):
        assert brokers.create("t", assignment=assignment) is ErrorCode.invalid_replica_assignment, assignment
    brokers.create("t", assignment=[[0]])
    for added in ([[9]], [[0, 1]], [[0], [0]]):
        code = grow(brokers.client(), "t", 2, assignments=assigned(*added))
        assert code is ErrorCode.invalid_replica_assignment, added


def test_an_assignment_needs_a_live_majority_and_room_for_its_ranges() -> None:
    three = Deployment(3, limits=Limits(ranges_per_topic=2))
    assert three.create("t", assignment=[[0], [1], [0]]) is ErrorCode.invalid_replica_assignment
    assert three.create("t", assignment=[[0], [0], [1]]) is ErrorCode.none
    assert grow(three.client(), "t", 4, assignments=assigned([2])) is ErrorCode.invalid_replica_assignment
    down = (three.controller + 1) % 3
    three.cluster.cut_power(down)
    three.advance(4_000)
    assert three.create("u", assignment=[[down]]) is ErrorCode.invalid_replica_assignment
    assert three.create("u", assignment=[three.nodes]) is ErrorCode.none
    assert three.metadata("u").partitions[0].offline_replicas == (down,)


def test_added_partitions_respect_the_limit_of_ranges() -> None:
    three = Deployment(3, limits=Limits(ranges_per_topic=2))
    three.create("t")
    assert grow(three.client(), "t", 4) is ErrorCode.none
    assert three.cluster.controller().topics.get("t").spans == ((0, 0), (1, 3))
    for validate_only in (True, False):
        assert grow(three.client(), "t", 5, validate_only=validate_only) is ErrorCode.invalid_partitions


def test_assigned_ranges_are_not_rebalanced_and_return_to_their_preferred_leader(three: Deployment) -> None:
    preferred = (three.controller + 1) % 3
    order = [preferred, *(node for node in three.nodes if node != preferred)]
    topics = [new_topic(f"replicated-{number}", assignment=[order]) for number in range(3)]
    topics += [new_topic(f"single-{number}", assignment=[[preferred]]) for number in range(3)]
    three.create_many(topics)
    three.cluster.cut_power(preferred)
    three.advance(1_000)
    assert three.leaders("replicated-0")[0] in order[1:]
    three.cluster.heal()
    three.advance(PAST_ALL_COOLDOWNS_MS)
    for topic in topics:
        assert three.leaders(topic["name"]) == [preferred]
        assert three.replicas(topic["name"]) == [list(topic["assignments"][0]["broker_ids"])]


def test_an_assigned_replica_still_leaves_a_draining_node(three: Deployment) -> None:
    node = (three.controller + 1) % 3
    three.create("t", assignment=[[node]])
    three.cluster.drain(node)
    three.advance(6_000)
    (replicas,) = three.replicas("t")
    assert len(replicas) == 1
    assert node not in replicas


@pytest.mark.parametrize("factor", [1, -1])
def test_the_topics_of_one_request_are_spread(brokers: Deployment, factor: int) -> None:
    names = [f"t{number}" for number in range(9)]
    brokers.create_many([new_topic(name, factor=factor) for name in names])
    leaders = Counter(brokers.leaders(name)[0] for name in names)
    assert leaders == dict.fromkeys(brokers.nodes, 9 // len(brokers.nodes))


@pytest.mark.parametrize("size", [1, 3])
def test_the_topics_of_one_request_count_against_the_partition_limit(size: int) -> None:
    brokers = Deployment(size, limits=Limits(partitions=5))
    results = brokers.create_many([new_topic(name, 2) for name in "abc"])
    codes = [results[name].error_code for name in "abc"]
    assert codes == [ErrorCode.none, ErrorCode.none, ErrorCode.invalid_partitions]


def test_new_partitions_get_the_replication_factor_of_their_topic(brokers: Deployment) -> None:
    brokers.create("t", factor=1)
    assert grow(brokers.client(), "t", 4) is ErrorCode.none
    brokers.advance(500)
    assert [len(replicas) for replicas in brokers.replicas("t")] == [1] * 4


def test_the_controller_stays_when_its_node_leads_the_most_ranges(three: Deployment) -> None:
    controller = three.cluster.controller()
    term = controller.node.controller.term
    order = [controller.node_id, *(node for node in three.nodes if node != controller.node_id)]
    three.create_many([new_topic(f"assigned-{number}", assignment=[order]) for number in range(3)])
    three.advance(PAST_ALL_COOLDOWNS_MS - 5_000)
    for request in range(2):
        three.create_many([new_topic(f"t{request}-{number}") for number in range(6)])
        three.advance(1_500)
    assert three.cluster.controller().node.controller.term == term
