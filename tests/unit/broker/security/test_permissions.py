"""Authorization of requests, on one node and through forwarding. tests/system/security compares it with Kafka."""

from uuid import UUID

import pytest

from broker.api.table import API_TABLE
from broker.net import forwarded
from broker.security.caller import Caller
from tests.simulation.scale import test_fairness as fairness
from tests.support.raw.every_request import TOPICS, error_codes, every_request
from tests.support.sim.node import batch
from tests.unit.broker.security.world import ADDRESS, World
from wire import codec
from wire.admin import backups, cluster, layouts, multi_producer, snapshots, tenants
from wire.apis import APIS, ApiKey
from wire.codec.schema import message_class
from wire.errors import ErrorCode

DENIED = ErrorCode.topic_authorization_failed


def test_every_api_declares_its_permissions():
    assert API_TABLE.keys() == APIS.keys()
    unchecked = {key for key, api in API_TABLE.items() if not api.permissions.checks}
    assert unchecked == {ApiKey.API_VERSIONS, ApiKey.SASL_HANDSHAKE, ApiKey.SASL_AUTHENTICATE}


def test_a_user_without_acls_is_refused_by_every_version_of_every_api(world):
    ids = world.create_topics(*TOPICS)
    client = world.client("nobody")
    for key, version, fields in every_request(ids):
        codes = set(error_codes(client.ask(key, version, **fields), ids).values()) - {
            "none",
            "unknown_topic_id",
        }
        if key in (ApiKey.LIST_GROUPS, ApiKey.LIST_TRANSACTIONS):
            assert not codes
        elif (key, version) != (ApiKey.DESCRIBE_LOG_DIRS, 1) and (key, version) != (
            ApiKey.DESCRIBE_LOG_DIRS,
            2,
        ):
            assert codes, (key, version)
            assert all(code.endswith("authorization_failed") for code in codes), (key, version, codes)
    assert not [event for event in world.events("change") if event["principal"] == "User:nobody"]


def test_allowed_items_are_served_beside_refused_ones_in_every_version(world):
    ids = world.create_topics(*TOPICS)
    world.grant("alice", "all topic own-...", "all group own-...", "all transactional_id own-...")
    for key, version, fields in every_request(ids):
        client = world.client("alice", node=world.leader("own-topic"))
        codes = error_codes(client.ask(key, version, **fields), ids)
        if key in (
            ApiKey.ADD_PARTITIONS_TO_TXN,
            ApiKey.WRITE_TXN_MARKERS,
            ApiKey.ELECT_LEADERS,
            ApiKey.ALTER_PARTITION_REASSIGNMENTS,
        ):
            continue  # These are refused as a whole.
        refused = {path for path, code in codes.items() if code.endswith("authorization_failed")}
        assert not [path for path in refused if "/own-" in path and "/other-" not in path], (key, version)
        others = {path.partition("/other-")[0] for path in codes if "/other-" in path}
        assert others == {path.partition("/other-")[0] for path in refused if "/other-" in path}, (
            key,
            version,
        )


def test_records_go_only_to_and_from_permitted_topics():
    world = World()
    ids = world.create_topics("open", "closed")
    world.grant("alice", "write topic open", "read topic open")
    data = [
        {"topic_id": one, "partition_data": [{"index": 0, "records": batch(b"secret")}]}
        for one in ids.values()
    ]
    wanted = [
        {"topic_id": one, "partitions": [{"partition": 0, "partition_max_bytes": 999}]}
        for one in ids.values()
    ]
    for user in ("admin", "alice"):
        world.client(user).call(ApiKey.PRODUCE, acks=-1, topic_data=data)

    def records(user):
        topics = world.client(user).call(ApiKey.FETCH, topics=wanted).responses
        by_id = {one.topic_id: one.partitions[0].records.count(b"secret") for one in topics}
        return [by_id[one] for one in ids.values()]

    assert records("admin") == [2, 1]
    assert records("alice") == [2, 0]


def test_a_refused_write_with_acks_0_closes_the_connection():
    world = World()
    world.create_topics("closed")
    client = world.client("alice")
    data = [{"name": "closed", "partition_data": [{"index": 0, "records": batch(b"x")}]}]
    client.send(ApiKey.PRODUCE, 9, answered=False, acks=0, topic_data=data)
    assert client.closed


