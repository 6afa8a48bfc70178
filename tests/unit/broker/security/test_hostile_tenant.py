"""One tenant drives each limit and each API as far as it can, while another tenant and the administrator are served.

The cases come from `Resource`, `Limits` and the API table, so a new limit or API fails here until it is covered.
"""

import cProfile
import tracemalloc
from functools import cache, partial
from typing import get_args
from unittest import mock
from uuid import UUID

import pytest
from msgspec import inspect, msgpack

from broker.api.table import API_TABLE
from broker.config.broker_config import MIB, Limits
from broker.groups.patterns import Pattern
from broker.net.tenants import FORWARDED_REQUESTS
from raftish.tasks import Future
from tests.simulation.scale import test_fairness as fairness
from tests.support.sim.admin import run_iterations
from tests.support.sim.node import ConnectionClosed, batch
from tests.unit.broker.security.tenancy import HOSTILE, SharedWorld
from txn.ledger import WINDOWS_MS, Resource
from wire import codec
from wire.admin import multi_producer, private_api, tenants
from wire.admin.backups import ListBackups
from wire.apis import APIS, ApiKey
from wire.codec.schema import message_class
from wire.errors import ErrorCode, MalformedRequest

ATTACKS = {
    Resource.CONNECTIONS: (20, "open_connection"),
    Resource.BUFFERED_BYTES: (3 * MIB, "leave_response_unread"),
    Resource.FETCH_SESSIONS: (12, "open_fetch_session"),
    Resource.FETCH_SESSION_PARTITIONS: (12, "open_fetch_session"),
    Resource.GROUPS: (12, "subscribe", "join_classic", "ask_for_member_id", "commit_offset", "hold_offset"),
    Resource.GROUP_MEMORY_BYTES: (250_000, "subscribe", "join_classic", "replace_stored_metadata"),
    Resource.OFFSET_BYTES: (60_000, "commit_offset", "hold_offset"),
    Resource.TOPIC_PATTERNS: (12, "subscribe"),
    Resource.GROUP_SETTINGS: (12, "configure_group"),
    Resource.PARTITIONS: (20, "create_topic", "create_topic_automatically", "add_partition"),
    Resource.TRANSACTIONAL_IDS: (12, "register_id"),
    Resource.OPEN_TRANSACTIONS: (12, "begin_transaction", "enlist", "hold_offset"),
    Resource.TRANSACTION_MEMORY_BYTES: (300_000, "begin_transaction", "register_id"),
    Resource.SINKS: (12, "commit_batch"),
    Resource.MULTI_PRODUCER_TRANSACTIONS: (12, "enlist"),
    Resource.SNAPSHOTS: (12, "await_snapshot"),
    Resource.ADMIN_REQUESTS: (0,),  # needs HTTP: tests/system/operations/test_secured.py
    Resource.PRODUCER_IDS: (3, "init_producer"),
    Resource.AUDIT_BYTES: (1, "make_audited_change"),
}
"""A small limit for each resource, and the methods of `SharedWorld` that take it."""
CASES = [
    pytest.param(nodes, resource, attack, marks=[pytest.mark.soak] if nodes > 1 and number else [])
    for resource in Resource
    for number, attack in enumerate(ATTACKS[resource][1:])
    for nodes in (1, 3)
]
STORED = (
    Resource.GROUPS,
    Resource.GROUP_MEMORY_BYTES,
    Resource.OFFSET_BYTES,
    Resource.TOPIC_PATTERNS,
    Resource.GROUP_SETTINGS,
    Resource.PARTITIONS,
    Resource.TRANSACTIONAL_IDS,
    Resource.OPEN_TRANSACTIONS,
    Resource.TRANSACTION_MEMORY_BYTES,
    Resource.SINKS,
    Resource.MULTI_PRODUCER_TRANSACTIONS,
)
WITHOUT_SHARES = {
    "the shares themselves": "tenant_share_percent reserve_percent producer_ids_per_principal",
    "of an address": "connections_per_address unauthenticated_connections_per_address",
    "of a connection": "connection_idle_ms request_arrival_ms connection_queued_bytes connection_pending_requests",
    "of a request": "request_bytes fetch_bytes fetch_answer_bytes offset_metadata_bytes",
    "of a topic or group": "partitions_per_topic producers_per_topic ranges_per_topic compaction_keys group_members",
    "a cache that refuses nobody": "read_ahead_bytes",
    "only for administrators": "users acls quotas",
    "caps the share of partitions": "replicas_per_node",
}


