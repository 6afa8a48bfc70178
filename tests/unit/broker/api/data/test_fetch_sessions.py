"""Fetch sessions (KIP-227): epochs, eviction, and that every change reaches a partition that no fetch names."""

from __future__ import annotations

import pytest

from broker.config.broker_config import Limits
from broker.net import fetch_session
from broker.net.fetch_session_cache import EVICTION_MS
from tests.support.secure import acl, creations
from tests.support.sim.deployment import NODE_COUNTS
from tests.support.sim.node import SimNode, batch
from tests.support.sim.producer import Producer, batches, create_topic, produce_fields
from tests.unit.broker.api.test_work_per_operation import CountedClient, Counter
from tests.unit.broker.security.world import World
from wire.admin import layouts
from wire.apis import ApiKey
from wire.errors import ErrorCode

PARTITIONS = 4
WAIT_MS = 5_000
NOT_FOUND = ErrorCode.fetch_session_id_not_found


class Consumer:
    """The client's side of a session on one topic, which is named by `topic_id` if that is given."""

    def __init__(self, client, topic_id=None, topic="t"):
        self.client = client
        self.topic = {"topic": topic, "topic_id": topic_id}
        self.version = 12 if topic_id is None else 17
        self.id = self.epoch = 0

    def send(self, offsets=(), forget=(), *, version=None, partition_bytes=1 << 20, **fields):
        version = version or self.version
        key = "topic" if version <= 12 else "topic_id"
        wanted = [
            {"partition": index, "fetch_offset": offset, "partition_max_bytes": partition_bytes}
            for index, offset in dict(offsets).items()
        ]
        defaults = {
            "session_id": self.id,
            "session_epoch": self.epoch,
            "min_bytes": 1,
            "isolation_level": 1,
            "topics": [{key: self.topic[key], "partitions": wanted}] if wanted else [],
            "forgotten_topics_data": [{key: self.topic[key], "partitions": list(forget)}] if forget else [],
        }
        if "session_epoch" not in fields:
            self.epoch += 1
        return self.client.send(ApiKey.FETCH, version, **(defaults | fields))

    def response(self, number):
        self.client._scheduler.run_until(lambda: number in self.client.answers or self.client.closed)
        return self.client.answers[number]

    def results(self, number):
        """Return the partitions of a successful response by index."""
        response = self.response(number)
        assert response.error_code is ErrorCode.none
        self.id = response.session_id
        return {one.partition_index: one for topic in response.responses for one in topic.partitions}

    def fetch(self, *args, **fields):
        return self.results(self.send(*args, **fields))

    def error(self, *args, **fields):
        response = self.response(self.send(*args, **fields))
        assert (response.session_id, response.responses) == (0, ())
        return response.error_code

    def open(self, partitions=PARTITIONS):
        """Start a session at offset 0, and return this consumer."""
        assert sorted(self.fetch(dict.fromkeys(range(partitions), 0))) == list(range(partitions))
        return self


class Scene:
    """Topic "t" in one range. `consumer` is alice, with a session by topic id in which all partitions are idle."""

    def __init__(self, nodes):
        world = self.world = World(nodes)
        self.topic_id = self.create("t")
        world.grant("alice", "read topic t")
        self.node = world.leader("t")
        self.admin = world.client(node=self.node)
        self.consumer = self.connect().open()
        assert self.consumer.id != 0
        assert self.consumer.fetch() == {}

    def create(self, name):
        """Create a topic that is led by one node, which on a cluster is not the coordinator."""
        sim = self.world.sim
        first = self.world.node.config.node_id
        replicas = [first] if isinstance(sim, SimNode) else [first, *(set(sim.members) - {first})]
        assignments = [{"partition_index": index, "broker_ids": replicas} for index in range(PARTITIONS)]
        topic = {"name": name, "num_partitions": -1, "replication_factor": -1, "assignments": assignments}
        (created,) = self.world.change(ApiKey.CREATE_TOPICS, topics=[topic], timeout=30_000).topics
        assert created.error_code is ErrorCode.none
        return created.topic_id

    def connect(self, user="alice", *, by_id=True):
        return Consumer(self.world.client(user, node=self.node), self.topic_id if by_id else None)

    def produce(self, partition, value=b"x"):
        response = self.admin.ask(ApiKey.PRODUCE, 9, **produce_fields("t", {partition: batch(value)}))
        assert response.responses[0].partition_responses[0].error_code is ErrorCode.none

    def during_a_fetch(self, event):
        """Run `event` while a fetch waits. Return the fetch's results, which must not wait for its timeout."""
        scheduler = self.world.scheduler
        began_ms = scheduler.now_ms()
        number = self.consumer.send(max_wait=WAIT_MS)
        scheduler.advance(50)
        assert number not in self.consumer.client.answers
        event()
        results = self.consumer.results(number)
        assert scheduler.now_ms() - began_ms < WAIT_MS
        return results


@pytest.fixture(params=NODE_COUNTS, ids=lambda nodes: f"{nodes}-nodes")
def scene(request, monkeypatch):
    # The periodic recheck would hide a missing notification.
    monkeypatch.setattr(fetch_session, "RECHECK_MS", 1 << 60)
    return Scene(request.param)


