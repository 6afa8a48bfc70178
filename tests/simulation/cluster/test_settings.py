"""Tests of dynamic broker settings on a cluster."""

from __future__ import annotations

from broker.config.broker_settings import Level
from broker.metadata.followed_settings import record_of
from tests.simulation.cluster.harness.sim_ranges import SimRanges, Writer, topic_replicas
from txn.store import Put
from wire.apis import ApiKey
from wire.errors import ErrorCode

BROKER = 4
SET, DELETE = 0, 1


def alter(cluster, node, name, *changes, validate_only=False):
    """Apply (setting, operation, value) changes to broker `name`. Return (error code, message)."""
    configs = tuple({"name": one, "config_operation": how, "value": value} for one, how, value in changes)
    resource = {"resource_type": BROKER, "resource_name": name, "configs": configs}
    answer = cluster.ask(
        node, ApiKey.INCREMENTAL_ALTER_CONFIGS, 1, resources=(resource,), validate_only=validate_only
    )
    return answer.responses[0].error_code, answer.responses[0].error_message


def describe(cluster, node, name, setting):
    """Return (value, source, synonyms) of a setting, None if it is not listed, or the error code."""
    answer = cluster.ask(
        node,
        ApiKey.DESCRIBE_CONFIGS,
        4,
        resources=({"resource_type": BROKER, "resource_name": name, "configuration_keys": (setting,)},),
        include_synonyms=True,
        include_documentation=False,
    )
    result = answer.results[0]
    if result.error_code is not ErrorCode.none:
        return result.error_code
    if not result.configs:
        return None
    one = result.configs[0]
    return one.value, one.config_source, [(each.source, each.value) for each in one.synonyms]


ONE, ALL, STATIC, DEFAULT = 2, 3, 4, 5
"""DYNAMIC_BROKER_CONFIG, DYNAMIC_DEFAULT_BROKER_CONFIG, STATIC_BROKER_CONFIG, DEFAULT_CONFIG."""
DEFAULT_TTL = "86400000"


def test_every_node_applies_its_own_and_the_cluster_wide_settings():
    cluster = SimRanges(1, producer_id_expiration_ms=50_000)
    name = "producer.id.expiration.ms"
    cluster.controller()
    assert cluster.create_topic("t", 3).error_code is ErrorCode.none
    write = Writer(cluster, "t", 0)
    while not write.step():
        pass
    cluster.whole()
    assert describe(cluster, 1, "1", name)[:2] == ("50000", STATIC)
    assert alter(cluster, 2, "", (name, SET, "40000"))[0] is ErrorCode.none
    assert alter(cluster, 1, "1", (name, SET, "30000"))[0] is ErrorCode.none
    cluster.advance(100)
    for node, member in cluster.members.items():
        ttl = 30_000 if node == 1 else 40_000
        assert member.node.config.producer_id_expiration_ms == ttl
        assert member.topics.config.producer_id_expiration_ms == ttl
        for hosted in topic_replicas(member).values():
            assert hosted.replica.config.producer_ttl_ms == ttl
    assert describe(cluster, 1, "1", name) == (
        "30000",
        ONE,
        [(ONE, "30000"), (ALL, "40000"), (STATIC, "50000"), (DEFAULT, DEFAULT_TTL)],
    )
    assert describe(cluster, 0, "0", name)[:2] == ("40000", ALL)
    assert describe(cluster, 0, "", name)[:2] == ("40000", ALL)
    # A node does not know another node's static configuration.
    other = next(node for node in cluster.names if node != cluster.controller().node_id)
    third = next(node for node in cluster.names if node not in (other, cluster.controller().node_id))
    assert describe(cluster, other, str(third), name) is ErrorCode.invalid_request
    # The settings survive a power cut of all nodes.
    for node in cluster.names:
        cluster.cut_power(node)
    cluster.heal()
    cluster.controller()
    cluster.run_until(
        lambda: (
            [one.node.config.producer_id_expiration_ms for one in cluster.members.values()]
            and all(
                one.node.config.producer_id_expiration_ms == (30_000 if node == 1 else 40_000)
                for node, one in cluster.members.items()
            )
        )
    )
    assert cluster.controller().node.controller.config.producer_id_expiration_ms in (30_000, 40_000)
    assert alter(cluster, 0, "1", (name, DELETE, None))[0] is ErrorCode.none
    assert alter(cluster, 0, "", (name, DELETE, None))[0] is ErrorCode.none
    cluster.advance(100)
    assert describe(cluster, 1, "1", name)[:2] == ("50000", STATIC)


