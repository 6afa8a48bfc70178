"""A rolling restart of three real processes under continuous transactions: no call fails and no transaction aborts.

Both transaction protocols are covered (kafka-clients uses v2). kafka-python is excluded, because it can drop a
request
permanently when a connection breaks (see `tests.system.crash.clients`), as happens when a node stops.
"""

from __future__ import annotations

import threading
import time

from confluent_kafka.admin import AdminClient, NewTopic

from tests.system.clients.adapters.adapter_aiokafka import AioKafka
from tests.system.clients.adapters.adapter_confluent import Confluent
from tests.system.clients.adapters.adapter_java import Java
from tests.system.cluster.admin.test_operating import status, until
from tests.system.cluster.harness.brokers import TIMEOUT_S, Brokers
from tests.system.crash.isolated import isolated

PARTITIONS = 6
CLIENTS = (Confluent, AioKafka, Java)
STEP_S = 0.05


class Transactions(threading.Thread):
    """A producer whose transactions cover all partitions and last long enough to span leader changes.

    It stops at the first failed call.
    """

    def __init__(self, client, bootstrap):
        super().__init__(daemon=True)
        self.name = client.name
        self.client = client(bootstrap)
        self.committed: list[bytes] = []
        self.aborted: list[bytes] = []
        self.count = 0
        self.error: BaseException | None = None
        self.stopping = False

    def run(self):
        try:
            producer = self.client.producer(transactional_id=self.name)
            producer.init_transactions()
            while not self.stopping:
                self.one(producer)
            producer.close()
        except BaseException as error:  # noqa: BLE001 - the test's failure
            self.error = error

    def one(self, producer):
        self.count += 1
        values = [f"{self.name}-{self.count}-{n}".encode() for n in range(2 * PARTITIONS)]
        producer.begin()
        for number, value in enumerate(values):
            producer.send("t", number % PARTITIONS, value)
            time.sleep(STEP_S)
        producer.flush()
        if self.count % 5:
            producer.commit()
            self.committed += values
        else:
            producer.abort()
            self.aborted += values


def rolling(folder):
    with Brokers(folder) as brokers:
        brokers.leader()
        admin = AdminClient({"bootstrap.servers": brokers.bootstrap})
        admin.create_topics([NewTopic("t", PARTITIONS, 3)])["t"].result(60)
        loads = [Transactions(client, brokers.bootstrap) for client in CLIENTS]
        for load in loads:
            load.start()

        def make_progress():
            """Wait until every producer has completed more transactions."""
            before = {load: load.count for load in loads}
            deadline = time.monotonic() + TIMEOUT_S
            while waiting := [
                load.name for load in loads if load.count < before[load] + 2 and not load.error
            ]:
                assert time.monotonic() < deadline, f"{waiting} make no progress\n{brokers.logs()}"
                time.sleep(0.05)
            failed = {load.name: repr(load.error) for load in loads if load.error}
            assert not failed, f"{failed}\n{brokers.logs()}"

        def whole():
            """All nodes are up and leaders are balanced again, apart from transfers in progress."""
            found = status(brokers, 0)
            return found and not found.plan[1:] and not any(node.away for node in found.nodes)

        make_progress()
        for node in brokers.nodes:
            assert brokers.terminate(node) == 0
            make_progress()
            brokers.launch(node)
            until(whole, f"node {node} does not come back, or leaders are not spread")
            make_progress()
        for load in loads:
            load.stopping = True
        for load in loads:
            load.join(60)
            assert not load.is_alive()
            assert load.error is None, repr(load.error)
        seen = read(loads[0].client, sum(len(load.committed) for load in loads))
        assert len(seen) == len(set(seen))
        assert set(seen) == {value for load in loads for value in load.committed}
        return {load.name: (load.count, len(load.aborted)) for load in loads}


def read(client, count):
    consumer = client.consumer()
    consumer.assign([("t", partition) for partition in range(PARTITIONS)])
    values = []
    deadline = time.monotonic() + 60
    while len(values) < count and time.monotonic() < deadline:
        values += [record.value for record in consumer.poll(0.2)]
    values += [record.value for record in consumer.poll(0.5)]
    consumer.close()
    return values


def test_a_rolling_restart_fails_no_call_and_aborts_no_transaction(tmp_path):
    ended = isolated(rolling, tmp_path)
    print(ended)
    assert all(aborted for _, aborted in ended.values())
