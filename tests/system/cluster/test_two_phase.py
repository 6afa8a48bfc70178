"""Two-phase commit (KIP-939) on three real processes that are killed between prepare and commit, together and in
turn.

No released client supports this yet, so the tests send raw requests. SEALOG_TWO_PHASE_ROUNDS sets the number of
rounds
(default 2).
"""

from __future__ import annotations

import contextlib
import random
import socket
import time

from tests.simulation.cluster.harness.sim_ranges import SimRanges
from tests.simulation.cluster.harness.sim_transactors import PARTITIONS, Transactor, check, read_committed
from tests.simulation.cluster.harness.sim_two_phase import TwoPhaseTransactor
from tests.support.campaigns import campaign_size
from tests.system.cluster.harness.brokers import Brokers
from tests.system.cluster.test_cluster_faults import chosen_seed
from tests.system.cluster.test_replication import WAIT_LIMIT_S
from wire import codec
from wire.apis import ApiKey
from wire.codec.building import build_request

ROUNDS = campaign_size("SEALOG_TWO_PHASE_ROUNDS", 1, soak=2)
ANSWER_S = 3.0


class TwoPhaseBrokers(Brokers):
    config = "transaction_two_phase_commit = true\n"


class Processes:
    """The subset of `SimRanges` that producers and readers use, implemented over real processes and connections."""

    create_topic = SimRanges.create_topic
    leader = SimRanges.leader
    fetch = SimRanges.fetch

    def __init__(self, brokers, seed):
        self.brokers = brokers
        self.rng = random.Random(seed)

    @property
    def members(self):
        return self.brokers.processes

    def coordinator(self, key):
        node = self.rng.choice(list(self.members))
        found = self.ask(node, ApiKey.FIND_COORDINATOR, 3, key=key, key_type=1)
        return found.node_id if found is not None and found.node_id in self.members else node

    def advance(self, ms):
        time.sleep(ms / 1000)

    def ask(self, node, key, version, /, **fields):
        """Send a request and return the response, or None if the connection closed or timed out."""
        try:
            with socket.create_connection(("127.0.0.1", self.brokers.ports[node]), ANSWER_S) as connection:
                connection.sendall(
                    codec.encode_request(key, version, 1, "raw", build_request(key, version, None, **fields))
                )
                size = int.from_bytes(received(connection, 4), "big")
                return codec.decode_response(key, version, received(connection, size))[1]
        except OSError:
            return None

    def send(self, node, key, version, /, **fields):
        """Send a request without waiting for the response."""
        request = codec.encode_request(key, version, 1, "raw", build_request(key, version, None, **fields))
        with (
            contextlib.suppress(OSError),
            socket.create_connection(("127.0.0.1", self.brokers.ports[node]), ANSWER_S) as connection,
        ):
            connection.sendall(request)

    def kill_all(self):
        nodes = list(self.members)
        for node in nodes:
            self.members[node].kill()
        for node in nodes:
            self.brokers.kill(node)
        for node in nodes:
            self.brokers.launch(node)
        self.brokers.leader()

    def kill_one_by_one(self):
        for node in self.rng.sample(list(self.members), len(self.members)):
            self.brokers.kill(node)
            self.brokers.leader()
            self.brokers.launch(node)
            self.brokers.leader()

    def seen(self):
        """Return the records that a read_committed consumer gets from each partition."""
        return {partition: self._seen(partition) for partition in PARTITIONS}

    def _seen(self, partition):
        deadline = time.monotonic() + WAIT_LIMIT_S
        while time.monotonic() < deadline:
            leader = self.leader("t", partition)[0]
            found = read_committed(self, leader, "t", partition) if leader in self.members else None
            if found is not None and found[1] == found[2]:
                return found[0]
            time.sleep(0.05)
        raise AssertionError(f"readers of partition {partition} do not reach its end")


def received(connection, size_bytes):
    parts = bytearray()
    while len(parts) < size_bytes:
        part = connection.recv(size_bytes - len(parts))
        if not part:
            raise ConnectionError("the broker closed the connection")
        parts += part
    return bytes(parts)


def run(steps):
    """Run the steps and return their result."""
    while True:
        try:
            next(steps)
        except StopIteration as end:
            return end.value


def test_prepared_transactions_outlive_kills(tmp_path):
    with TwoPhaseBrokers(tmp_path) as brokers:
        cluster = Processes(brokers, chosen_seed())
        rng = cluster.rng
        cluster.create_topic("t", len(PARTITIONS))
        transactors = [TwoPhaseTransactor(cluster, f"y{n}", "t", PARTITIONS, 1 + n % 2) for n in range(4)]
        for one in transactors:
            run(one.begin())
        for round_ in range(ROUNDS):
            # One transaction is partly written when the nodes are killed, and continues afterwards.
            first = {0: [b"%d-first" % round_]}
            beside = transactors[round_ % 2]
            if beside.protocol == 1:
                run(beside.add([0]))
            run(beside.write(0, first[0]))
            (cluster.kill_one_by_one if round_ % 2 else cluster.kill_all)()
            wrote = {one: run(one.prepare()) for one in transactors}
            wrote[beside][0] = first[0] + wrote[beside].get(0, [])
            cluster.kill_all()
            for one in transactors[1:]:
                run(one.take_up(wrote[one]))
            cluster.kill_one_by_one()
            for one in transactors:
                commit = rng.random() < 0.6
                run(one.end(commit))
                one.ended(wrote[one], commit=commit)
        for one in transactors:
            assert not one.ends, (one.name, one.ends)
            assert one.committed_offset() == one.offset, one.name
        check(transactors, cluster.seen())
        cluster.kill_all()
        check(transactors, cluster.seen())
        ordinary = Transactor(cluster, "x", "t", PARTITIONS, 2)
        ordinary.run(True)
        check([*transactors, ordinary], cluster.seen())