def errors(results):
    return {index: one.error_code for index, one in results.items()}


def test_a_response_has_only_the_partitions_that_changed(scene):
    consumer = scene.consumer
    scene.produce(2)
    assert list(consumer.fetch()) == [2]
    assert len(batches(consumer.fetch()[2].records)) == 1, (
        "the offset has not moved, so the records come again"
    )
    assert consumer.fetch({2: 1}) == {}
    assert list(scene.during_a_fetch(lambda: scene.produce(1))) == [1]
    assert consumer.fetch({1: 1}) == {}
    assert list(consumer.fetch({2: 0})) == [2], "after a seek"


def test_forgotten_partitions_are_silent_and_an_empty_session_ends(scene):
    consumer = scene.consumer
    scene.produce(0)
    assert consumer.fetch(forget=[0, 99]) == {}
    scene.produce(0)
    assert consumer.fetch() == {}
    assert consumer.fetch({0: 2})[0].high_watermark == 2, "a partition that is added is reported"
    assert consumer.fetch(forget=range(PARTITIONS), max_wait=WAIT_MS) == {}
    assert (consumer.id, len(scene.node.fetch_sessions), scene.node.fetch_sessions.partitions) == (0, 0, 0)


@pytest.mark.parametrize("commit", [True, False])
def test_a_transaction_outcome_wakes_the_session(scene, commit):
    producer = Producer(scene.admin, "p")
    assert producer.init() is ErrorCode.none

    def transact():
        assert producer.send("t", {3: [b"in a transaction"]}) == {3: ErrorCode.none}
        scene.world.scheduler.advance(200)
        assert producer.end(commit) is ErrorCode.none

    ((index, result),) = scene.during_a_fetch(transact).items()
    assert (index, result.last_stable_offset) == (3, 1)
    assert (b"in a transaction" in result.records) == commit


def test_an_open_transaction_is_reported_once_and_its_commit_at_once(scene):
    producer = Producer(scene.admin, "p")
    producer.init()
    producer.send("t", {3: [b"x"]})
    scene.world.scheduler.advance(200)
    result = scene.consumer.fetch()[3]
    assert (result.high_watermark, result.last_stable_offset, result.records) == (1, 0, b"")
    assert scene.consumer.fetch() == {}
    producer.end()
    assert len(batches(scene.consumer.fetch()[3].records)) == 1


def test_a_new_log_start_reaches_an_idle_partition(scene):
    scene.produce(0)
    scene.consumer.fetch({0: 1})
    topics = [{"name": "t", "partitions": [{"partition_index": 0, "offset": 1}]}]
    scene.admin.call(ApiKey.DELETE_RECORDS, topics=topics, timeout=30_000)
    assert {index: one.log_start_offset for index, one in scene.consumer.fetch().items()} == {0: 1}


def test_deletion_reaches_idle_partitions_and_a_new_topic_of_that_name_is_not_read(scene):
    def delete():
        scene.world.change(ApiKey.DELETE_TOPICS, topics=[{"name": "t"}], timeout=30_000)

    gone = dict.fromkeys(range(PARTITIONS), ErrorCode.unknown_topic_id)
    assert errors(scene.during_a_fetch(delete)) == gone
    scene.create("t")
    assert errors(scene.consumer.fetch()) == gone


def test_a_topic_that_is_created_later_is_read(scene):
    scene.world.grant("alice", "read topic later")
    consumer = Consumer(scene.connect().client, topic="later")
    assert errors(consumer.fetch({0: 0})) == {0: ErrorCode.unknown_topic_or_partition}
    scene.create("later")
    assert errors(consumer.fetch()) == {0: ErrorCode.none}


def test_acl_changes_reach_idle_partitions(scene):
    scene.world.change(ApiKey.CREATE_ACLS, creations=creations([acl("alice", "deny read topic t")]))
    scene.produce(0, b"secret")
    results = scene.consumer.fetch()
    assert errors(results) == dict.fromkeys(range(PARTITIONS), ErrorCode.topic_authorization_failed)
    assert not results[0].records
    assert scene.world.events("denied")


def test_a_denied_partition_stays_in_the_session_until_it_is_allowed(scene):
    bob = scene.connect("bob")
    assert errors(bob.fetch({0: 0})) == {0: ErrorCode.topic_authorization_failed}
    scene.world.grant("bob", "read topic t")
    assert errors(bob.fetch()) == {0: ErrorCode.none}


def test_a_waiting_fetch_gets_no_records_after_its_permission_is_revoked(scene):
    def revoke_and_write():
        scene.world.change(ApiKey.CREATE_ACLS, creations=creations([acl("alice", "deny read topic t")]))
        scene.produce(0, b"secret")

    assert errors(scene.during_a_fetch(revoke_and_write))[0] is ErrorCode.topic_authorization_failed


def test_records_arrive_after_a_split(scene):
    response = scene.admin.ask_private(ApiKey.SEALOG_LAYOUT, layouts.Split(topic="t", at=(2,)))
    assert not response.error
    scene.world.scheduler.advance(500)
    scene.produce(0)
    assert len(batches(scene.consumer.fetch()[0].records)) == 1


