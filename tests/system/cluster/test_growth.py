"""A real single broker grows to three nodes while real clients run transactions, with the operator's commands."""

from __future__ import annotations

import pytest
from click.testing import CliRunner
from confluent_kafka.admin import AdminClient, NewTopic

from broker.cli.main import main
from broker.config.topic_names import SHARDS_TOPIC
from tests.system.clients.adapters.adapter_confluent import Confluent
from tests.system.clients.adapters.adapter_java import Java
from tests.system.cluster.admin.test_members import come_in
from tests.system.cluster.admin.test_operating import address, is_fully_replicated, status, until
from tests.system.cluster.admin.test_rolling_restart import PARTITIONS, Transactions, read
from tests.system.cluster.harness.brokers import TIMEOUT_S, Brokers
from tests.system.crash.isolated import isolated


def coordinators(brokers):
    found = status(brokers, 0)
    return (
        {one.leader for one in found.ranges if one.name.startswith(SHARDS_TOPIC)}
        if found is not None
        else None
    )


def grow(folder):
    brokers = Brokers(folder, size=1)
    brokers.told[0] = []
    with brokers:
        admin = AdminClient({"bootstrap.servers": brokers.bootstrap})
        admin.create_topics([NewTopic("t", PARTITIONS)])["t"].result(TIMEOUT_S)
        loads = [Transactions(client, brokers.bootstrap) for client in (Confluent, Java)]

        def commit_more():
            counts = {load: len(load.committed) for load in loads}
            until(
                lambda: all(load.error or len(load.committed) > count for load, count in counts.items()),
                f"no transaction commits\n{brokers.logs()}",
            )
            assert [load.error for load in loads] == [None, None], brokers.logs()

        for load in loads:
            load.start()
        commit_more()
        assert brokers.terminate(0) == 0
        brokers.told[0] = [0]
        brokers.launch(0)
        brokers.leader()
        commit_more()
        come_in(brokers, [0])
        come_in(brokers, [0])
        command = ["topic", "alter", "t", "--replicas", "3", "--bootstrap-server", address(brokers, 0)]
        altered = CliRunner().invoke(main, command)
        assert altered.exit_code == 0, altered.output
        until(lambda: is_fully_replicated(brokers, 0, {0, 1, 2}), "the topic does not get three replicas")
        until(lambda: coordinators(brokers) == {0, 1, 2}, "some node does not coordinate")
        commit_more()
        for load in loads:
            load.stopping = True
        for load in loads:
            load.join(TIMEOUT_S)
            assert not load.is_alive()
            assert load.error is None
        brokers.kill(0)
        committed = [value for load in loads for value in load.committed]
        assert sorted(read(Confluent(brokers.bootstrap), len(committed))) == sorted(committed)


@pytest.mark.soak
def test_one_node_becomes_three_and_no_client_fails(tmp_path):
    isolated(grow, tmp_path)
