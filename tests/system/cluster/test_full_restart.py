"""What clients see just after all nodes were killed and started again."""

import logging
import time

from confluent_kafka import Producer

from tests.support.raw.kafka import RawKafka
from tests.system.cluster.harness.brokers import Brokers
from tests.system.cluster.test_retention import wait_until


def restart(brokers, nodes):
    for node in brokers.nodes:
        brokers.kill(node)
    for node in nodes:
        brokers.launch(node)
    brokers.leader()


def describe(brokers, node):
    with RawKafka(f"127.0.0.1:{brokers.ports[node]}") as raw:
        return raw.call("metadata", 9, topics=[{"name": "t"}]).topics[0].partitions[0]


def send(producer, value):
    results = []
    producer.produce("t", value, on_delivery=lambda error, message: results.append(error or message.offset()))
    assert producer.flush(60) == 0
    return results[0]


def test_leader_epoch_survives_without_the_replica_that_it_belongs_to(tmp_path):
    with Brokers(tmp_path) as brokers:
        with RawKafka(brokers.bootstrap.split(",")[2]) as raw:
            raw.create_topic("t", replicas=[2])
        wait_until(lambda: describe(brokers, 2).leader_id == 2, "no first leader")
        restart(brokers, brokers.nodes)
        wait_until(lambda: describe(brokers, 2).leader_epoch > 1, "no second election")
        epoch = describe(brokers, 2).leader_epoch
        restart(brokers, [0, 1])
        assert [describe(brokers, node).leader_epoch for node in (0, 1)] == [epoch] * 2


def test_librdkafka_producer_whose_state_expired_is_not_refused(tmp_path, caplog):
    brokers = Brokers(tmp_path)
    brokers.config = "producer_id_expiration_ms = 100\nsegment_bytes = 65536\n"
    with brokers:
        with RawKafka(brokers.bootstrap.split(",")[0]) as raw:
            raw.create_topic("t", replicas=[0, 1, 2])
        settings = {"bootstrap.servers": brokers.bootstrap}
        caplog.set_level(logging.DEBUG, "librdkafka")
        debug = {"debug": "msg", "logger": logging.getLogger("librdkafka")}
        with Producer(settings | debug | {"enable.idempotence": True}) as idle:
            assert send(idle, b"first") == 0
            time.sleep(0.2)
            with Producer(settings) as other:
                for _ in range(4):  # Producers expire when a segment rolls.
                    last = send(other, bytes(40_000))
            restart(brokers, brokers.nodes)
            assert send(idle, b"second") == last + 1
        assert "BaseSeq 1) delivered" in caplog.text
        assert "Not enough in-sync replicas" not in caplog.text
