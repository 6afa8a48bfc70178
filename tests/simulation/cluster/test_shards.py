"""Coordinator shards as clients and operators see them: routing, placement, and independence from the controller."""

from __future__ import annotations

from unittest.mock import patch

import msgspec
import pytest

from broker.api.groups import find_coordinator
from broker.config.broker_config import Limits
from broker.config.topic_names import SHARDS_TOPIC
from broker.coordinator import manager
from broker.groups.consumer.embedded import write_assignment
from broker.replicas.raft.metadata_group import METADATA_GROUP
from tests.simulation.cluster.harness.sim_ranges import RAFT, Operator, SimRanges, led_shards, shard_ranges
from tests.simulation.cluster.harness.sim_recovery import go_on_alone, recovery_of
from tests.simulation.cluster.harness.sim_transactors import PARTITIONS, Transactor, judge, read_committed
from tests.support.sim.groups import Member
from tests.support.sim.node import SimNode, batch
from tests.support.sim.producer import Producer, create_topic, produce_fields
from tests.support.sim.routing import key_in_shard
from tests.support.sim.world import nothing_is_lost
from txn import keys
from txn.core.table import SPARE_SEQS
from wire.apis import APIS, ApiKey
from wire.errors import ErrorCode

OK = ErrorCode.none
OFFSETS = ({"name": "t", "partitions": ({"partition_index": 0, "committed_offset": 5},)},)
JOIN = {"session_timeout": 30_000, "protocol_type": "p", "protocols": ({"name": "a", "metadata": b""},)}


def started(nodes=3, seed=1, **config):
    cluster = SimRanges(seed, nodes=nodes, **config)
    cluster.run_until(lambda: cluster.serving_shards() is not None)
    cluster.create_topic("t", 6, factor=-1)
    cluster.whole()
    return cluster


def ask(cluster, key, api, version, /, **fields):
    return cluster.client(cluster.coordinator_of(key).node_id).ask(api, version, **fields)


def commit_offset(cluster, group):
    answer = ask(cluster, group, ApiKey.OFFSET_COMMIT, 8, group_id=group, topics=OFFSETS)
    assert answer.topics[0].partitions[0].error_code is OK


def committed_offsets(cluster, group):
    answer = ask(cluster, group, ApiKey.OFFSET_FETCH, 7, group_id=group, topics=None)
    return [one.committed_offset for topic in answer.topics for one in topic.partitions]


def other_than(cluster, node):
    return next(one for one in cluster.members if one != node)


# What clients see.


def test_clients_cannot_see_or_touch_the_shards():
    world = SimNode(limits=Limits(partitions=1))
    client = world.client()
    topic_id = next(iter(world.topics.ranges.values())).id
    assert client.ask(ApiKey.METADATA, 12, topics=None).topics == ()
    wanted = ({"name": SHARDS_TOPIC, "topic_id": None}, {"name": None, "topic_id": topic_id})
    for topic in wanted:
        (found,) = client.ask(ApiKey.METADATA, 12, topics=(topic,), allow_auto_topic_creation=True).topics
        assert (found.error_code is OK, found.partitions) == (False, ())
        (deleted,) = client.ask(ApiKey.DELETE_TOPICS, 6, topics=(topic,), timeout=1000).responses
        assert deleted.error_code in (ErrorCode.unknown_topic_or_partition, ErrorCode.unknown_topic_id)
    written = client.ask(ApiKey.PRODUCE, 9, **produce_fields(SHARDS_TOPIC, {0: batch(b"v")}))
    assert written.responses[0].partition_responses[0].error_code is ErrorCode.unknown_topic_or_partition
    topics = [{"name": name, "num_partitions": 1, "replication_factor": 1} for name in (SHARDS_TOPIC, "t")]
    created = client.ask(ApiKey.CREATE_TOPICS, 7, topics=topics, timeout=30_000).topics
    # The shards do not count towards the limit of one partition.
    assert [one.error_code for one in created] == [ErrorCode.invalid_topic_exception, OK]
    assert [one.name for one in world.member.view.ranges()] == ["metadata", f"{SHARDS_TOPIC} 0-35", "t 0"]


