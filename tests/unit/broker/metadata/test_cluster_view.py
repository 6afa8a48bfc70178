"""The cluster as clients see it: leaders, coordinators, leader hints (KIP-951) and follower fetching (KIP-392)."""

from __future__ import annotations

import pytest

from broker.metadata.cluster_view import NO_NODE, Broker, Leadership
from raftish.tasks import Signal
from tests.support.sim.layout import replicas
from tests.support.sim.node import SimNode, batch
from tests.support.sim.producer import create_topic, fetch_fields, produce_fields
from wire.apis import ApiKey
from wire.errors import ErrorCode, KafkaError

BROKERS = (Broker(1, "one", 9001, "a"), Broker(2, "two", 9002, "b"), Broker(3, "three", 9003, "b"))


class View:
    """A fake view of three nodes, as seen from node 1. Node `leader` leads every partition, in leader epoch 7."""

    node_id = 1

    def __init__(self, leader, in_sync=(1, 2, 3)):
        self.leader = leader
        self.in_sync = in_sync

    def brokers(self):
        return BROKERS

    def controller(self):
        return 3

    def leadership(self, partition):
        return Leadership(self.leader, 7, (1, 2, 3), self.in_sync)

    def leads(self, partition):
        return self.leader == self.node_id

    def has_committed_in_term(self, partition):
        return True

    def down_nodes(self):
        return ()

    def confirm_leadership(self, partitions, done):
        return False

    def is_held_for_split_or_merge(self, partition):
        return False

    def is_any_held(self):
        return False

    def is_failing_over(self, node):
        return False

    def coordinator(self, key):
        return NO_NODE if key == "nowhere" else 2

    def replication_factor(self, wanted):
        if wanted > 3:
            raise KafkaError(ErrorCode.invalid_replication_factor, "three nodes")
        return 3 if wanted == -1 else wanted


@pytest.fixture(scope="module")
def world():
    made = SimNode(broker_rack="a")
    create_topic(made.client(), "t", 2)
    client = made.client()
    client.ask(ApiKey.PRODUCE, 9, **produce_fields("t", {0: batch(b"x", b"y")}))
    return made


@pytest.fixture
def client(world):
    yield world.client()
    show(world, world.member.view)


def show(world, view):
    """Make the handlers see `view` as their cluster."""
    view.epochs = world.member.view.epochs
    world.node.cluster = world.controller.cluster = view
    for log in replicas(world):
        log.leads = getattr(view, "leader", 1) == 1  # Produce asks the replica before the view.


def topic_id(world):
    return world.node.topics.get("t").id


def produce(world, client, version):
    fields = produce_fields("t", {0: batch(b"z"), 1: batch(b"z")})
    if version >= 13:
        fields["topic_data"][0]["topic_id"] = topic_id(world)
        del fields["topic_data"][0]["name"]
    return client.ask(ApiKey.PRODUCE, version, **fields)


def fetch(world, client, version, *, rack="", offset=0, epoch=-1, wait_ms=0):
    fields = fetch_fields("t", offset, max_wait_ms=wait_ms) | ({"rack_id": rack} if version >= 11 else {})
    fields["topics"][0]["partitions"][0]["current_leader_epoch"] = epoch
    if version >= 13:
        fields["topics"][0]["topic_id"] = topic_id(world)
        del fields["topics"][0]["topic"]
    if version >= 15:
        del fields["replica_id"]
    answer = client.ask(ApiKey.FETCH, version, **fields)
    return answer, answer.responses[0].partitions[0]


def endpoints(answer):
    return [(int(one.node_id), one.host, int(one.port), one.rack) for one in answer.node_endpoints]


def leader(result):
    return int(result.current_leader.leader_id), int(result.current_leader.leader_epoch)


# -- brokers, leaders and coordinators


@pytest.mark.parametrize("version", [0, 1, 9, 12, 13])
def test_metadata_lists_brokers_racks_and_leaders(world, client, version):
    show(world, View(2))
    answer = client.ask(ApiKey.METADATA, version, topics=None if version else ())
    assert [(int(one.node_id), one.host, int(one.port)) for one in answer.brokers] == [
        (1, "one", 9001),
        (2, "two", 9002),
        (3, "three", 9003),
    ]
    partition = answer.topics[0].partitions[1]
    assert int(partition.leader_id) == 2
    assert tuple(map(int, partition.replica_nodes)) == (1, 2, 3)
    if version >= 1:
        assert [one.rack for one in answer.brokers] == ["a", "b", "b"]
        assert int(answer.controller_id) == 3


def test_metadata_reports_leader_not_available(world, client):
    show(world, View(NO_NODE))
    partition = client.ask(ApiKey.METADATA, 12, topics=None).topics[0].partitions[0]
    assert partition.error_code is ErrorCode.leader_not_available
    assert int(partition.leader_id) == -1


def test_single_broker_reports_its_rack(world, client):
    answer = client.ask(ApiKey.METADATA, 12, topics=None)
    assert [(int(one.node_id), one.rack) for one in answer.brokers] == [(1, "a")]
    assert [one.rack for one in client.ask(ApiKey.DESCRIBE_CLUSTER, 1, endpoint_type=1).brokers] == ["a"]


