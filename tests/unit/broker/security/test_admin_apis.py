"""The ACL, credential and quota APIs, and what the audit log says about them."""

import json
from uuid import UUID

import pytest

from broker.config.broker_config import Limits
from broker.security.audit import REFUSALS_PER_SECOND, SUMMARY_INTERVAL_MS
from tests.support.secure import acl, creations, upsertions
from tests.unit.broker.security.world import ADDRESS, World
from wire.acls import Operation, PatternType, ResourceType
from wire.admin import cluster
from wire.apis import ApiKey
from wire.errors import ErrorCode

ALL = {"resource_type_filter": 1, "pattern_type_filter": 1, "operation": 1, "permission_type": 1}


def acl_names(world, **selection):
    return [
        one.resource_name for one in world.client().call(ApiKey.DESCRIBE_ACLS, **ALL | selection).resources
    ]


def may_describe(world, topic):
    response = world.client("alice").call(
        ApiKey.METADATA, topics=[{"name": topic}], allow_auto_topic_creation=False
    )
    return response.topics[0].error_code is not ErrorCode.topic_authorization_failed


def test_acls_are_created_found_and_deleted(world):
    world.grant("alice", "read topic orders", "read topic orders", "read topic ord...", "read group *")
    assert acl_names(world) == ["ord", "orders", "*"]
    assert acl_names(world, resource_name_filter="orders") == ["orders"]
    assert acl_names(world, resource_name_filter="ordinal", pattern_type_filter=PatternType.MATCH) == [
        "ord",
        "*",
    ]
    assert may_describe(world, "orders")
    (deleted,) = world.change(ApiKey.DELETE_ACLS, filters=[ALL | {"resource_type_filter": 2}]).filter_results
    assert [one.resource_name for one in deleted.matching_acls] == ["ord", "orders"]
    assert not may_describe(world, "orders")


def test_acls_survive_a_power_cut_as_soon_as_they_are_acknowledged():
    world = World()
    world.client().call(ApiKey.CREATE_ACLS, creations=creations([acl("alice", "read topic orders")]))
    world.sim.cut_power(keep="none")
    assert may_describe(world, "orders")
    assert not may_describe(world, "payments")


@pytest.mark.parametrize(
    "change",
    [
        {"principal": "alice"},
        {"host": "example.com"},
        {"name": ""},
        {"operation": Operation.ANY},
        {"operation": 99},
        {"pattern": PatternType.MATCH},
        {"resource_type": ResourceType.CLUSTER},
    ],
    ids=str,
)
def test_an_acl_that_could_never_match_is_refused_and_its_neighbour_is_not(change):
    good = acl("alice", "read topic orders")
    results = World().change(ApiKey.CREATE_ACLS, creations=creations([good._replace(**change), good])).results
    assert [one.error_code for one in results] == [ErrorCode.invalid_request, ErrorCode.none]


def test_without_authorization_the_acl_apis_say_so(nodes):
    client = World(nodes, security={"authorization": False}).client("anybody")
    results = [
        client.call(ApiKey.DESCRIBE_ACLS, **ALL),
        *client.call(ApiKey.CREATE_ACLS, creations=creations([acl("a", "read topic t")])).results,
        *client.call(ApiKey.DELETE_ACLS, filters=[ALL]).filter_results,
    ]
    assert [one.error_code for one in results] == [ErrorCode.security_disabled] * 3


def test_the_numbers_of_acls_users_and_quotas_are_limited():
    client = World(limits=Limits(acls=1, users=1, quotas=1)).client()
    ops = [{"key": "producer_byte_rate", "value": 1.0}]
    entries = [{"entity": [{"entity_type": "user", "entity_name": name}], "ops": ops} for name in "ab"]
    for results in (
        client.call(
            ApiKey.CREATE_ACLS, creations=creations(acl(name, "read topic t") for name in "ab")
        ).results,
        client.call(
            ApiKey.ALTER_USER_SCRAM_CREDENTIALS, upsertions=upsertions("a", "x") + upsertions("b", "x")
        ).results,
        client.call(ApiKey.ALTER_CLIENT_QUOTAS, entries=entries).entries,
    ):
        assert [one.error_code for one in results] == [ErrorCode.none, ErrorCode.policy_violation]


