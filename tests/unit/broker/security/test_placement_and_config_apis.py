"""Name hiding and audit entries of the reassignment, election, quorum, log directory and configuration APIs."""

import pytest

from broker.api.admin.configs.config_resources import GROUP_RESOURCE, TOPIC_RESOURCE
from broker.api.admin.describe_quorum import METADATA_TOPIC
from tests.unit.broker.security.world import ADDRESS, World
from wire.apis import ApiKey
from wire.errors import ErrorCode

SEEN, HIDDEN, ABSENT = "t-seen", "t-secret", "t-absent"
TIMEOUT = "consumer.session.timeout.ms"
QUORUM = [{"topic_name": METADATA_TOPIC, "partitions": [{"partition_index": 0}]}]


def group_settings(*groups):
    configs = [{"name": TIMEOUT, "value": "50000"}]
    return [{"resource_type": GROUP_RESOURCE, "resource_name": one, "configs": configs} for one in groups]


def reassignments(replicas, *topics):
    return [{"name": one, "partitions": [{"partition_index": 0, "replicas": replicas}]} for one in topics]


def requests_that_name(name):
    """Return the fields of a request about one topic or group, by API."""
    return {
        ApiKey.ALTER_PARTITION_REASSIGNMENTS: {"topics": reassignments(None, name)},
        ApiKey.LIST_PARTITION_REASSIGNMENTS: {"topics": [{"name": name, "partition_indexes": [0]}]},
        ApiKey.ELECT_LEADERS: {"topic_partitions": [{"topic": name, "partitions": [0]}]},
        ApiKey.DESCRIBE_QUORUM: {"topics": [{"topic_name": name, "partitions": [{"partition_index": 0}]}]},
        ApiKey.DESCRIBE_LOG_DIRS: {"topics": [{"topic": name, "partitions": [0]}]},
        ApiKey.DESCRIBE_CONFIGS: {"resources": [{"resource_type": GROUP_RESOURCE, "resource_name": name}]},
        ApiKey.ALTER_CONFIGS: {"resources": group_settings(name)},
        ApiKey.INCREMENTAL_ALTER_CONFIGS: {"resources": group_settings(name)},
    }


def populate(world):
    """Create a topic and a group's settings under both names. `viewer` may describe only `SEEN`."""
    world.create_topics(SEEN, HIDDEN)
    world.change(ApiKey.INCREMENTAL_ALTER_CONFIGS, resources=group_settings(SEEN, HIDDEN))
    rules = "describe cluster", "describe_configs cluster", f"describe topic {SEEN}", f"describe group {SEEN}"
    world.grant("viewer", *rules)
    world.audit.clear()
    return world


@pytest.fixture
def populated(world):
    return populate(world)


def test_a_hidden_name_gets_the_same_response_as_an_absent_one(populated):
    for user in ("viewer", "nobody"):
        client = populated.client(user)
        for key, fields in requests_that_name(HIDDEN).items():
            hidden = client.call(key, **fields)
            absent = client.call(key, **requests_that_name(ABSENT)[key])
            assert repr(hidden).replace(HIDDEN, ABSENT) == repr(absent), (user, key)
    assert populated.events("change") == []


def test_config_resources_are_listed_only_if_the_caller_may_describe_them(populated):
    kinds = [TOPIC_RESOURCE, GROUP_RESOURCE]
    for user, names in (("admin", [SEEN, HIDDEN]), ("viewer", [SEEN]), ("nobody", [])):
        response = populated.client(user).call(ApiKey.LIST_CONFIG_RESOURCES, resource_types=kinds)
        listed = {(one.resource_type, one.resource_name) for one in response.config_resources}
        assert listed == {(kind, name) for kind in kinds for name in names}


def test_an_election_for_all_partitions_omits_hidden_topics(populated):
    populated.grant("viewer", "alter cluster")
    for user, names in (("admin", {SEEN, HIDDEN}), ("viewer", {SEEN}), ("nobody", set())):
        response = populated.client(user).call(ApiKey.ELECT_LEADERS, topic_partitions=None)
        assert {one.topic for one in response.replica_election_results} == names


