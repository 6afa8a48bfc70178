"""Unsafe recovery with the operator's commands, on three real nodes under transactional load.

Two nodes are lost permanently and the third continues alone. Two new nodes then join and replicate all data.
"""

from __future__ import annotations

import threading
import time
import uuid

from click.testing import CliRunner
from confluent_kafka import Consumer, KafkaException, Producer, TopicPartition
from confluent_kafka.admin import AdminClient

from broker.app.fenced_nodes import RECOVERED
from broker.cli.main import main
from broker.metadata.data_directory import REMOVED
from tests.system.cluster.admin.test_membership_changes import is_created
from tests.system.cluster.admin.test_operating import command, is_fully_replicated, status, until
from tests.system.cluster.harness.brokers import Brokers
from tests.system.cluster.harness.watermarks import watermarks
from tests.system.cluster.test_replication import PARTITIONS, WAIT_LIMIT_S, leaders
from tests.system.crash.clients import RDKAFKA
from tests.system.crash.isolated import isolated


class Transactions(threading.Thread):
    """Runs transactions over all partitions, one after another, until one fails or it is stopped."""

    def __init__(self, bootstrap, name):
        super().__init__(daemon=True)
        self.producer = Producer(
            RDKAFKA | {"bootstrap.servers": bootstrap, "transactional.id": name, "linger.ms": 0}
        )
        self.name = name
        self.committed = []
        self.begun = 0
        self.stopping = False

    def run(self):
        try:
            self.producer.init_transactions(WAIT_LIMIT_S)
            while not self.stopping:
                number = self.begun
                self.begun += 1
                self.producer.begin_transaction()
                for partition in range(PARTITIONS):
                    self.producer.produce("t", f"{self.name}-{number}-{partition}", partition=partition)
                self.producer.commit_transaction(WAIT_LIMIT_S)
                self.committed.append(number)
        except KafkaException:
            pass  # the producer's nodes are gone

    def wait_for_progress(self, brokers, count=20):
        before = len(self.committed)
        until(
            lambda: len(self.committed) > before + count, f"the producer makes no progress\n{brokers.logs()}"
        )


def read_all(bootstrap):
    """Map each (transaction name, number) to the partitions in which a read_committed consumer sees it."""
    consumer = Consumer(
        {
            "bootstrap.servers": bootstrap,
            "group.id": str(uuid.uuid4()),
            "isolation.level": "read_committed",
            "auto.offset.reset": "earliest",
            "enable.partition.eof": False,
        }
    )
    seen = {}
    try:
        places = [TopicPartition("t", partition, 0) for partition in range(PARTITIONS)]
        ends = {place.partition: watermarks(consumer, place)[1] for place in places}
        consumer.assign(places)
        deadline = time.monotonic() + WAIT_LIMIT_S
        while any(
            one.offset < ends[one.partition] for one in consumer.position(places) if ends[one.partition]
        ):
            assert time.monotonic() < deadline, (consumer.position(places), ends)
            message = consumer.poll(0.2)
            if message is not None and message.error() is None:
                name, number, partition = message.value().decode().rsplit("-", 2)
                seen.setdefault((name, int(number)), []).append(int(partition))
    finally:
        consumer.close()
    return seen


def judge(brokers, kept):
    """Check that all `kept` transactions are present, and that every visible transaction is complete.

    Right after a leader change, each partition's reported end offset may still lag.
    """
    deadline = time.monotonic() + WAIT_LIMIT_S
    while True:
        seen = read_all(brokers.bootstrap)
        halves = {key: found for key, found in seen.items() if sorted(found) != list(range(PARTITIONS))}
        missing = set(kept) - set(seen)
        if not halves and not missing:
            return
        assert time.monotonic() < deadline, (halves, missing)


def sealog(*words):
    return CliRunner().invoke(main, [str(word) for word in words])


