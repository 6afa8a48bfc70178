"""Dynamic broker settings on three real processes, changed with stock admin clients."""

from __future__ import annotations

import pytest
from confluent_kafka import KafkaException
from confluent_kafka.admin import (
    AdminClient,
    AlterConfigOpType,
    ConfigEntry,
    ConfigResource,
    ConfigSource,
    NewTopic,
    ResourceType,
)

from tests.support.jvm.kafka_tools import KafkaTools
from tests.system.cluster.harness.brokers import Brokers
from tests.system.cluster.test_retention import WAIT_LIMIT_S, wait_until
from tests.system.crash.isolated import isolated


class SetBrokers(Brokers):
    config = "segment_ms = 5000000\n"


def set_on(admin, broker, name, value, how=AlterConfigOpType.SET):
    resource = ConfigResource(
        ResourceType.BROKER,
        broker,
        incremental_configs=[ConfigEntry(name, value, incremental_operation=how)],
    )
    admin.incremental_alter_configs([resource])[resource].result(WAIT_LIMIT_S)


def setting(admin, broker, name):
    resource = ConfigResource(ResourceType.BROKER, broker)
    found = admin.describe_configs([resource])[resource].result(WAIT_LIMIT_S)
    return (found[name].value, ConfigSource(found[name].source)) if name in found else None


def broker_count(admin):
    """Return the number of brokers in the metadata, or 0 if the request fails, as it does without a controller."""
    try:
        return len(admin.list_topics(timeout=WAIT_LIMIT_S).brokers)
    except KafkaException:
        return 0


def admin_of(brokers):
    """Return an admin client once every node advertises all three.

    A node that has just started may list only some brokers, and librdkafka forgets those that are not listed.
    """
    for address in brokers.bootstrap.split(","):
        alone = AdminClient({"bootstrap.servers": address})
        wait_until(lambda one=alone: broker_count(one) == 3, "the metadata does not list all three nodes")
    return AdminClient({"bootstrap.servers": brokers.bootstrap})


def change_settings_and_restart(folder):
    name = "log.roll.ms"
    with SetBrokers(folder) as brokers:
        admin = admin_of(brokers)
        admin.create_topics([NewTopic("t", 3, 3)])["t"].result(WAIT_LIMIT_S)
        for node in brokers.nodes:
            assert setting(admin, str(node), name) == ("5000000", ConfigSource.STATIC_BROKER_CONFIG)
        set_on(admin, "1", name, "3000000")
        # librdkafka and kafka-python cannot address the cluster-wide default.
        tools = KafkaTools(brokers.bootstrap.split(",")[0])
        for_all = ("configs", "--entity-type", "brokers", "--entity-default")
        tools.run(*for_all, "--alter", "--add-config", f"{name}=4000000")
        one = ("3000000", ConfigSource.DYNAMIC_BROKER_CONFIG)
        others = ("4000000", ConfigSource.DYNAMIC_DEFAULT_BROKER_CONFIG)

        def is_in_force():
            found = {node: setting(admin, str(node), name) for node in brokers.nodes}
            return found == {node: one if node == 1 else others for node in brokers.nodes}

        wait_until(is_in_force, "the settings did not reach every node")
        assert f"{name}=4000000" in tools.run(*for_all, "--describe")
        for node in brokers.nodes:
            brokers.kill(node)
            brokers.launch(node)
            brokers.leader()
        admin = admin_of(brokers)
        wait_until(is_in_force, "the settings did not survive the restarts")
        set_on(admin, "1", name, None, AlterConfigOpType.DELETE)
        wait_until(lambda: setting(admin, "1", name) == others, "the cluster-wide default does not apply")
        for node in brokers.nodes:
            for bad in ("Traceback", "CRITICAL"):
                assert bad not in brokers.log(node), brokers.log(node)[-3000:]


@pytest.mark.soak
def test_stock_admin_client_changes_settings_of_three_processes(tmp_path):
    isolated(change_settings_and_restart, tmp_path)