def exhaust(take, user):
    """Take until it is refused, and return how often it was granted."""
    return next(granted for granted in range(30) if not take(user))


def test_every_limit_has_shares_or_a_reason_for_having_none():
    assert set(Limits.__struct_fields__) - set(Resource) == set(" ".join(WITHOUT_SHARES.values()).split())


@pytest.mark.parametrize(("nodes", "resource", "attack"), CASES)
def test_a_tenant_gets_only_its_share_and_all_tenants_leave_the_reserve(nodes, resource, attack):
    world = SharedWorld.with_limit(nodes, resource, ATTACKS[resource][0])
    take = getattr(world, attack)
    assert exhaust(take, "mallory") > 0
    usage = world.usage("mallory", resource)
    assert usage.refusals
    # An audited change is written in full if anything was left before it.
    assert 0 < usage.held <= usage.share + (3_000 if resource is Resource.AUDIT_BYTES else 0)
    assert take("alice")
    if resource not in WINDOWS_MS:
        for user in HOSTILE:
            exhaust(take, user)
    assert take("admin")


def test_stored_resources_keep_their_owners_when_another_leader_takes_over(nodes):
    world = SharedWorld(nodes)
    for attack in (ATTACKS[resource][1] for resource in STORED):
        assert getattr(world, attack)("mallory")
    before = [world.usage("mallory", resource).held for resource in STORED]
    assert all(before)
    if nodes == 1:
        world.sim.kill()
    else:
        for role in ("controller", "coordinator"):
            old = getattr(world, role)
            world.sim.members[old.config.node_id].transfer_all_leaderships(lambda: None)
            world.scheduler.advance(2_000)
            assert not [one for one in old.access.ledger.usage() if one[0] in STORED]
    assert [world.usage("mallory", resource).held for resource in STORED] == before


def test_eviction_and_deletion_give_everything_back(nodes):
    world = SharedWorld(nodes)
    for user in ("mallory", "alice"):
        for take in (
            world.subscribe,
            world.replace_stored_metadata,
            world.ask_for_member_id,
            world.commit_offset,
        ):
            assert take(user)
        assert world.open_fetch_session(user)
        assert world.create_topic(user, user)
        world.begin_request(user)
    held = [one for one in Resource if one not in WINDOWS_MS]
    of_alice = [world.usage("alice", one).held for one in held]
    assert world.evict("admin").error_code is ErrorCode.invalid_request
    ended = world.evict("mallory").ended
    assert (ended["group member"], ended["fetch session"]) == (3, 1)
    assert world.events("change")[-1]["request"]["principal"] == "User:mallory"
    groups = [one.group_id for one in world.connect("mallory").call(ApiKey.LIST_GROUPS).groups]
    world.connect("admin").call(ApiKey.DELETE_GROUPS, groups_names=groups)
    world.change(ApiKey.DELETE_TOPICS, topics=[{"name": "mallory"}], timeout=30_000)
    assert not [one for one in held if world.usage("mallory", one).held]
    assert [world.usage("alice", one).held for one in held] == of_alice


def test_eviction_aborts_transactions_and_expiry_frees_ids_and_sinks(nodes):
    world = SharedWorld(
        nodes,
        transactional_id_expiration_ms=2_000,
        sink_expiration_ms=2_000,
        transaction_remove_expired_transaction_cleanup_interval_ms=1_000,
    )
    for user in ("mallory", "alice"):
        assert all(
            take(user)
            for take in (world.begin_transaction, world.hold_offset, world.enlist, world.commit_batch)
        )
    assert world.evict("mallory").ended["transaction"] == 4
    world.scheduler.advance(5_000)
    assert not [one for one in STORED if world.usage("mallory", one).held]
    assert world.usage("alice", Resource.OPEN_TRANSACTIONS).held == 3


def test_eviction_leaves_a_two_phase_commit_to_its_coordinator():
    world = SharedWorld(transaction_two_phase_commit=True)
    granted = world.connect("alice").call(ApiKey.INIT_PRODUCER_ID, transactional_id="alice", enable2_pc=True)
    producer = {"transactional_id": "alice", "producer_id": granted.producer_id, "producer_epoch": 0}
    world.connect("alice").call(ApiKey.ADD_OFFSETS_TO_TXN, group_id="alice", **producer)
    assert world.evict("alice").ended["transaction"] == 0
    assert not world.connect("alice").call(ApiKey.END_TXN, committed=True, **producer).error_code


