"""The settings of individual consumer groups, and ListConfigResources."""

from __future__ import annotations

from typing import Any

import pytest

from broker.config.broker_config import Limits
from tests.support.sim.deployment import Deployment
from wire.apis import ApiKey
from wire.errors import ErrorCode

TOPIC, BROKER, GROUP = 2, 4, 32
FROM_DEFAULT, FROM_GROUP = 5, 8
SESSION_TIMEOUT, HEARTBEAT_INTERVAL = "consumer.session.timeout.ms", "consumer.heartbeat.interval.ms"
SHORT = {SESSION_TIMEOUT: "2000", HEARTBEAT_INTERVAL: "100"}


def alter(brokers: Deployment, group: str, values: dict[str, Any]) -> ErrorCode:
    """Set the values, or delete those that are None."""
    configs = [
        {"name": name, "value": value, "config_operation": int(value is None)}
        for name, value in values.items()
    ]
    resource = {"resource_type": GROUP, "resource_name": group, "configs": configs}
    return (
        brokers.client()
        .ask(ApiKey.INCREMENTAL_ALTER_CONFIGS, 1, resources=[resource])
        .responses[0]
        .error_code
    )


def session_timeout(brokers: Deployment, group: str, node: int | None = None) -> tuple[str, int]:
    """The value and its source. Naming the node's own settings too makes it answer without the controller."""
    resources = [{"resource_type": GROUP, "resource_name": group, "configuration_keys": [SESSION_TIMEOUT]}]
    if node is not None:
        resources.append({"resource_type": BROKER, "resource_name": str(node)})
    (config,) = brokers.client(node).ask(ApiKey.DESCRIBE_CONFIGS, 4, resources=resources).results[0].configs
    return config.value, config.config_source


def listed(brokers: Deployment, *types: int) -> list[tuple[int, str]]:
    response = brokers.client().ask(ApiKey.LIST_CONFIG_RESOURCES, 1, resource_types=types)
    return sorted((one.resource_type, one.resource_name) for one in response.config_resources)


def test_settings_are_durable_and_listed_until_they_are_deleted(brokers: Deployment) -> None:
    brokers.create("t")
    assert alter(brokers, "a/b", SHORT) is ErrorCode.none
    assert session_timeout(brokers, "a/b") == ("2000", FROM_GROUP)
    brokers.restart()
    for node in brokers.nodes:
        assert session_timeout(brokers, "a/b", node) == ("2000", FROM_GROUP)
    assert session_timeout(brokers, "other") == ("45000", FROM_DEFAULT)
    assert listed(brokers) == [(TOPIC, "t"), *((BROKER, str(node)) for node in brokers.nodes), (GROUP, "a/b")]
    assert alter(brokers, "a/b", dict.fromkeys(SHORT)) is ErrorCode.none
    assert session_timeout(brokers, "a/b") == ("45000", FROM_DEFAULT)
    assert listed(brokers, GROUP) == []


def test_settings_apply_to_the_members_of_their_group_only(brokers: Deployment) -> None:
    alter(brokers, "short", SHORT)
    brokers.coordinate_on_controller("short", "usual")

    def heartbeat(group: str, epoch: int) -> Any:
        joining = {"rebalance_timeout": 60_000, "subscribed_topic_names": ["t"], "topic_partitions": []}
        fields = {"group_id": group, "member_id": "m", "member_epoch": epoch} | ({} if epoch else joining)
        return brokers.client().ask(ApiKey.CONSUMER_GROUP_HEARTBEAT, 1, **fields)

    short, usual = heartbeat("short", 0), heartbeat("usual", 0)
    assert (short.heartbeat_interval.total_seconds(), usual.heartbeat_interval.total_seconds()) == (0.1, 0.5)
    brokers.advance(2_500)
    assert heartbeat("short", short.member_epoch).error_code is ErrorCode.unknown_member_id
    assert heartbeat("usual", usual.member_epoch).error_code is ErrorCode.none


@pytest.mark.parametrize("size", [1, 3])
def test_invalid_settings_are_refused(size: int) -> None:
    brokers = Deployment(size, limits=Limits(group_settings=1))
    for values in (
        {"streams.session.timeout.ms": "45000"},
        {"share.heartbeat.interval.ms": "45000"},
        {"share.auto.offset.reset": "by_duration:P"},
        {"share.delivery.count.limit": "1"},
        {"errors.deadletterqueue.topic.name": "__letters"},
        {SESSION_TIMEOUT: "soon"},
        {SESSION_TIMEOUT: "2000"},  # below the default heartbeat interval
        {SESSION_TIMEOUT: "999", HEARTBEAT_INTERVAL: "1"},
        {HEARTBEAT_INTERVAL: "0"},
    ):
        assert alter(brokers, "g", values) is ErrorCode.invalid_config, values
    for name in ("", "g" * 5_000):
        assert alter(brokers, name, SHORT) is ErrorCode.invalid_request
    assert [alter(brokers, name, SHORT) for name in "gg"] == [ErrorCode.none] * 2
    assert alter(brokers, "h", SHORT) is ErrorCode.policy_violation
    assert listed(brokers, GROUP) == [(GROUP, "g")]