def test_partitions_of_a_retired_range_do_not_stay_idle(scene):
    """Its successors may take writes before this node has their metadata."""
    partition = scene.node.topics.get("t").partitions[0]
    assert partition.waiters
    assert partition.log.retire()
    scene.world.scheduler.run_until(lambda: partition.log.is_retired)
    scene.world.scheduler.advance(1)
    assert not partition.waiters


def test_a_leader_change_reaches_idle_partitions(monkeypatch):
    monkeypatch.setattr(fetch_session, "RECHECK_MS", 1 << 60)
    scene = Scene(3)
    members, old = scene.world.sim.members, scene.node.config.node_id
    group = members[old].topics.get("t").group_of(0)
    results = scene.during_a_fetch(
        lambda: members[old].leaderships.transfer_leadership(group, min(set(members) - {old}))
    )
    assert errors(results) == dict.fromkeys(range(PARTITIONS), ErrorCode.not_leader_or_follower)


def test_wrong_ids_epochs_and_versions_are_refused_and_leave_the_session_intact(scene):
    consumer = scene.consumer
    assert consumer.error(session_id=consumer.id ^ 1, session_epoch=consumer.epoch) is NOT_FOUND
    for epoch in (consumer.epoch - 1, consumer.epoch + 1, -2):
        assert consumer.error(session_epoch=epoch) is ErrorCode.invalid_fetch_session_epoch
    assert consumer.error(version=12, session_epoch=consumer.epoch) is ErrorCode.fetch_session_topic_id_error
    assert consumer.fetch() == {}


def test_another_principal_can_neither_use_nor_close_a_session(scene):
    other = scene.connect("admin")
    assert other.error(session_id=scene.consumer.id, session_epoch=scene.consumer.epoch) is NOT_FOUND
    other.fetch({0: 0}, session_id=scene.consumer.id, session_epoch=-1)
    assert scene.consumer.fetch() == {}


def test_closing_a_session_ends_its_waiting_fetch_and_removes_its_waiters(scene):
    closer = scene.connect()
    scene.during_a_fetch(lambda: closer.fetch(session_id=scene.consumer.id, session_epoch=-1))
    assert scene.consumer.error() is NOT_FOUND
    assert not any(partition.waiters for partition in scene.node.topics.get("t").partitions)


def test_a_later_fetch_supersedes_one_that_waits(scene):
    consumer = scene.consumer
    first, second = consumer.send(max_wait=WAIT_MS), consumer.send(max_wait=WAIT_MS)
    assert consumer.response(first).error_code is ErrorCode.invalid_fetch_session_epoch
    scene.produce(1)
    assert list(consumer.results(second)) == [1]


def test_a_size_limit_starves_no_partition(scene):
    for partition in range(PARTITIONS):
        scene.produce(partition)
    served = [
        index
        for _ in range(PARTITIONS)
        for index, one in scene.consumer.fetch(max_bytes=1).items()
        if one.records
    ]
    assert sorted(served) == list(range(PARTITIONS))


def single(partitions=PARTITIONS, **config):
    world = SimNode(**config)
    create_topic(world.client(), "t", partitions)
    return world


def test_a_full_cache_evicts_only_unused_or_old_and_smaller_sessions():
    world = single(max_incremental_fetch_session_cache_slots=2)
    small, unused = (Consumer(world.client()).open(size) for size in (2, 4))
    assert Consumer(world.client()).open(4).id == 0, "both are new"
    world.scheduler.advance(EVICTION_MS + 1)
    small.fetch()
    assert Consumer(world.client()).open(1).id != 0
    assert unused.error() is NOT_FOUND
    assert Consumer(world.client()).open(2).id == 0, "not larger than the old one"
    assert Consumer(world.client()).open(3).id != 0
    assert small.error() is NOT_FOUND


def test_the_partitions_of_all_sessions_are_limited():
    world = single(limits=Limits(fetch_session_partitions=5))
    first, second = (Consumer(world.client()).open(size) for size in (3, 2))
    assert Consumer(world.client()).open(1).id == 0
    assert second.error({2: 0}) is NOT_FOUND
    assert first.fetch() == {}
    assert world.node.fetch_sessions.partitions == 3


def test_no_session_without_slots_or_for_an_impossible_name():
    assert Consumer(single(max_incremental_fetch_session_cache_slots=0).client()).open().id == 0
    assert Consumer(single().client(), topic="x" * 250).open().id == 0


def test_idle_partitions_cost_nothing_per_fetch():
    world = single(2_000)
    active = range(10)
    for _ in range(8):
        world.client().ask(ApiKey.PRODUCE, 9, **produce_fields("t", {index: batch(b"x") for index in active}))

    def calls(partitions):
        client = CountedClient(world, Counter())
        consumer = Consumer(client).open(partitions)
        offsets = iter(range(8))

        def fetch():
            assert len(consumer.fetch(dict.fromkeys(active, next(offsets)))) == len(active)

        return client.count(fetch, 3)

    assert calls(2_000) <= 1.05 * calls(10)