def test_listings_show_only_what_the_caller_may_describe(world):
    ids = world.create_topics("a-hidden", "b-seen", "c-hidden", "d-seen")
    world.grant(
        "alice",
        *(f"describe {kind} {x}-seen" for x in "bd" for kind in ("topic", "group", "transactional_id")),
    )
    admin, alice = world.client(node=world.coordinator), world.client("alice")
    offsets = [{"name": name, "partitions": [{"partition_index": 0}]} for name in ids]
    for name in ids:
        admin.ask(ApiKey.OFFSET_COMMIT, 8, group_id=name, topics=offsets)
        admin.call(ApiKey.INIT_PRODUCER_ID, transactional_id=name, transaction_timeout=60_000)
    at_coordinator = world.client("alice", node=world.coordinator)
    pages = [alice.call(ApiKey.DESCRIBE_TOPIC_PARTITIONS, response_partition_limit=1)]
    pages.append(
        alice.call(ApiKey.DESCRIBE_TOPIC_PARTITIONS, response_partition_limit=1, cursor=pages[0].next_cursor)
    )
    for response in (
        alice.call(ApiKey.METADATA, topics=None),
        alice.ask(ApiKey.METADATA, 0, topics=[]),
        at_coordinator.ask(ApiKey.OFFSET_FETCH, 7, group_id="b-seen", topics=None),
        at_coordinator.ask(ApiKey.OFFSET_FETCH, 8, groups=[{"group_id": "b-seen", "topics": None}]),
        at_coordinator.call(ApiKey.LIST_GROUPS),
        at_coordinator.call(ApiKey.LIST_TRANSACTIONS),
        pages,
    ):
        assert "b-seen" in repr(response)
        assert "d-seen" in repr(response)
        assert "hidden" not in repr(response)
    by_id = {"topics": [{"topic_id": ids["a-hidden"], "name": None}]}
    for response in (alice.call(ApiKey.METADATA, **by_id), alice.call(ApiKey.DELETE_TOPICS, **by_id)):
        assert DENIED.name in error_codes(response, ids).values()
        assert "hidden" not in repr(response)
    # A permitted name must not smuggle in the id of a hidden topic.
    smuggled = alice.call(ApiKey.METADATA, topics=[{"name": "b-seen", "topic_id": ids["a-hidden"]}])
    assert [one.error_code for one in smuggled.topics] == [DENIED]
    assert [one.name for one in alice.ask(ApiKey.METADATA, 0, topics=[{"name": "x"}]).topics] == ["x"]


def test_a_described_transaction_hides_topics_and_keeps_its_times(world):
    world.create_topics("seen", "hidden")
    world.grant("alice", "describe transactional_id *", "describe topic seen")
    admin = world.client(node=world.coordinator)
    for name in ("idle", "open"):
        granted = admin.call(ApiKey.INIT_PRODUCER_ID, transactional_id=name, transaction_timeout=60_000)
    world.scheduler.advance(1_500 - world.scheduler.now_ms() % 1_000)
    started_ms = world.scheduler.now_ms()
    admin.ask(
        ApiKey.ADD_PARTITIONS_TO_TXN,
        3,
        v3_and_below_transactional_id="open",
        v3_and_below_producer_id=granted.producer_id,
        v3_and_below_topics=[{"name": name, "partitions": [0]} for name in ("seen", "hidden")],
    )
    response = world.client("alice", node=world.coordinator).call(
        ApiKey.DESCRIBE_TRANSACTIONS, transactional_ids=["idle", "open"]
    )
    idle, running = response.transaction_states
    assert idle.transaction_start_time is None
    assert abs(codec.timestamp_ms(running.transaction_start_time) - started_ms) <= 1
    assert [one.topic for one in running.topics] == ["seen"]


def test_a_pattern_subscription_is_not_told_of_hidden_topics(world):
    ids = world.create_topics("t-seen", "t-hidden")
    world.grant("alice", "read group g", "read topic t-seen")
    response = world.client("alice").call(
        ApiKey.CONSUMER_GROUP_HEARTBEAT,
        group_id="g",
        member_id="m",
        rebalance_timeout=30_000,
        subscribed_topic_regex="t-.*",
        topic_partitions=[],
    )
    assert [one.topic_id for one in response.assignment.topic_partitions] == [ids["t-seen"]]
    assert "hidden" not in repr(world.client("alice").call(ApiKey.CONSUMER_GROUP_DESCRIBE, group_ids=["g"]))
    (group,) = world.client().call(ApiKey.CONSUMER_GROUP_DESCRIBE, group_ids=["g"]).groups
    assert [member.client_host for member in group.members] == [f"/{ADDRESS}"], (
        "forwarding keeps the client's address"
    )


def test_automatic_topic_creation_needs_create(world):
    world.grant("alice", "describe topic *", "create topic mine")
    response = world.client("alice").call(ApiKey.METADATA, topics=[{"name": "mine"}, {"name": "yours"}])
    assert {one.name: one.error_code for one in response.topics} == {"mine": ErrorCode.none, "yours": DENIED}
    assert [one.name for one in world.client().call(ApiKey.METADATA, topics=None).topics] == ["mine"]
    assert world.events("change")[-1]["request"] == ["mine"]


MEMBER = multi_producer.Member("other-id", 1, 0)
OFFSET = multi_producer.Offset("other-group", "own-topic", 0, 0)


