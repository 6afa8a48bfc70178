"""Quotas and the limits per principal, in simulated time."""

from unittest.mock import Mock

import pytest

from broker.config.broker_config import Limits
from broker.security.quotas import DEFAULT, QuotaEntity, QuotaKind, Quotas
from tests.support.sim.node import batch
from tests.unit.broker.security.world import World
from wire.admin.multi_producer import Commit, Offset
from wire.apis import ApiKey
from wire.codec import to_ms
from wire.errors import ErrorCode

RATE = 100_000
OPEN = {"authorization": False}


def set_quota(world, user, key, value):
    entity = [{"entity_type": "user", "entity_name": user}]
    entry = {"entity": entity, "ops": [{"key": key, "value": float(value or 0), "remove": value is None}]}
    return world.change(ApiKey.ALTER_CLIENT_QUOTAS, entries=[entry]).entries[0].error_code


def produce(client):
    data = [{"name": "t", "partition_data": [{"index": 0, "records": batch(bytes(20_000))}]}]
    response = client.ask(ApiKey.PRODUCE, 9, acks=-1, topic_data=data)
    assert not response.responses[0].partition_responses[0].error_code
    return response


def fetch(client):
    return client.ask(ApiKey.FETCH, 12, topics=[{"topic": "t", "partitions": [{"partition_max_bytes": 1}]}])


@pytest.mark.parametrize(
    ("key", "transfer"), [("producer_byte_rate", produce), ("consumer_byte_rate", fetch)]
)
def test_a_client_that_ignores_throttling_and_reconnects_is_held_to_its_quota(nodes, key, transfer):
    world = World(nodes, security=OPEN)
    world.create_topics("t")
    set_quota(world, None, key, RATE)
    leader = world.leader("t")
    produce(world.client("writer", node=leader))
    started_ms = world.scheduler.monotonic_ms()
    responses = [transfer(world.client("noisy", node=leader)) for _ in range(100)]
    seconds = (world.scheduler.monotonic_ms() - started_ms) / 1000
    assert 100 * 20_000 / seconds == pytest.approx(RATE, rel=0.1)
    assert to_ms(responses[0].throttle_time) == 0
    assert to_ms(responses[-1].throttle_time) == pytest.approx(200, abs=20)
    assert to_ms(transfer(world.client("quiet", node=leader)).throttle_time) == 0


def test_request_time_is_limited():
    world = World(security=OPEN)
    set_quota(world, "noisy", "request_percentage", 10)
    handler = world.node.handlers[ApiKey.DESCRIBE_CLUSTER] = Mock(
        wraps=world.node.handlers[ApiKey.DESCRIBE_CLUSTER]
    )
    world.node.access.stopwatch_ms = lambda: 10 * handler.call_count
    client, started_ms = world.client("noisy"), world.scheduler.monotonic_ms()
    for _ in range(400):
        client.call(ApiKey.DESCRIBE_CLUSTER)
    assert 400 * 10 / (world.scheduler.monotonic_ms() - started_ms) == pytest.approx(0.1, rel=0.1)


def test_removing_a_quota_releases_a_waiting_request():
    world = World(security=OPEN)
    world.create_topics("t")
    set_quota(world, "noisy", "producer_byte_rate", 1)
    client = world.client("noisy")
    assert to_ms(produce(client).throttle_time) > 1_000_000
    data = [{"name": "t", "partition_data": [{"index": 0, "records": batch(b"x")}]}]
    waiting = client.send(ApiKey.PRODUCE, 9, acks=1, topic_data=data)
    world.scheduler.advance(5_000)
    assert waiting not in client.answers
    set_quota(world, "noisy", "producer_byte_rate", None)
    world.scheduler.advance(1_000)
    assert waiting in client.answers


@pytest.mark.parametrize("value", [-1, 0.5, float("nan"), float("inf")])
def test_an_impossible_byte_rate_is_refused(value):
    assert set_quota(World(), "alice", "producer_byte_rate", value) is ErrorCode.invalid_request


def test_the_most_specific_quota_applies():
    order = [
        ("u", "c"),
        ("u", DEFAULT),
        ("u", None),
        (DEFAULT, "c"),
        (DEFAULT, DEFAULT),
        (DEFAULT, None),
        (None, "c"),
        (None, DEFAULT),
    ]
    quotas = Quotas()
    for rank, entity in reversed(list(enumerate(order, start=1))):
        quotas.set(QuotaEntity(*entity), {QuotaKind.PRODUCE_BYTES: 1000.0 * 2**rank})
        quotas.charge(QuotaKind.PRODUCE_BYTES, "u", "c", 3000 * 2**rank, 0)
        assert quotas.debt_ms(QuotaKind.PRODUCE_BYTES, "u", "c", 0) == 2000
        assert (quotas.debt_ms(QuotaKind.PRODUCE_BYTES, "u", "other", 0) > 0) is (entity[1] is None)


def begin(client, name):
    """Open a transaction. Returns the error code, and the fields that EndTxn needs."""
    granted = client.call(ApiKey.INIT_PRODUCER_ID, transactional_id=name, transaction_timeout=900_000)
    producer = {
        "transactional_id": name,
        "producer_id": granted.producer_id,
        "producer_epoch": granted.producer_epoch,
    }
    return client.call(ApiKey.ADD_OFFSETS_TO_TXN, group_id="g", **producer).error_code, producer


def test_open_transactions_are_limited_per_principal(nodes):
    world = World(nodes, security=OPEN, limits=Limits(open_transactions=4))
    _, first = begin(world.client("alice", node=world.coordinator), "a1")
    if nodes == 1:
        world.sim.kill()
    assert begin(world.client("alice", node=world.coordinator), "a2")[0] is ErrorCode.policy_violation
    assert begin(world.client("bob", node=world.coordinator), "b1")[0] is ErrorCode.none
    assert (
        world.client("alice", node=world.coordinator).call(ApiKey.END_TXN, **first).error_code
        is ErrorCode.none
    )
    assert begin(world.client("alice", node=world.coordinator), "a2")[0] is ErrorCode.none


def test_new_producer_ids_are_limited_per_principal(nodes):
    world = World(nodes, security=OPEN, limits=Limits(producer_ids_per_principal=2))

    def init(user, name=None):
        return (
            world.client(user, node=world.coordinator)
            .call(ApiKey.INIT_PRODUCER_ID, transactional_id=name, transaction_timeout=1000)
            .error_code
        )

    assert not any([init("alice"), init("alice", "id"), init("alice", "id"), init("bob")])
    assert init("alice") is init("alice", "another") is ErrorCode.policy_violation
    if nodes == 1:
        world.scheduler.fast_forward(3_600_000)
        assert not init("alice")


def test_the_member_that_commits_the_offsets_of_a_sink_counts_towards_the_limit():
    world = World(security=OPEN, limits=Limits(producer_ids_per_principal=2))
    world.create_topics("t")

    def commit(user, sink):
        request = Commit(sink=sink, members=(), offsets=(Offset("g", "t", 0, 0),))
        return world.client(user).ask_private(ApiKey.SEALOG_MULTI_PRODUCER, request).error_code

    assert not any([commit("alice", "a"), commit("alice", "b"), commit("bob", "c")])
    assert commit("alice", "d") is ErrorCode.policy_violation