def test_the_number_of_shards_is_fixed_by_the_first_start():
    world = SimNode(coordinator_shards=5)
    world.config = msgspec.structs.replace(world.config, coordinator_shards=7)
    world.restart()
    assert world.member.view.shard_count == 5


def test_every_node_names_the_leader_of_the_shard():
    cluster = started()
    cluster.advance(100)
    keys = [key_in_shard(shard) for shard in (0, 12, 24)]
    leaders = [cluster.coordinator_of(key).node_id for key in keys]
    assert sorted(leaders) == [0, 1, 2]
    for node in cluster.names:
        for kind in (0, 1):
            answer = cluster.ask(node, ApiKey.FIND_COORDINATOR, 4, key_type=kind, coordinator_keys=keys)
            assert [one.node_id for one in answer.coordinators] == leaders


def test_find_coordinator_waits_for_an_election_and_closes_the_connection_without_one():
    cluster = started(coordinator_shards=1)
    old = cluster.coordinator_of("g").node_id
    asked = cluster.members[other_than(cluster, old)]
    cluster.cut_power(old)
    cluster.run_until(lambda: asked.view.shard_leader(0) is None)
    answer = cluster.client(asked.node_id).ask(ApiKey.FIND_COORDINATOR, 3, key_type=0, key="g")
    assert (answer.error_code, answer.node_id) == (OK, cluster.coordinator_of("g").node_id)
    last = cluster.coordinator_of("g")
    cluster.cut_power(other_than(cluster, last.node_id))
    cluster.run_until(lambda: last.view.shard_leader(0) is None)
    client = cluster.client(last.node_id)
    client.send(ApiKey.FIND_COORDINATOR, 3, key_type=0, key="g")
    cluster.advance(find_coordinator.WAIT_MS + 50)
    assert (client.closed, client.answers) == (True, {})


@pytest.mark.parametrize("silent_timeouts", [0.6, 1.0])
def test_find_coordinator_does_not_name_a_silent_node_that_is_about_to_be_replaced(silent_timeouts):
    cluster = started(coordinator_shards=1)
    cluster.advance(100)
    old = cluster.coordinator_of("g").node_id
    cluster.cut_power(old)
    cluster.advance(silent_timeouts * RAFT.election_timeout_ms)
    asked = cluster.members[other_than(cluster, old)]
    assert asked.view.coordinator("g") == old
    answer = cluster.client(asked.node_id).ask(ApiKey.FIND_COORDINATOR, 3, key_type=0, key="g")
    assert (answer.error_code, answer.node_id) == (OK, cluster.coordinator_of("g").node_id)