def test_a_tenant_sees_only_its_own_usage():
    client = SharedWorld().connect("alice")
    for principal, is_shown in (("User:alice", True), ("User:mallory", False), (None, False)):
        response = client.ask_private(ApiKey.SEALOG_TENANTS, tenants.Describe(principal=principal))
        assert (bool(response.usage), bool(response.error)) == (is_shown, not is_shown)


def test_a_users_own_share_overrides_the_default_users_and_throttles_nobody():
    world = SharedWorld()
    for name, share in ((None, 1.0), ("alice", 2.0)):
        entity = [{"entity_type": "user", "entity_name": name}]
        world.change(
            ApiKey.ALTER_CLIENT_QUOTAS,
            entries=[{"entity": entity, "ops": [{"key": "groups", "value": share}]}],
        )
    assert [exhaust(world.join_classic, user) for user in ("mallory", "alice")] == [1, 2]
    assert not world.node.access.quotas.enabled


def test_a_tenant_at_its_share_still_moves_its_offsets():
    world = SharedWorld.with_limit(1, Resource.OFFSET_BYTES, 40_000)
    assert world.commit_offset("alice", "alice")
    exhaust(world.commit_offset, "alice")
    assert world.commit_offset("alice", "alice")


def test_assignments_that_grow_after_the_join_stay_within_the_share():
    world = SharedWorld.with_limit(1, Resource.GROUP_MEMORY_BYTES, 400_000)
    groups = [f"mallory-{number}" for number in range(10)]
    for group in groups:
        world.heartbeat("mallory", group_id=group, subscribed_topic_names=["mallory"])
    world.create_topic("mallory", "mallory", 300)
    world.scheduler.advance(1_000)
    for group in groups:
        assert not world.heartbeat("mallory", group_id=group, member_epoch=2).error_code
    assert 60_000 < world.usage("mallory", Resource.GROUP_MEMORY_BYTES).held <= 100_000


# Memory of connections.


def test_unfinished_requests_take_half_of_the_share_and_the_rest_wait():
    world = SharedWorld(limits=Limits(buffered_bytes=128 * MIB))
    tracemalloc.start()
    try:
        clients = [world.begin_request("mallory") for _ in range(100)]
        assert tracemalloc.get_traced_memory()[1] < 32 * MIB
    finally:
        tracemalloc.stop()
    assert [one.reading for one in clients] == [True] * 5 + [False] * 95
    assert world.begin_request("alice").reading
    assert world.begin_request("mallory", 20 * MIB).closed
    clients[0].session.lost()
    world.scheduler.advance(10)
    assert [one.reading for one in clients[5:7]] == [True, False]


def test_producers_that_send_more_than_the_share_at_once_are_slowed_down_but_not_closed():
    world = SharedWorld(limits=Limits(buffered_bytes=8 * MIB))
    data = [{"name": "public", "partition_data": [{"index": 0, "records": batch(bytes(200_000))}]}]
    frames = fairness.frame(ApiKey.PRODUCE, 9, acks=-1, timeout=30_000, topic_data=data) * 3
    sent = {world.connect("alice"): 0 for _ in range(20)}
    for client in sent:
        client._asked += [(ApiKey.PRODUCE, 9, 1)] * 3
    for _ in range(500):
        for client in sent:
            while client.reading and sent[client] < len(frames):
                client.session.received(frames[sent[client] : sent[client] + 65_536])
                sent[client] += 65_536
        world.scheduler.advance(1)
    assert world.node.topics.get("public").partitions[0].high_watermark == 60
    assert world.usage("alice", Resource.BUFFERED_BYTES).held == 0


def test_a_string_is_no_longer_than_kafka_allows():
    client = SharedWorld().connect("mallory")
    client.call(ApiKey.DESCRIBE_GROUPS, groups=["x" * 32_767])
    with pytest.raises(ConnectionClosed):
        client.call(ApiKey.DESCRIBE_GROUPS, groups=["x" * 32_768])


# CPU time.


@cache
def flooded_world():
    world = SharedWorld(security={"audit_bytes_per_s": MIB})
    world.grant("mallory", "all topic wide...", "all group large...", "all transactional_id open...")
    return world


def calls_of(work):
    profile = cProfile.Profile(subcalls=False)
    profile.runcall(work)
    return sum(function.callcount for function in profile.getstats())


