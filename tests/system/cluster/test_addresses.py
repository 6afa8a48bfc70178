"""Nodes and clients whose idea of an address is not right yet, or no longer."""

import os
import socket
import subprocess
from unittest.mock import patch

import pytest
from kafka import KafkaConsumer, TopicPartition

from broker.app import own_addresses
from broker.config.broker_config import BrokerConfig
from broker.config.sources import ConfigError
from tests.support.broker_process import CHECKOUT, BrokerProcess, free_port
from tests.support.raw.kafka import RawKafka
from tests.system.cluster.harness.brokers import Brokers
from tests.system.cluster.test_retention import wait_until

FOREIGN = "192.0.2.1"
"""Reserved for documentation (RFC 5737), so no machine has it."""


def test_node_waits_until_its_own_name_resolves_to_this_machine(caplog):
    config = BrokerConfig(listen="pod-1:9092", peers=["1@pod-1:9192"])
    unknown = socket.gaierror(socket.EAI_NONAME, "Name or service not known")
    answers = [unknown, socket.getaddrinfo(FOREIGN, 0), socket.getaddrinfo("127.0.0.1", 0)]
    with (
        patch("socket.getaddrinfo", side_effect=answers) as resolve,
        patch.object(own_addresses, "RETRY_S", 0),
    ):
        own_addresses.wait_for_own_addresses(config)
    assert resolve.call_count == 3
    assert "cannot use pod-1 for the peer listener" in caplog.text


def test_serve_names_the_host_that_it_waits_for_and_stops_on_sigterm(tmp_path):
    command = BrokerProcess(tmp_path / "data", args=["--peers", "1@pod-1.invalid:9192"]).command()
    env = os.environ | {"SEALOG_CLUSTER_SECRET": "s" * 16}
    with subprocess.Popen(command, cwd=CHECKOUT, env=env, stderr=subprocess.PIPE, text=True) as node:
        try:
            line = ""
            for line in node.stderr:
                if "Waiting until the name resolves" in line:
                    break
            assert "cannot use pod-1.invalid for the peer listener" in line
            node.terminate()
            assert node.wait(30) == 0
        finally:
            node.kill()


def test_peer_listener_binds_another_address_than_it_advertises(tmp_path):
    peer, port = f"1@{FOREIGN}:9192", free_port()
    with pytest.raises(ConfigError, match=f"{FOREIGN}.*--peer-listen"):
        own_addresses.wait_for_own_addresses(BrokerConfig(peers=[peer]))
    args = ["--peers", peer, "--peer-listen", f"127.0.0.1:{port}"]
    with BrokerProcess(tmp_path / "data", args=args, env={"SEALOG_CLUSTER_SECRET": "s" * 16}):
        socket.create_connection(("127.0.0.1", port)).close()


def test_kafka_python_gets_end_offsets_after_the_leader_has_moved(tmp_path):
    partition = TopicPartition("t", 0)
    with Brokers(tmp_path) as brokers, RawKafka(brokers.bootstrap.split(",")[0]) as raw:
        raw.create_topic("t", replicas=[0])
        consumer = KafkaConsumer(bootstrap_servers=brokers.bootstrap)
        try:
            assert consumer.end_offsets([partition]) == {partition: 0}
            move = {"name": "t", "partitions": [{"partition_index": 0, "replicas": [1]}]}
            raw.call("alter_partition_reassignments", 0, topics=[move], timeout=30_000)
            wait_until(
                lambda: (
                    raw.call("metadata", 9, topics=[{"name": "t"}]).topics[0].partitions[0].leader_id == 1
                ),
                "the leader has not moved",
            )
            assert consumer.end_offsets([partition]) == {partition: 0}
        finally:
            consumer.close()