def test_pending_reassignments_of_hidden_topics_are_not_listed():
    world = populate(World(3))
    world.client().call(ApiKey.ALTER_PARTITION_REASSIGNMENTS, topics=reassignments([1], SEEN, HIDDEN))
    named = [{"name": one, "partition_indexes": [0]} for one in (SEEN, HIDDEN)]
    # The super user asks last, which proves that both reassignments were still pending for the viewer.
    for user, names in (("viewer", {SEEN}), ("admin", {SEEN, HIDDEN})):
        for topics in (None, named):
            response = world.client(user).call(ApiKey.LIST_PARTITION_REASSIGNMENTS, topics=topics)
            assert {one.name for one in response.topics} == names


def test_changes_are_audited_once_with_their_caller_and_result(populated):
    populated.grant("operator", "alter cluster", f"alter_configs group {SEEN}", f"describe topic {SEEN}")
    requests = requests_that_name(SEEN)
    for key, api, fields in (
        (ApiKey.ALTER_PARTITION_REASSIGNMENTS, "AlterPartitionReassignments", None),
        (ApiKey.ELECT_LEADERS, "ElectLeaders", None),
        (ApiKey.ELECT_LEADERS, "ElectLeaders", {"topic_partitions": None}),
        (ApiKey.ALTER_CONFIGS, "AlterConfigs", None),
        (ApiKey.INCREMENTAL_ALTER_CONFIGS, "IncrementalAlterConfigs", None),
    ):
        populated.audit.clear()
        populated.client("operator").call(key, **(fields or requests[key]))
        change, result = populated.audit
        assert (change["event"], result["event"], result["id"]) == ("change", "result", change["id"])
        assert (change["api"], change["principal"], change["address"]) == (api, "User:operator", ADDRESS)
        assert SEEN in repr(result["response"])
        assert (SEEN in repr(change["request"])) is (fields is None)


def test_only_the_permitted_groups_of_a_request_are_changed_and_audited_as_a_change(world):
    world.grant("alice", f"alter_configs group {SEEN}")
    world.audit.clear()
    response = world.client("alice").call(ApiKey.ALTER_CONFIGS, resources=group_settings(SEEN, HIDDEN))
    codes = {one.resource_name: one.error_code for one in response.responses}
    assert codes == {SEEN: ErrorCode.none, HIDDEN: ErrorCode.group_authorization_failed}
    (change,), (denied,) = world.events("change"), world.events("denied")
    assert [one["resource_name"] for one in change["request"]["resources"]] == [SEEN]
    assert denied["resource"] == HIDDEN
    listed = world.client().call(ApiKey.LIST_CONFIG_RESOURCES, resource_types=[GROUP_RESOURCE])
    assert [one.resource_name for one in listed.config_resources] == [SEEN]


def test_denials_are_audited_with_the_missing_permission(world):
    requests = requests_that_name(HIDDEN) | {ApiKey.LIST_CONFIG_RESOURCES: {}}
    for key, missing in {
        ApiKey.ALTER_PARTITION_REASSIGNMENTS: ("ALTER", "CLUSTER"),
        ApiKey.LIST_PARTITION_REASSIGNMENTS: ("DESCRIBE", "CLUSTER"),
        ApiKey.ELECT_LEADERS: ("ALTER", "CLUSTER"),
        ApiKey.DESCRIBE_QUORUM: ("DESCRIBE", "CLUSTER"),
        ApiKey.DESCRIBE_LOG_DIRS: ("DESCRIBE", "CLUSTER"),
        ApiKey.LIST_CONFIG_RESOURCES: ("DESCRIBE_CONFIGS", "CLUSTER"),
        ApiKey.DESCRIBE_CONFIGS: ("DESCRIBE_CONFIGS", "GROUP"),
        ApiKey.ALTER_CONFIGS: ("ALTER_CONFIGS", "GROUP"),
        ApiKey.INCREMENTAL_ALTER_CONFIGS: ("ALTER_CONFIGS", "GROUP"),
    }.items():
        world.audit.clear()
        world.client("nobody").call(key, **requests[key])
        (event,) = world.audit
        assert (event["event"], event["principal"]) == ("denied", "User:nobody")
        assert (event["operation"], event["resource_type"]) == missing, key


def test_permitted_reads_are_not_audited_although_they_hide_names(populated):
    viewer = populated.client("viewer")
    assert not viewer.call(ApiKey.DESCRIBE_QUORUM, topics=QUORUM).error_code
    assert not viewer.call(ApiKey.LIST_CONFIG_RESOURCES).error_code
    for key in (ApiKey.LIST_PARTITION_REASSIGNMENTS, ApiKey.DESCRIBE_LOG_DIRS):
        assert not viewer.call(key, topics=None).error_code
    assert populated.audit == []