def test_topic_without_an_override_uses_the_broker_setting():
    cluster = SimRanges(2)
    assert cluster.create_topic("t", 1).error_code is ErrorCode.none
    assert cluster.create_topic("own", 1, segment_bytes=1 << 20).error_code is ErrorCode.none
    assert alter(cluster, 0, "", ("log.segment.bytes", SET, "1048577"))[0] is ErrorCode.none
    cluster.advance(100)
    for member in cluster.members.values():
        assert member.topics.get("t").rules.segment_bytes == 1048577
        assert member.topics.get("own").rules.segment_bytes == 1 << 20
        for hosted in topic_replicas(member).values():
            wanted = 1 << 20 if hosted.record.topic == "own" else 1048577
            assert hosted.replica.config.segment_bytes == wanted


def test_controller_services_apply_changed_settings():
    cluster = SimRanges(3)
    controller = cluster.controller()
    cluster.move_coordinator("x", controller.node_id)
    own = str(controller.node_id)
    name = "group.max.session.timeout.ms"
    assert alter(cluster, 0, own, (name, SET, "123456"))[0] is ErrorCode.none
    assert alter(cluster, 0, "", ("transaction.max.timeout.ms", SET, "77777"))[0] is ErrorCode.none
    cluster.advance(100)
    assert controller.node.controller.config.group_max_session_timeout_ms == 123456
    assert cluster.shard_of("x").coordinator.ids.max_timeout_ms == 77777
    # The next controller uses its own per-broker settings.
    cluster.cut_power(controller.node_id)
    after = cluster.controller()
    assert after.node.controller.config.group_max_session_timeout_ms != 123456
    assert cluster.shard_of("x").coordinator.ids.max_timeout_ms == 77777


def test_invalid_setting_is_refused_and_not_stored():
    cluster = SimRanges(4)
    cluster.controller()
    for name, setting, value, error in (
        ("7", "log.segment.bytes", "1048577", ErrorCode.invalid_request),
        ("1", "node.id", "5", ErrorCode.invalid_request),
        ("1", "no.such.setting", "5", ErrorCode.invalid_config),
        ("1", "log.segment.bytes", "many", ErrorCode.invalid_config),
        ("", "group.max.session.timeout.ms", "1", ErrorCode.invalid_config),
    ):
        assert alter(cluster, 0, name, (setting, SET, value))[0] is error, (name, setting)
    assert alter(cluster, 0, "1", ("log.segment.bytes", SET, "1048577"), validate_only=True)[0] is (
        ErrorCode.none
    )
    cluster.advance(100)
    view = cluster.members[0].metadata.view
    assert [key for key, record in view.scan("/broker-config/") if record.value] == []


def test_unknown_setting_in_a_record_does_not_block_the_others(caplog):
    cluster = SimRanges(5)
    store = cluster.controller().node.controller.store
    values = {"log.segment.bytes": "1048577", "of.a.later.program": "1"}
    store.apply([Put(record_of(Level.BROKER, 1), values)])
    cluster.run_until(lambda: cluster.members[1].node.config.segment_bytes == 1048577)
    assert "of.a.later.program" in caplog.text
    assert cluster.members[0].node.config.segment_bytes == 1 << 16