@pytest.mark.parametrize(
    "key", [key for key in API_TABLE if not APIS[key].is_private], ids=lambda key: APIS[key].name
)
def test_a_flood_over_many_connections_gets_one_budget(key, monkeypatch):
    world, version = flooded_world(), fairness.version_of(key)
    world.create_topic("mallory", fairness.TOPIC, 20)
    request, topic_id = message_class(key, version, "request"), world.node.topics.get(fairness.TOPIC).id
    monkeypatch.setattr(fairness, "ITEMS", 100)
    path = max(fairness.array_paths(request), key=len, default=())
    frame = fairness.frame(key, version, **fairness.filled(request, path, 1, topic_id))
    first = world.connect("mallory")
    first.write = lambda buffers: None
    first.session.received(frame)  # loads the schemas
    world.scheduler.advance(10)
    check_flood(world, frame * (2 if path else 20), iterations=2)


def check_flood(world, frames, iterations):
    """Send the frames on many connections. No iteration may be long, and others must be served meanwhile."""
    clients = [world.connect("mallory") for _ in range(59)]

    def flood():
        for client in clients:
            client.write = lambda buffers: None
            client.session.received(frames)

    for step in (flood, *[partial(run_iterations, world, 1)] * iterations):
        assert calls_of(step) <= 2 * fairness.MAX_CALLS
    for user in ("alice", "admin"):
        before = world.scheduler.turns
        assert world.connect(user).call(ApiKey.DESCRIBE_CLUSTER).brokers
        assert world.scheduler.turns - before <= 3
    world.evict("mallory")
    assert world.usage("mallory", Resource.BUFFERED_BYTES).held == 0


def own_requests():
    """Yield the API key and the class of every request of sealog's own APIs."""
    for key in (one for one in API_TABLE if APIS[one].is_private):
        kinds = private_api._MESSAGES[key].Request
        for kind in get_args(kinds) or (kinds,):
            yield pytest.param(key, kind, id=f"{APIS[key].name}-{kind.__name__}")


def largest(kind, name=""):
    """Return a value of a `msgspec.inspect` type, whose arrays repeat the widest topic or the largest group."""
    match kind:
        case inspect.StructType():
            fields = [
                one for one in kind.fields if one.required or isinstance(one.type, inspect.VarTupleType)
            ]
            return kind.cls(**{one.name: largest(one.type, one.name) for one in fields})
        case inspect.VarTupleType():
            return (largest(kind.item_type, name),) * min(kind.max_length, 100)
        case inspect.StrType():
            names = {"topic": fairness.TOPIC, "group": fairness.GROUP, "principal": "User:alice"}
            return names.get(name.removesuffix("s"), fairness.TRANSACTION)
        case inspect.IntType():
            return 1
        case inspect.UUIDType():
            return UUID(int=1)
    raise NotImplementedError(kind)


@pytest.mark.parametrize(("key", "kind"), list(own_requests()))
def test_a_flood_of_sealogs_own_requests_gets_one_budget(key, kind):
    world = flooded_world.__wrapped__()
    world.grant("mallory", "describe cluster")
    assert world.create_topic("mallory", fairness.TOPIC, 300)
    offsets = [{"name": fairness.TOPIC, "partitions": [{"partition_index": one} for one in range(300)]}]
    world.connect("mallory").ask(ApiKey.OFFSET_COMMIT, 8, group_id=fairness.GROUP, topics=offsets)
    request = largest(inspect.type_info(kind))
    world.connect("mallory").ask_private(key, request)
    # The controller goes on with these requests in tasks and timers, so more iterations are measured.
    check_flood(world, private_api.encode_request(key, 1, "flood", request), iterations=60)


def test_a_large_request_of_sealogs_own_is_charged_for_its_decoded_size():
    world = SharedWorld()
    members = (multi_producer.Member("mallory", 1, 0),) * 20_000
    request = multi_producer.Commit(sink="mallory", members=members)
    world.connect("mallory").send_private(ApiKey.SEALOG_MULTI_PRODUCER, request)
    assert world.node.access.ledger.held(Resource.BUFFERED_BYTES, "User:mallory") > 100 * len(members)


def test_a_padded_request_of_sealogs_own_is_refused_before_it_is_decoded():
    """The decoder would skip the surplus items of a member one by one, and hold the interpreter lock meanwhile."""
    member = ["mallory#1", 1, 0, *[[None] * 1_024] * 9_000]
    request = {"sink": "mallory", "members": [member], "op": "commit"}
    with pytest.raises(MalformedRequest, match="bytes"):
        codec.decode_request(ApiKey.SEALOG_MULTI_PRODUCER, 0, msgpack.encode(request))