def through_recovery(folder):
    with Brokers(folder) as brokers:
        admin = AdminClient({"bootstrap.servers": brokers.bootstrap})
        until(lambda: is_created(admin), f"no topic\n{brokers.logs()}")
        load = Transactions(brokers.bootstrap, "before")
        load.start()
        load.wait_for_progress(brokers)
        kept = [("before", number) for number in list(load.committed)]
        # Wait until the third node has them too.
        until(
            lambda: (seen := status(brokers, 0)) and not any(any(one.lag.values()) for one in seen.ranges),
            f"a replica is behind\n{brokers.logs()}",
        )
        left, *gone = (2, 0, 1)
        data = folder / str(left)
        for node in gone:
            brokers.kill(node)
        running = sealog("cluster", "recover-unsafe", "--data", data, "--accept-data-loss")
        assert running.exit_code == 1
        assert "is running" in running.output
        brokers.kill(left)
        load.stopping = True
        asked = sealog("cluster", "recover-unsafe", "--data", data)
        assert asked.exit_code == 1
        for words in (
            "WHAT MAY BE LOST",
            "nothing was changed",
            "the metadata log ends with entry",
            "must NEVER start",
        ):
            assert words in asked.output
        assert not (data / RECOVERED).exists()
        assert sealog("check", data).exit_code == 0
        done = sealog("cluster", "recover-unsafe", "--data", data, "--accept-data-loss")
        assert done.exit_code == 0, done.output
        assert "node 2 was recovered without 0, 1" in (data / RECOVERED).read_text()
        checked = sealog("check", data)
        assert checked.exit_code == 0, checked.output
        assert "raft/metadata: ok" in checked.output
        assert "raft/hard-states: ok" in checked.output
        shown = sealog("dump", *sorted((data / "ranges").rglob("*.seg")), "--limit", "3")
        assert shown.exit_code == 0, shown.output
        assert "topic t, segment" in shown.output
        # The survivor is alone, although its --peers still lists the others.
        for node in gone:
            del brokers.ports[node]
        brokers.launch(left)
        after = Transactions(brokers.bootstrap, "after")
        after.start()
        after.wait_for_progress(brokers)
        assert "recovered without a majority" in brokers.log(left)
        judge(brokers, kept)
        # A lost node that returns learns that it was removed.
        brokers.ports[gone[0]] = 0
        brokers.launch(gone[0])
        assert brokers.ended(gone[0]) == 0
        assert "was removed from its cluster" in brokers.log(gone[0])
        assert (folder / str(gone[0]) / REMOVED).exists()
        del brokers.ports[gone[0]]
        again = command(brokers, left, "add", "0", "--peer", brokers.places[0], "--no-wait")
        assert again.exit_code != 0
        assert "its id cannot be reused" in again.output
        for _ in range(2):
            node = brokers.newcomer([left])
            brokers.launch(node)
            added = command(
                brokers, left, "add", str(node), "--peer", brokers.places[node], "--timeout", "60"
            )
            assert added.exit_code == 0, f"{added.output}\n{brokers.logs()}"
        # The coordinator shards must be replicated too. Without them, the last transaction could stay in doubt.
        until(
            lambda: is_fully_replicated(brokers, left, {left, 3, 4}),
            f"the new nodes have not caught up\n{brokers.logs()}",
        )
        after.wait_for_progress(brokers)
        after.stopping = True
        after.join(2 * WAIT_LIMIT_S)
        kept += [("after", number) for number in after.committed]
        brokers.kill(left)
        del brokers.ports[left]
        # The old client would keep asking a former leader for offsets until it times out.
        admin = AdminClient({"bootstrap.servers": brokers.bootstrap})
        until(lambda: set(leaders(admin).values()) <= {3, 4}, f"no leaders\n{brokers.logs()}")
        judge(brokers, kept)


def test_one_node_recovers_alone_and_new_nodes_take_over_its_data(tmp_path):
    isolated(through_recovery, tmp_path)