@pytest.mark.parametrize(
    ("key", "message", "code"),
    [
        (ApiKey.SEALOG_CLUSTER, cluster.Status(), None),
        (ApiKey.SEALOG_CLUSTER, cluster.Remove(node=1), "cluster"),
        (ApiKey.SEALOG_BACKUP, backups.ListBackups(), None),
        (ApiKey.SEALOG_BACKUP, backups.CreateBackup(token=UUID(int=1)), "cluster"),
        (ApiKey.SEALOG_BACKUP, backups.DeleteBackup(token=UUID(int=1), backup="b"), "cluster"),
        (ApiKey.SEALOG_BACKUP, backups.Restore(token=UUID(int=1), topics=("own-topic",)), "cluster"),
        (ApiKey.SEALOG_SNAPSHOT, snapshots.TakeSnapshot(topics=("own-topic",)), None),
        (ApiKey.SEALOG_SNAPSHOT, snapshots.TakeSnapshot(topics=("own-topic", "other-topic")), "topic"),
        (ApiKey.SEALOG_SNAPSHOT, snapshots.TakeSnapshot(topics=("own-topic",), groups=("g",)), "group"),
        (ApiKey.SEALOG_LAYOUT, layouts.Describe(topic="own-topic"), None),
        (ApiKey.SEALOG_TENANTS, tenants.Describe(), None),
        (ApiKey.SEALOG_TENANTS, tenants.Evict(principal="User:bob"), "cluster"),
        (ApiKey.SEALOG_LAYOUT, layouts.Describe(topic="other-topic"), "topic"),
        (ApiKey.SEALOG_LAYOUT, layouts.Seal(topic="own-topic", partition=0), "topic"),
        (ApiKey.SEALOG_MULTI_PRODUCER, multi_producer.Describe(sink="own-sink"), None),
        (ApiKey.SEALOG_MULTI_PRODUCER, multi_producer.Abort(sink="other-sink"), "transactional_id"),
        (
            ApiKey.SEALOG_MULTI_PRODUCER,
            multi_producer.Enlist(sink="own-sink", member=MEMBER, timeout_ms=9),
            "transactional_id",
        ),
        (
            ApiKey.SEALOG_MULTI_PRODUCER,
            multi_producer.Commit(sink="own-sink", members=(MEMBER,)),
            "transactional_id",
        ),
        (
            ApiKey.SEALOG_MULTI_PRODUCER,
            multi_producer.Commit(sink="own-sink", members=(), offsets=(OFFSET,)),
            "group",
        ),
    ],
)
def test_sealogs_own_apis(key, message, code):
    world = World()
    world.create_topics("own-topic", "other-topic")
    world.grant("alice", "describe cluster", "read topic own-...", "write transactional_id own-...")
    response = world.client("alice").ask_private(key, message)
    assert response.error_code.name == (f"{code}_authorization_failed" if code else "none")


def test_the_controller_authorizes_a_forwarded_request_by_its_own_acls():
    world = World(3)
    world.node.access.authorizer.enabled = False
    request = {"topics": [{"name": "t", "num_partitions": 1, "replication_factor": 1}], "timeout": 30_000}
    assert world.client("alice").call(ApiKey.CREATE_TOPICS, **request).topics[0].error_code is DENIED


def test_a_client_cannot_claim_a_principal_the_way_a_forwarding_node_does():
    world = World()
    client = world.client("alice")
    request = codec.build_request(ApiKey.DESCRIBE_LOG_DIRS, 4, None, topics=None)
    claim = forwarded.pack(Caller("User:admin", ADDRESS), "sim")
    response = client.ask_frame(
        ApiKey.DESCRIBE_LOG_DIRS, 4, lambda n: codec.encode_request(35, 4, n, claim, request)
    )
    assert response.error_code is ErrorCode.cluster_authorization_failed


def test_a_restarted_node_serves_nobody_until_it_has_the_current_acls():
    world = World(3)
    world.node.access.is_current = False
    client = world.client()
    client.send(ApiKey.METADATA, 12, topics=None)
    assert client.closed


@pytest.fixture(scope="module")
def audited_broker():
    """Anonymous clients may use one group, so that the checks behind the group's check run too."""
    world = World()
    world.grant("ANONYMOUS", f"all group {fairness.GROUP}")
    return world


QUICK = (ApiKey.PRODUCE, ApiKey.METADATA, ApiKey.OFFSET_FETCH, ApiKey.WRITE_TXN_MARKERS)


@pytest.mark.parametrize(
    ("key", "path"),
    [
        one if one.values[0] in QUICK else pytest.param(*one.values, id=one.id, marks=pytest.mark.soak)
        for one in fairness.CASES
    ],
)
def test_refusing_a_long_array_does_not_stall_other_clients(audited_broker, key, path):
    version = fairness.version_of(key)
    request = message_class(key, version, "request")
    for filled_path in ((), path):  # The first request imports the schemas.
        probe = fairness.Probe(audited_broker, audited_broker.client())
        probe.run(fairness.frame(key, version, **fairness.filled(request, filled_path, 1, UUID(int=1))))
    assert probe.largest_iteration <= fairness.MAX_CALLS