def test_describe_cluster_lists_controller_and_brokers(world, client):
    show(world, View(2))
    answer = client.ask(ApiKey.DESCRIBE_CLUSTER, 1, endpoint_type=1)
    assert int(answer.controller_id) == 3
    assert [(int(one.broker_id), one.host, one.rack) for one in answer.brokers][1] == (2, "two", "b")


@pytest.mark.parametrize("kind", [0, 1])
def test_find_coordinator_returns_the_coordinator_node(world, client, kind):
    node = (2, "two", 9002)
    show(world, View(1))
    answer = client.ask(ApiKey.FIND_COORDINATOR, 4, key_type=kind, coordinator_keys=("k", "nowhere"))
    first, second = answer.coordinators
    assert (int(first.node_id), first.host, int(first.port)) == node
    assert (second.error_code, int(second.node_id)) == (ErrorCode.coordinator_not_available, -1)
    single = client.ask(ApiKey.FIND_COORDINATOR, 3, key_type=kind, key="k")
    assert (int(single.node_id), single.host, int(single.port)) == node


def test_find_coordinator_notices_a_leader_that_is_elected_during_a_pause(world, client, monkeypatch):
    monkeypatch.setattr("broker.net.call.BUDGET_US", 1)
    view, changes = View(1), Signal()

    def elect():
        view.coordinator = lambda key: 1
        changes.notify()

    def none_yet(key):
        world.scheduler.call_soon(elect)
        return NO_NODE

    view.coordinator, view.changed = none_yet, lambda deadline_ms: changes.wait()
    show(world, view)
    assert client.ask(ApiKey.FIND_COORDINATOR, 3, key_type=0, key="k").node_id == 1


@pytest.mark.parametrize(
    ("factor", "code"),
    [(-1, ErrorCode.none), (2, ErrorCode.none), (4, ErrorCode.invalid_replication_factor)],
)
def test_create_topics_validates_replication_factor(world, client, factor, code):
    show(world, View(1))
    topic = {
        "name": "new",
        "num_partitions": 1,
        "replication_factor": factor,
        "assignments": (),
        "configs": (),
    }
    answer = client.ask(ApiKey.CREATE_TOPICS, 7, topics=(topic,), timeout=30_000, validate_only=True)
    assert answer.topics[0].error_code is code
    if code is ErrorCode.none:
        assert int(answer.topics[0].replication_factor) == (3 if factor == -1 else factor)


# -- leader hints


@pytest.mark.parametrize("version", [8, 9, 10, 12, 13])
def test_produce_returns_leader_hint_from_version_10(world, client, version):
    show(world, View(2))
    answer = produce(world, client, version)
    results = answer.responses[0].partition_responses
    assert {one.error_code for one in results} == {ErrorCode.not_leader_or_follower}
    if version >= 10:
        assert {leader(one) for one in results} == {(2, 7)}
        assert endpoints(answer) == [(2, "two", 9002, "b")]
    show(world, world.member.view)
    assert produce(world, client, version).responses[0].partition_responses[0].error_code is ErrorCode.none


def test_produce_returns_no_leader_hint_without_a_leader(world, client):
    show(world, View(NO_NODE))
    answer = produce(world, client, 12)
    assert leader(answer.responses[0].partition_responses[0]) == (-1, -1)
    assert endpoints(answer) == []


@pytest.mark.parametrize("version", [4, 11, 12, 15, 16, 18])
def test_fetch_returns_leader_hint_from_version_16(world, client, version):
    show(world, View(3))
    answer, result = fetch(world, client, version)
    assert result.error_code is ErrorCode.not_leader_or_follower
    if version >= 12:
        assert leader(result) == ((3, 7) if version >= 16 else (-1, -1))
    if version >= 16:
        assert endpoints(answer) == [(3, "three", 9003, "b")]


# -- follower fetching


def test_leader_redirects_consumer_to_replica_in_its_rack_without_waiting(world, client):
    show(world, View(1))
    _, result = fetch(world, client, 11, rack="b", offset=2, wait_ms=60_000)
    assert int(result.preferred_read_replica) == 2
    assert not result.records
    for version, rack in ((11, "a"), (11, "c"), (11, ""), (10, "b")):
        _, result = fetch(world, client, version, rack=rack)
        assert result.records, (version, rack)
        assert version < 11 or int(result.preferred_read_replica) == -1


def test_follower_serves_fetch_that_has_a_rack_id(world, client):
    show(world, View(2))
    _, result = fetch(world, client, 12, rack="a")
    assert result.error_code is ErrorCode.none
    assert result.records
    assert int(result.preferred_read_replica) == -1
    _, result = fetch(world, client, 12, rack="a", offset=1_000)
    assert result.error_code is ErrorCode.offset_not_available
    _, result = fetch(world, client, 12, rack="a", offset=-5)
    assert result.error_code is ErrorCode.offset_out_of_range


@pytest.mark.parametrize(
    ("in_sync", "offset", "chosen"),
    [((1, 2, 3), 0, 2), ((1, 3), 0, 3), ((1,), 0, -1), ((1, 2, 3), 1_000, -1)],
)
def test_preferred_read_replica_is_in_sync_and_has_the_offset(world, client, in_sync, offset, chosen):
    show(world, View(1, in_sync))
    _, result = fetch(world, client, 11, rack="b", offset=offset)
    assert int(result.preferred_read_replica) == chosen