def test_find_coordinator_names_a_silent_node_that_the_others_keep_as_leader(monkeypatch):
    cluster = started(coordinator_shards=1)
    cluster.advance(100)
    leader = cluster.coordinator_of("g").node_id
    asked = other_than(cluster, leader)
    cluster.cut |= {(leader, asked)}
    cluster.advance(RAFT.election_timeout_ms)
    monkeypatch.setattr(find_coordinator, "WAIT_MS", RAFT.election_timeout_ms // 2)
    assert cluster.client(asked).ask(ApiKey.FIND_COORDINATOR, 3, key_type=0, key="g").node_id == leader
    # Once an election would have ended, requests no longer wait.
    cluster.advance(2 * RAFT.election_timeout_ms)
    asked_ms = cluster.scheduler.monotonic_ms()
    answer = cluster.client(asked).ask(ApiKey.FIND_COORDINATOR, 3, key_type=0, key="g")
    assert (answer.node_id, cluster.scheduler.monotonic_ms()) == (leader, asked_ms)


def codes_in(value):
    if isinstance(value, ErrorCode):
        return {value}
    parts = (
        value
        if isinstance(value, tuple)
        else [getattr(value, name) for name in getattr(value, "__dataclass_fields__", ())]
    )
    return set().union(*map(codes_in, parts))


def test_other_nodes_refuse_every_version_with_not_coordinator():
    cluster = started()
    client = cluster.client(other_than(cluster, cluster.coordinator_of("k").node_id))
    added = ({"name": "t", "partitions": (0,)},)
    group, producer = {"group_id": "k"}, {"transactional_id": "k"}
    requests = {
        **dict.fromkeys((ApiKey.JOIN_GROUP, ApiKey.SYNC_GROUP, ApiKey.HEARTBEAT, ApiKey.LEAVE_GROUP), group),
        **dict.fromkeys((ApiKey.OFFSET_DELETE, ApiKey.CONSUMER_GROUP_HEARTBEAT), group),
        **dict.fromkeys((ApiKey.INIT_PRODUCER_ID, ApiKey.END_TXN), producer),
        ApiKey.ADD_OFFSETS_TO_TXN: producer | {"group_id": "elsewhere"},
        ApiKey.OFFSET_COMMIT: group | {"topics": OFFSETS},
        ApiKey.TXN_OFFSET_COMMIT: group | {"topics": OFFSETS, "transactional_id": "elsewhere"},
        ApiKey.ADD_PARTITIONS_TO_TXN: {
            "v3_and_below_transactional_id": "k",
            "v3_and_below_topics": added,
            "transactions": (producer | {"topics": added},),
        },
    }
    for api, fields in requests.items():
        for version in range(APIS[api].min_version, APIS[api].max_version + 1):
            assert codes_in(client.ask(api, version, **fields)) - {OK} == {ErrorCode.not_coordinator}, (
                api,
                version,
            )


def test_a_request_waits_for_the_load_but_not_for_long():
    world = SimNode(flush_delay_ms=manager.LOAD_WAIT_MS / 4)
    beat = world.client().ask(ApiKey.HEARTBEAT, 4, group_id=key_in_shard(0))
    assert beat.error_code is ErrorCode.unknown_member_id
    world = SimNode()
    world.disk.flush_delay_ms = 2 * manager.LOAD_WAIT_MS
    beat = world.client().ask(ApiKey.HEARTBEAT, 4, group_id=key_in_shard(1))
    assert beat.error_code is ErrorCode.coordinator_load_in_progress


def test_a_deposed_shard_closes_the_connections_that_wait_for_it():
    cluster = started()
    old = cluster.coordinator_of("g").node_id
    first, second = cluster.client(old), cluster.client(old)
    assert first.ask(ApiKey.JOIN_GROUP, 3, group_id="g", rebalance_timeout=30_000, **JOIN).error_code is OK
    second.send(ApiKey.JOIN_GROUP, 3, group_id="g", rebalance_timeout=30_000, **JOIN)
    cluster.advance(50)
    cluster.move_coordinator("g", other_than(cluster, old))
    assert (first.closed, second.closed, second.answers) == (False, True, {})


def test_a_new_coordinator_first_learns_of_the_topics_that_the_old_one_knew():
    cluster = started()
    cluster.move_coordinator("g", cluster.controller().node_id)
    behind = other_than(cluster, cluster.controller().node_id)
    deaf = cluster.members[behind]
    received = deaf.received
    with patch.object(
        deaf, "received", lambda group, message: group == METADATA_GROUP or received(group, message)
    ):
        topic = {"name": "new", "num_partitions": 1, "replication_factor": 1}
        cluster.send(cluster.controller().node_id, ApiKey.CREATE_TOPICS, 7, topics=[topic], timeout=0)
        cluster.run_until(lambda: cluster.controller().topics.get("new"))
        commit_offset(cluster, "g")
        cluster.controller().leaderships.transfer_leadership(cluster.shard_group("g"), behind)
        cluster.advance(150)
        assert deaf.shards.find(deaf.shards.number_of("g")) is ErrorCode.coordinator_load_in_progress
    assert cluster.coordinator_of("g").topics.get("new")


def test_an_upgrade_to_the_consumer_protocol_keeps_assignments_of_a_topic_that_is_new_to_the_node():
    cluster = started()
    controller = cluster.controller().node_id
    behind = other_than(cluster, controller)
    cluster.move_coordinator("g", behind)
    cluster.lost = lambda node, group, message: (
        group == METADATA_GROUP and behind in (message.source, message.target)
    )
    topic = {"name": "new", "num_partitions": 1, "replication_factor": 1}
    cluster.send(controller, ApiKey.CREATE_TOPICS, 7, topics=[topic], timeout=0)
    cluster.run_until(lambda: cluster.members[controller].topics.get("new"))
    classic = Member(cluster.client(behind), "g", "new")
    classic.join()
    classic.sync(write_assignment(0, {"new": frozenset({0})}))
    client = cluster.client(behind)
    joining = {"group_id": "g", "member_id": "m", "member_epoch": 0, "rebalance_timeout": 60_000}
    number = client.send(
        ApiKey.CONSUMER_GROUP_HEARTBEAT, 1, **joining, subscribed_topic_names=["new"], topic_partitions=[]
    )
    cluster.advance(100)
    cluster.lost = nothing_is_lost
    cluster.run_until(lambda: number in client.answers and cluster.members[behind].topics.get("new"))
    members = cluster.shard_of("g").groups.describe_consumer_group("g").members
    assert {one.member_id: list(one.assignment.values()) for one in members} == {
        classic.member_id: [{0}],
        "m": [],
    }


def test_transactions_offset_commits_and_heartbeats_do_not_touch_the_metadata_group():
    """E2. The shards' logs are trimmed meanwhile."""
    cluster = started(coordinator_segment_bytes=2 << 10)
    transactors = [Transactor(cluster, key_in_shard(9 * n), "t", PARTITIONS, 1 + n % 2) for n in range(4)]
    for one in transactors:
        list(one.begin())  # gets the node's block of producer ids
    cluster.advance(1500)
    messages = []
    cluster.lost = lambda node, group, message: group == METADATA_GROUP and messages.append(message)
    joined = ask(cluster, "g", ApiKey.JOIN_GROUP, 3, group_id="g", rebalance_timeout=1000, **JOIN)
    member = {"group_id": "g", "member_id": joined.member_id, "generation_id": joined.generation_id}
    assert ask(cluster, "g", ApiKey.SYNC_GROUP, 3, **member).error_code is OK
    for commit in (True, False, True, True, True, True):
        for one in transactors:
            one.run(commit)
            commit_offset(cluster, one.name)
        assert ask(cluster, "g", ApiKey.HEARTBEAT, 4, **member).error_code is OK
    cluster.advance(1000)
    assert messages == []
    groups = cluster.members[0].topics.shard_groups
    assert any(cluster.members[0].replica_manager.replica_of(group).first_index > 1 for group in groups)
    judge(cluster, transactors)


# Placement.


def shards_are_spread(cluster, nodes):
    led, ranges = led_shards(cluster), shard_ranges(cluster)
    return (
        all(set(one.replicas) <= set(nodes) and not one.target for one in ranges)
        and {(len(one.replicas), one.factor) for one in ranges} == {(min(3, len(nodes)),) * 2}
        and sum(led[node] for node in nodes) == 36
        and all(0 < led[node] <= 1.5 * 36 / len(nodes) for node in nodes)
    )


def settle(cluster, nodes):
    for _ in range(120):
        if shards_are_spread(cluster, nodes):
            return
        cluster.advance(1000)
    raise AssertionError((led_shards(cluster), shard_ranges(cluster)))


def with_offsets(cluster):
    """Commit an offset in every third shard, and return a function that checks them."""
    groups = [key_in_shard(shard) for shard in range(0, 36, 3)]
    for group in groups:
        commit_offset(cluster, group)

    def check():
        assert [committed_offsets(cluster, group) for group in groups] == [[5]] * len(groups)

    return check


@pytest.mark.parametrize("nodes", [2, 5])
def test_a_new_cluster_starts_with_one_shard_range_per_node(nodes):
    cluster = started(nodes)
    assert len(shard_ranges(cluster)) == nodes
    assert shards_are_spread(cluster, cluster.names)


def test_the_shards_follow_a_cluster_that_grows_and_shrinks():
    cluster = started(coordinator_segment_bytes=1 << 10)
    check, operator = with_offsets(cluster), Operator(cluster)
    cluster.come(3, [0])
    operator.wants("add", 3)
    operator.finish()
    settle(cluster, (0, 1, 2, 3))
    check()
    for node in (0, 1):
        operator.wants("remove", node)
    operator.finish()
    settle(cluster, (2, 3))
    check()


def test_a_draining_node_and_a_dead_one_give_up_their_shards():
    cluster = started(5, dead_node_timeout_ms=2000)
    check = with_offsets(cluster)
    cluster.drain(0)
    cluster.cut_power(1)
    cluster.run_until(lambda: all(set(one.replicas) == {2, 3, 4} for one in shard_ranges(cluster)))
    check()


def test_a_node_with_an_empty_disk_gets_its_shards_back():
    cluster = started(repair_damaged_replicas=True, coordinator_segment_bytes=1 << 10)
    check = with_offsets(cluster)
    cluster.replace_disk(0)
    cluster.run_until(lambda: cluster.members[0].has_started)
    cluster.whole()
    for shard in (0, 12, 24):
        cluster.move_coordinator(key_in_shard(shard), 0)
    check()


def test_unsafe_recovery_can_replace_a_lost_shard_range():
    cluster = started(4)
    lost = next(one for one in shard_ranges(cluster) if 0 not in one.replicas)
    gone, kept = key_in_shard(lost.first), key_in_shard((lost.last + 1) % 36)
    ranges = cluster.members[0].topics.ranges.values()
    partition = next(one.first for one in ranges if not one.holds_shards and 0 in one.replicas)
    producer = Transactor(cluster, gone, "t", [partition], 2)
    list(producer.begin())
    list(producer.write(partition, [b"open"]))
    for group in (gone, kept):
        commit_offset(cluster, group)
    cluster.whole()
    assert f"{SHARDS_TOPIC} {lost.first}-{lost.last}" in go_on_alone(cluster, 0)
    assert committed_offsets(cluster, kept) == [5]
    assert cluster.client(0).ask(ApiKey.HEARTBEAT, 4, group_id=gone).error_code is ErrorCode.not_coordinator
    cluster.cut_power(0)
    recovery_of(cluster, 0, replace_lost=True).carry_out("later")
    cluster.start(0)
    assert (committed_offsets(cluster, kept), committed_offsets(cluster, gone)) == ([5], [])
    again = Transactor(cluster, gone, "t", [partition], 2)
    again.run(True)
    place = cluster.members[0].topics.get("t").partitions[partition]
    cluster.run_until(lambda: place.last_stable_offset == place.high_watermark)
    assert read_committed(cluster, 0, "t", partition)[0] == again.committed[0][partition]


@pytest.mark.parametrize("nodes", [1, 3])
def test_a_shard_starts_a_new_term_before_its_transaction_numbers_run_out(nodes):
    cluster = started(nodes)
    producer = Transactor(cluster, "x", "t", PARTITIONS, 2)
    producer.run(True)
    shard = cluster.shard_of("x")
    shard.coordinator.table._begun = len(keys.seqs_of_term(shard.number, shard.term)) - SPARE_SEQS - 2
    for _ in range(3):
        producer.run(True)
    assert cluster.shard_of("x").term > shard.term
    assert len(producer.committed) == 4
    judge(cluster, [producer])


def test_a_term_that_would_name_another_shard_begins_no_transaction():
    last = keys.seqs_of_term(5, (1 << 21) - 1)
    assert keys.shard_of_seq(last[0]) == keys.shard_of_seq(last[-1]) == 5
    seqs_of_term = keys.seqs_of_term
    with patch.object(keys, "seqs_of_term", lambda shard, term: seqs_of_term(shard, 1 << 21)):
        client = SimNode().client()
        create_topic(client, "t")
        producer = Producer(client, "x", v2=False)
        assert producer.init() is OK
        assert producer.add("t", [0]) is ErrorCode.policy_violation
