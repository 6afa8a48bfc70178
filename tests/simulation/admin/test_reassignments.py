"""AlterPartitionReassignments, ListPartitionReassignments, ElectLeaders and DescribeQuorum."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import Any

from broker.config.broker_config import Limits
from tests.support.sim.deployment import Deployment
from tests.support.sim.node import batch
from wire.apis import ApiKey
from wire.errors import ErrorCode

OK = ErrorCode.none
PREFERRED, UNCLEAN = 0, 1


def other(brokers: Deployment, distance: int = 1) -> int:
    """A node that is not the controller, if there is one. Requests to it are forwarded."""
    return (brokers.controller + distance) % len(brokers.nodes)


def reassign(
    brokers: Deployment,
    targets: Mapping[int, Sequence[int] | None],
    *,
    topic: str = "t",
    may_resize: bool = True,
) -> list[ErrorCode]:
    partitions = [{"partition_index": index, "replicas": replicas} for index, replicas in targets.items()]
    response = brokers.client().ask(
        ApiKey.ALTER_PARTITION_REASSIGNMENTS,
        1,
        allow_replication_factor_change=may_resize,
        topics=[{"name": topic, "partitions": partitions}],
    )
    return [one.error_code for one in response.responses[0].partitions]


def pending(brokers: Deployment, topics: Any = None) -> dict[int, tuple[list[int], list[int], list[int]]]:
    """(replicas, adding, removing) by partition."""
    response = brokers.client().ask(ApiKey.LIST_PARTITION_REASSIGNMENTS, 0, topics=topics)
    return {
        one.partition_index: (list(one.replicas), list(one.adding_replicas), list(one.removing_replicas))
        for topic in response.topics
        for one in topic.partitions
    }


def finish(brokers: Deployment) -> None:
    for _ in range(120):
        brokers.advance(250)
        if not pending(brokers):
            return
    raise AssertionError(f"still pending: {pending(brokers)}")


def range_count(brokers: Deployment) -> int:
    return len(brokers.cluster.controller().topics.get("t").groups)


def elect(
    brokers: Deployment, partitions: Sequence[int] | None, kind: int = PREFERRED
) -> dict[int, ErrorCode]:
    named = None if partitions is None else [{"topic": "t", "partitions": partitions}]
    response = brokers.client().ask(ApiKey.ELECT_LEADERS, 2, election_type=kind, topic_partitions=named)
    return {
        one.partition_id: one.error_code
        for topic in response.replica_election_results
        for one in topic.partition_result
    }


def test_invalid_reassignments_fail_one_by_one(brokers: Deployment) -> None:
    brokers.create("t", assignment=[[0]] * 6)
    codes = reassign(brokers, {0: [9], 1: [0, 0], 2: [], 3: [-1], 4: None, 5: [0], 6: [0], -1: [0]})
    assert codes == [
        *[ErrorCode.invalid_replica_assignment] * 4,
        ErrorCode.no_reassignment_in_progress,
        OK,
        *[ErrorCode.unknown_topic_or_partition] * 2,
    ]
    assert reassign(brokers, {0: [0]}, topic="absent") == [ErrorCode.unknown_topic_or_partition]
    assert pending(brokers) == {}


def test_a_partition_is_split_off_its_range_and_moves_with_its_records(three: Deployment) -> None:
    three.create("t", assignment=[[0]] * 4)
    assert three.produce("t", batch(b"before")).error_code is OK
    assert reassign(three, {0: [2, 1], 1: [2, 1], 3: [0]}) == [OK] * 3
    moving = ([2, 1, 0], [2, 1], [0])
    assert pending(three) == {0: moving, 1: moving}
    assert pending(three, [{"name": "t", "partition_indexes": [1, 2, 9]}, {"name": "absent"}]) == {1: moving}
    finish(three)
    assert range_count(three) == 2
    assert three.produce("t", batch(b"after")).base_offset == 1
    three.advance(5_000)  # Placement must not restore the old replication factor.
    for node in three.nodes:
        assert three.replicas("t", node) == [[2, 1], [2, 1], [0], [0]]
    wanted = [{"topic": "t", "partitions": [{"partition": 0, "partition_max_bytes": 1 << 20}]}]
    fetched = three.client(three.leaders("t")[0]).ask(ApiKey.FETCH, 11, topics=wanted)
    assert b"before" in fetched.responses[0].partitions[0].records


def test_a_reassignment_survives_a_power_cut_of_the_cluster(three: Deployment) -> None:
    three.create("t", 6, factor=3)
    assert reassign(three, {1: [2], 2: [1]}) == [OK] * 2
    three.advance(400)
    assert pending(three)
    three.restart()
    finish(three)
    replicas = three.replicas("t")
    assert replicas[1:3] == [[2], [1]]
    assert [len(one) for one in replicas] == [3, 1, 1, 3, 3, 3]


def test_a_cancellation_restores_the_first_replicas_even_while_the_new_node_is_down(
    three: Deployment,
) -> None:
    first, second, down = three.controller, other(three), other(three, 2)
    three.create("t", assignment=[[first]] * 2)
    three.cluster.cut_power(down)
    three.advance(4_000)
    assert reassign(three, {0: [down]}) == [ErrorCode.invalid_replica_assignment]
    assert reassign(three, {0: [second, first, down]}) == [OK]
    three.advance(3_000)
    assert reassign(three, {0: [down, second, first]}) == [OK]
    assert pending(three) == {0: ([down, second, first], [down], [])}
    assert reassign(three, {0: None, 1: None}) == [OK, ErrorCode.no_reassignment_in_progress]
    finish(three)
    assert three.replicas("t") == [[first], [first]]


def test_a_cancellation_at_any_step_restores_the_first_replicas(three: Deployment) -> None:
    three.create("t", assignment=[[0]])
    cancelled = 0
    for delay_ms in range(0, 160, 20):
        (source,) = three.replicas("t")[0]
        target = (source + 1) % 3
        assert reassign(three, {0: [target]}) == [OK]
        three.advance(delay_ms)
        in_time = reassign(three, {0: None}) == [OK]
        cancelled += in_time
        finish(three)
        assert three.replicas("t") == [[source if in_time else target]]
    assert cancelled >= 3


def test_limits_on_the_replication_factor_and_the_number_of_ranges() -> None:
    three = Deployment(3, limits=Limits(ranges_per_topic=2))
    three.create("t", assignment=[[0]] * 3)
    assert reassign(three, {0: [0, 1]}, may_resize=False) == [ErrorCode.invalid_replication_factor]
    assert reassign(three, {1: [1]}) == [ErrorCode.invalid_replica_assignment]
    assert reassign(three, {2: [1]}, may_resize=False) == [OK]
    assert reassign(three, {0: [2]}) == [ErrorCode.invalid_replica_assignment], "pending splits count too"


def test_deleting_a_topic_ends_its_reassignments(three: Deployment) -> None:
    three.create("t", assignment=[[0]] * 2)
    reassign(three, {0: [1]})
    three.client().ask(ApiKey.DELETE_TOPICS, 5, topic_names=["t"], timeout=30_000)
    three.create("t", assignment=[[0]] * 2)
    assert pending(three) == {}


def test_no_election_is_needed_for_a_partition_with_its_preferred_leader(brokers: Deployment) -> None:
    brokers.create("t", assignment=[brokers.nodes])
    for kind in (PREFERRED, UNCLEAN):
        assert elect(brokers, [0, 1], kind) == {
            0: ErrorCode.election_not_needed,
            1: ErrorCode.unknown_topic_or_partition,
        }
        assert elect(brokers, None, kind) == {}
    assert elect(brokers, [0], 7) == {0: ErrorCode.invalid_request}


def test_a_preferred_election_follows_a_reordering_of_the_replicas(three: Deployment) -> None:
    three.create("t", assignment=[[0, 1, 2]] * 2)
    reassign(three, {0: [2, 1, 0], 1: [2, 1, 0]})
    finish(three)
    assert (three.leaders("t"), range_count(three)) == ([0, 0], 1)
    assert elect(three, None) == {0: OK, 1: OK}
    assert three.leaders("t") == [2, 2]


def test_elections_fail_while_the_needed_replica_is_down(three: Deployment) -> None:
    down = other(three)
    three.create("t", assignment=[[down, three.controller, other(three, 2)]] * 2)
    reassign(three, {1: [down]})
    finish(three)
    three.cluster.cut_power(down)
    three.advance(4_000)
    assert elect(three, [0, 1]) == dict.fromkeys([0, 1], ErrorCode.preferred_leader_not_available)
    assert elect(three, None, UNCLEAN) == {1: ErrorCode.eligible_leaders_not_available}


def quorum(brokers: Deployment, topic: str = "__cluster_metadata") -> Any:
    topics = [{"topic_name": topic, "partitions": [{"partition_index": 0}]}]
    return brokers.client(other(brokers)).ask(ApiKey.DESCRIBE_QUORUM, 2, topics=topics)


def test_the_quorum_lists_every_node_with_its_progress(brokers: Deployment) -> None:
    (before,) = quorum(brokers).topics[0].partitions
    brokers.create("t")
    response = quorum(brokers)
    (state,) = response.topics[0].partitions
    assert state.leader_id == brokers.controller
    assert state.high_watermark > before.high_watermark
    assert [one.replica_id for one in state.current_voters] == brokers.nodes
    assert all(one.log_end_offset > before.high_watermark for one in state.current_voters)
    assert sorted(one.node_id for one in response.nodes) == brokers.nodes
    assert quorum(brokers, "t").topics[0].partitions[0].error_code is ErrorCode.unknown_topic_or_partition


def test_the_quorum_shows_a_voter_that_is_down_as_behind(three: Deployment) -> None:
    down = other(three, 2)
    three.cluster.cut_power(down)
    three.advance(4_000)
    three.create("t", factor=1)
    (state,) = quorum(three).topics[0].partitions
    behind, leader = state.current_voters[down], state.current_voters[three.controller]
    assert behind.log_end_offset < state.high_watermark
    assert leader.last_fetch_timestamp - behind.last_fetch_timestamp >= 3_000
    assert behind.last_caught_up_timestamp == -1