@pytest.mark.parametrize(
    ("change", "code"),
    [
        ({"iterations": 100}, "unacceptable_credential"),
        ({"iterations": 1 << 20}, "unacceptable_credential"),
        ({"salted_password": b"short"}, "unacceptable_credential"),
        ({"mechanism": 9}, "unsupported_sasl_mechanism"),
        ({"mechanism": 1}, "duplicate_resource"),
    ],
    ids=str,
)
def test_one_bad_credential_leaves_the_user_unchanged(change, code):
    client = World().client()
    good, other = upsertions("alice", "password")
    (result,) = client.call(ApiKey.ALTER_USER_SCRAM_CREDENTIALS, upsertions=[good, other | change]).results
    assert result.error_code.name == code
    assert client.call(ApiKey.DESCRIBE_USER_SCRAM_CREDENTIALS, users=None).results == ()


def test_changes_and_denials_are_audited_once_and_without_secrets(world):
    credentials = upsertions("alice", "password")
    world.change(ApiKey.ALTER_USER_SCRAM_CREDENTIALS, upsertions=credentials)
    secret = [
        {
            "resource_type": 4,
            "resource_name": "",
            "configs": [{"name": "ssl.key.password", "value": "hunter2"}],
        }
    ]
    world.change(ApiKey.ALTER_CONFIGS, resources=secret)
    world.client().ask_private(ApiKey.SEALOG_CLUSTER, cluster.Remove(node=9))
    world.client("alice").ask_private(ApiKey.SEALOG_CLUSTER, cluster.Remove(node=1))

    assert [event["event"] for event in world.audit] == ["change", "result"] * 3 + ["denied"]
    assert {event["address"] for event in world.audit} == {ADDRESS}
    assert world.audit[0]["request"]["upsertions"][0]["salted_password"] == "[redacted]"
    assert world.audit[1]["response"]["results"] == [{"user": "alice", "error_code": "NONE"}]
    assert (world.audit[4]["principal"], world.audit[4]["request"]["op"]) == ("User:admin", "remove")
    assert (world.audit[6]["principal"], world.audit[6]["operation"]) == ("User:alice", "ALTER")
    assert "hunter2" not in json.dumps(world.audit)


def test_a_cluster_change_is_logged_even_without_an_audit_log(caplog):
    world = World(security={"authorization": False})
    world.node.access.audit.sink = None
    world.client("ANONYMOUS").ask_private(ApiKey.SEALOG_CLUSTER, cluster.Remove(node=9))
    assert f"User:ANONYMOUS at {ADDRESS} changes the cluster: {{'op': 'remove', 'node': 9" in caplog.text


def test_a_flood_of_denials_is_counted_and_does_not_hide_other_addresses():
    world = World()
    world.client("mallory").call(ApiKey.DESCRIBE_GROUPS, groups=[str(n) for n in range(200)])
    world.client("eve", host="10.0.0.8").call(ApiKey.DESCRIBE_GROUPS, groups=["g"])
    world.scheduler.advance(SUMMARY_INTERVAL_MS + 1)
    assert len(world.events("denied")) == REFUSALS_PER_SECOND + 1
    assert [event["count"] for event in world.events("suppressed")] == [200 - REFUSALS_PER_SECOND]


def test_a_user_without_acls_cannot_write_changes_to_the_audit_log(world):
    mallory = world.client("mallory")
    for key in (
        ApiKey.CREATE_TOPICS,
        ApiKey.DELETE_TOPICS,
        ApiKey.CREATE_PARTITIONS,
        ApiKey.DELETE_RECORDS,
        ApiKey.DELETE_GROUPS,
        ApiKey.ALTER_CONFIGS,
        ApiKey.INCREMENTAL_ALTER_CONFIGS,
    ):
        mallory.call(key)
    # Version 11 has the field for a topic id, but a request that uses it is invalid as a whole.
    topics = [{"name": "x", "topic_id": UUID(int=7)}, {"name": "forged", "topic_id": None}]
    response = mallory.ask(ApiKey.METADATA, 11, topics=topics, allow_auto_topic_creation=True)
    assert {topic.error_code for topic in response.topics} == {ErrorCode.invalid_request}
    assert world.events("change") == world.events("result") == []


def test_describe_configs_does_not_show_the_security_settings():
    credential = "SCRAM-SHA-256$4096:c2FsdA==$" + ":".join(["A" * 43 + "="] * 2)
    world = World(security={"initial_users": {"admin": (credential,)}})
    response = world.client().call(
        ApiKey.DESCRIBE_CONFIGS, resources=[{"resource_type": 4, "resource_name": "1"}]
    )
    assert response.results[0].configs
    assert "c2FsdA" not in repr(response)
