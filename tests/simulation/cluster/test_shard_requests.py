"""Requests that concern several coordinator shards, limits over a node's shards, and producer ids."""

from __future__ import annotations

from unittest.mock import patch

import pytest

from broker.config.broker_config import Limits
from broker.coordinator.journal import RangeJournal
from broker.coordinator.range_term import RangeTerm
from tests.simulation.cluster.harness.sim_ranges import SimRanges
from tests.simulation.cluster.mutants import offset_mutants
from tests.support.sim.groups import Member
from tests.support.sim.node import SimNode
from tests.support.sim.producer import Producer, create_topic
from wire.apis import ApiKey
from wire.errors import ErrorCode

OK = ErrorCode.none
NAMES = tuple(f"n{number}" for number in range(12))
OFFSET = ({"name": "t", "partitions": ({"partition_index": 0, "committed_offset": 5},)},)


def init(cluster, node, name):
    return cluster.ask(node, ApiKey.INIT_PRODUCER_ID, 4, transactional_id=name, transaction_timeout=60_000)


def populated():
    """Return a cluster with a consumer group and a transactional id for each name, and the coordinator of each."""
    cluster = SimRanges(1)
    cluster.create_topic("t", 1)
    cluster.whole()
    owners = {name: cluster.coordinator_of(name).node_id for name in NAMES}
    assert set(owners.values()) == set(cluster.names)
    for name, node in owners.items():
        assert init(cluster, node, name).error_code is OK
        answer = cluster.ask(node, ApiKey.OFFSET_COMMIT, 8, group_id=name, topics=OFFSET)
        assert answer.topics[0].partitions[0].error_code is OK
    return cluster, owners


def test_request_with_many_keys_gets_not_coordinator_for_those_of_other_nodes():
    cluster, owners = populated()

    def check(entries, key="group_id", here=OK):
        expected = {name: here if node == 0 else ErrorCode.not_coordinator for name, node in owners.items()}
        assert {getattr(one, key): one.error_code for one in entries} == expected

    fetched = cluster.ask(
        0, ApiKey.OFFSET_FETCH, 8, groups=[{"group_id": name, "topics": None} for name in NAMES]
    )
    check(fetched.groups)
    assert {one.topics[0].partitions[0].committed_offset for one in fetched.groups if not one.error_code} == {
        5
    }
    check(cluster.ask(0, ApiKey.DESCRIBE_GROUPS, 5, groups=NAMES).groups)
    described = cluster.ask(0, ApiKey.CONSUMER_GROUP_DESCRIBE, 0, group_ids=NAMES)
    check(described.groups, here=ErrorCode.group_id_not_found)
    states = cluster.ask(0, ApiKey.DESCRIBE_TRANSACTIONS, 0, transactional_ids=NAMES).transaction_states
    check(states, key="transactional_id")
    added = cluster.ask(
        0,
        ApiKey.ADD_PARTITIONS_TO_TXN,
        4,
        transactions=[
            {
                "transactional_id": one.transactional_id,
                "producer_id": one.producer_id,
                "producer_epoch": one.producer_epoch,
                "topics": [{"name": "t", "partitions": [0]}],
            }
            for one in states
        ],
    )
    assert {
        one.transactional_id: one.topic_results[0].results_by_partition[0].partition_error_code
        for one in added.results_by_transaction
    } == {one.transactional_id: one.error_code for one in states}
    check(cluster.ask(0, ApiKey.DELETE_GROUPS, 2, groups_names=NAMES).results)


@pytest.mark.parametrize("version", [1, 7])
def test_offset_fetch_for_one_group_of_another_node_gets_not_coordinator(version):
    cluster, owners = populated()
    name = next(name for name, node in owners.items() if node != 0)
    answer = cluster.ask(
        0, ApiKey.OFFSET_FETCH, version, group_id=name, topics=[{"name": "t", "partition_indexes": [0]}]
    )
    refused = answer if version >= 2 else answer.topics[0].partitions[0]
    assert refused.error_code is ErrorCode.not_coordinator


def test_request_with_many_keys_does_not_read_a_shard_that_moved_while_it_waited_for_another():
    cluster, owners = populated()
    moved, loading = (next(name for name, node in owners.items() if node == wanted) for wanted in (1, 2))
    cluster.move_coordinator(moved, 0)
    client = cluster.client(0)
    run, group = RangeTerm._run, cluster.shard_group(loading)

    async def run_the_others(term):
        if term.group.number != group:
            await run(term)

    with patch.object(RangeTerm, "_run", run_the_others):
        cluster.members[2].leaderships.transfer_leadership(group, 0)
        cluster.run_until(lambda: cluster.members[0].shards.is_loading)
        number = client.send(
            ApiKey.OFFSET_FETCH, 8, groups=[{"group_id": name, "topics": None} for name in (loading, moved)]
        )
        cluster.advance(10)
        cluster.move_coordinator(moved, 1)
        cluster.run_until(lambda: number in client.answers)
    assert client.answers[number].groups[1].error_code is ErrorCode.not_coordinator