def test_a_tenant_cannot_queue_up_listings_of_the_backup_store():
    world, listed = SharedWorld(), Future()
    world.grant("mallory", "describe cluster")
    with mock.patch.object(world.node.controller.backups, "all", mock.Mock(return_value=listed)) as listing:
        for user in ["mallory"] * 50 + ["admin"]:
            client = world.connect(user)
            client.send_private(ApiKey.SEALOG_BACKUP, ListBackups())
            world.scheduler.advance(1)
            client.session.lost()
        listed.set_result([])
        world.scheduler.advance(1)
        assert listing.call_count == FORWARDED_REQUESTS + 1
        assert not world.connect("mallory").ask_private(ApiKey.SEALOG_BACKUP, ListBackups()).error


def test_a_tenant_has_one_job_in_the_worker_threads_and_pays_for_its_time():
    world, jobs = SharedWorld(security={"default_quotas": {"request_percentage": 10.0}}), []
    for user in ("mallory", "mallory", "mallory", "alice"):
        client = world.connect(user)
        client.session._pacer.offload = lambda work, done, user=user: jobs.append((user, work, done))
        client.send(ApiKey.DESCRIBE_GROUPS, 5, groups=["g"] * (codec.INLINE_ITEMS + 1))
        client.session.lost()
    assert [user for user, _, _ in jobs] == ["mallory", "alice"]
    _, work, done = jobs[0]
    with mock.patch.object(world.node.access, "stopwatch_ms", side_effect=[0, 1_000]):
        work()
    done(work)
    started_ms = world.scheduler.monotonic_ms()
    world.connect("mallory").call(ApiKey.DESCRIBE_CLUSTER)
    assert world.scheduler.monotonic_ms() - started_ms >= 9_000
    assert len(jobs) == 2, "the jobs of closed connections are dropped"


def test_a_tenant_cannot_fill_the_controller_with_tunnels():
    world = SharedWorld(3)
    with mock.patch.object(world.node._relay, "ask") as ask:
        for user in ["mallory"] * 50 + ["alice", "admin"]:
            client = world.client(user)
            client.send(ApiKey.METADATA, 1, topics=[{"name": f"{user}-new"}])
            world.scheduler.advance(1)
            client.session.lost()
    assert ask.call_count == FORWARDED_REQUESTS + 2


# Patterns.


def test_a_pattern_that_expands_is_refused_before_it_is_compiled():
    client = SharedWorld().connect("nobody")
    with mock.patch("re2.compile", side_effect=AssertionError):
        response = client.call(ApiKey.LIST_TRANSACTIONS, transactional_id_pattern="a{0,1000}" * 40)
    assert response.error_code is ErrorCode.invalid_regular_expression


def test_hidden_names_are_never_matched(nodes):
    world = SharedWorld(nodes)
    for user in ("alice", "mallory"):
        world.init_producer(user, f"{user}-id")
        world.create_topics(f"{user}-topic")
    with mock.patch.object(Pattern, "matches", autospec=True, return_value=True) as matches:
        world.connect("mallory").call(ApiKey.LIST_TRANSACTIONS, transactional_id_pattern=".*")
        world.heartbeat("mallory", subscribed_topic_regex=".*")
    assert [call.args[1] for call in matches.call_args_list] == ["mallory-id", "mallory-topic", "public"]


def test_an_expensive_subscription_is_matched_in_steps_and_survives_a_restart():
    world = SharedWorld()
    world.create_topics(*(f"mallory-{number}-" + "a" * 200 for number in range(10)))
    matched_in, matches = [], Pattern.matches

    def record(pattern, name):
        matched_in.append(world.scheduler.turns)
        return matches(pattern, name)

    member = {"group_id": "mallory", "subscribed_topic_regex": "(.*a){100}"}
    with mock.patch.object(Pattern, "matches", record):
        joined = world.heartbeat("mallory", **member)
    assert len(set(matched_in)) >= len(joined.assignment.topic_partitions) == 10
    world.sim.kill()
    again = world.heartbeat("mallory", **member, member_epoch=joined.member_epoch)
    assert (again.member_epoch, again.assignment) == (joined.member_epoch, joined.assignment)