def listed(cluster, api):
    """Return the names that the running nodes list together, or None if one of them refuses."""
    names = []
    for node in list(cluster.members):
        answer = cluster.ask(node, api, 0)
        if answer is None or answer.error_code is not OK:
            return None
        if api is ApiKey.LIST_GROUPS:
            names += [one.group_id for one in answer.groups]
        else:
            names += [one.transactional_id for one in answer.transaction_states]
    return sorted(names)


@pytest.mark.parametrize("api", [ApiKey.LIST_GROUPS, ApiKey.LIST_TRANSACTIONS], ids=lambda api: api.name)
def test_lists_are_complete_or_refused(api):
    cluster, _ = populated()
    assert listed(cluster, api) == sorted(NAMES)
    cluster.cut_power(0)
    # Until node 0 is known to be down, clients ask it too and notice that it does not answer.
    cluster.run_until(lambda: all(0 in one.view.down_nodes() for one in cluster.members.values()))
    cluster.run_until(lambda: cluster.serving_shards() is not None)
    cluster.advance(200)
    assert listed(cluster, api) == sorted(NAMES)
    cluster.cut_power(1)
    cluster.advance(5_000)
    assert listed(cluster, api) is None


def test_incomplete_list_is_detected():
    with offset_mutants.lists_only_the_shards_that_serve(), pytest.raises(AssertionError, match="is None"):
        test_lists_are_complete_or_refused(ApiKey.LIST_GROUPS)


def test_producer_ids_are_unique_across_nodes_and_power_cuts():
    cluster = SimRanges(1)
    ids = []
    for _ in range(3):
        cluster.controller()
        for node in cluster.names * 2:
            while (answer := init(cluster, node, None)) is None or answer.error_code is not OK:
                cluster.advance(20)
            ids.append(answer.producer_id)
        for node in cluster.names:
            cluster.cut_power(node)
        cluster.heal()
    assert len(set(ids)) == len(ids) == 18


def test_node_without_a_controller_uses_up_its_block_or_asks_the_client_to_retry():
    cluster = SimRanges(1)
    cluster.controller()
    assert init(cluster, 0, None).error_code is OK
    for node in cluster.names:
        cluster.isolate(node)
    assert init(cluster, 0, None).error_code is OK
    client = cluster.client(1)
    number = client.send(ApiKey.INIT_PRODUCER_ID, 4, transactional_id=None, transaction_timeout=1)
    cluster.run_until(lambda: number in client.answers)
    assert client.answers[number].error_code is ErrorCode.coordinator_load_in_progress


def test_limits_apply_to_all_shards_of_a_node_together():
    world = SimNode(limits=Limits(transactional_ids=3, open_transactions=2, groups=2))
    assert len({world.shard_of(name).number for name in NAMES[:4]}) == 4
    create_topic(world.client(), "t", 1)
    producers = [Producer(world.client(), name) for name in NAMES[:4]]
    assert [one.init() for one in producers] == [OK, OK, OK, ErrorCode.policy_violation]
    assert [one.send("t", {0: [b"a"]})[0] for one in producers[:3]] == [OK, OK, ErrorCode.policy_violation]
    for name in NAMES[:2]:
        Member(world.client(), name, "t").settle()
    third = Member(world.client(), NAMES[2], "t")
    assert (
        third.client.ask(ApiKey.JOIN_GROUP, 5, **third.join_fields()).error_code
        is ErrorCode.group_max_size_reached
    )


def test_expiry_resumes_when_the_journal_takes_writes_again():
    world = SimNode(
        transactional_id_expiration_ms=1_000,
        transaction_remove_expired_transaction_cleanup_interval_ms=10_000,
    )
    assert Producer(world.client(), "p").init() is OK
    with patch.object(RangeJournal, "is_stalled", True):
        world.scheduler.advance(11_000)
    assert world.coordinator_of("p").get("p") is not None
    world.scheduler.advance(100)
    assert world.coordinator_of("p").get("p") is None


def test_shards_have_no_timers_while_idle():
    world = SimNode()
    create_topic(world.client(), "t", 1)

    def timers():
        world.scheduler.advance(120_000)
        return sum(not timer.cancelled for *_, timer in world.scheduler._timers)

    before = timers()
    for name in NAMES:
        producer = Producer(world.client(), name)
        assert producer.init() is OK
        assert producer.commit_offsets(f"group of {name}", {("t", 0): 1}) is OK
        assert producer.end() is OK
    assert len(list(world.member.shards)) > 10
    assert timers() <= before
