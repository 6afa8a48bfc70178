"""A workload for `./run counts`: 16 producers commit 4-partition transactions on three simulated nodes.

Processing takes no virtual time, so the nodes would never find two inputs in one event-loop iteration. To model busy
nodes, every request, message and flush completes at the next whole millisecond, and the producers pause at random.
"""

from __future__ import annotations

import random
from collections import Counter
from collections.abc import Callable, Iterator, Sequence
from functools import partial
from typing import Any
from unittest.mock import patch

from raftish.core.config import Config
from tests.simulation.actors.actor import produce_fields
from tests.simulation.cluster.harness import sim_ranges
from tests.support.peer_messages import peer_message
from tests.support.sim.node import SimClient, batch
from wire.apis import ApiKey
from wire.errors import ErrorCode

PRODUCERS = 16
PARTITIONS = 4
VALUE = bytes(1024)


class ClusterLoad:
    """Transactions v2 with one Produce request per leader, as the Java client sends them.

    Args:
        producers: The partitions that each producer writes to.

    Attributes:
        messages: The messages between nodes, by type.
    """

    def __init__(
        self,
        nodes: int = 3,
        partitions: int = PARTITIONS,
        producers: Sequence[Sequence[int]] = (range(PARTITIONS),) * PRODUCERS,
    ) -> None:
        self.messages: Counter[str] = Counter()
        self.committed = 0
        self._random = random.Random(1)
        with patch.object(sim_ranges, "RAFT", Config()):
            cluster = self._cluster = sim_ranges.SimRanges(1, nodes=nodes, segment_bytes=1 << 30)
        cluster.link_delay_ms = lambda: 1
        cluster.run_until(lambda: cluster.serving_shards() is not None)
        self.create_topic(partitions)
        cluster.whole()
        cluster.advance(1 - cluster.scheduler._now_ms % 1)
        self._leaders = [cluster.leader("t", partition)[0] for partition in range(partitions)]
        self._producers: dict[Iterator[Callable[[], bool]], Callable[[], bool]] = {
            self._produce(f"x{number}", wanted): lambda: True for number, wanted in enumerate(producers)
        }
        for _ in range(2 * len(producers)):
            self.transact()
        cluster.lost = self._count
        for member in cluster.members.values():
            member.received_beats = partial(self._count_datagram, member.received_beats)

    def create_topic(self, partitions: int) -> None:
        self._cluster.create_topic("t", partitions)

    def connect(self, node: int) -> SimClient:
        return self._cluster.client(node)

    def transact(self) -> None:
        """Run until one more transaction has committed."""
        goal = self.committed + 1
        while self.committed < goal:
            for producer, is_ready in self._producers.items():
                if self.committed < goal and is_ready():
                    self._producers[producer] = next(producer)
            if self.committed < goal:
                self._cluster.advance(1)

    def _produce(self, name: str, wanted: Sequence[int]) -> Iterator[Callable[[], bool]]:
        """Yield the condition that the producer waits for, again and again."""
        cluster = self._cluster
        coordinator = self.connect(cluster.members[0].view.coordinator(name))
        led: dict[int, list[int]] = {}
        for partition in wanted:
            led.setdefault(self._leaders[partition], []).append(partition)
        leaders = {self.connect(node): partitions for node, partitions in led.items()}
        number = coordinator.send(
            ApiKey.INIT_PRODUCER_ID, 4, transactional_id=name, transaction_timeout=60_000
        )
        yield partial(coordinator.answers.__contains__, number)
        me = coordinator.answers.pop(number)
        yield self._pause(15)
        while True:
            whose = {"producer_id": me.producer_id, "epoch": me.producer_epoch}
            data = batch(VALUE, **whose, sequence=0, transactional=True)
            for leader, partitions in leaders.items():
                fields = produce_fields("t", dict.fromkeys(partitions, data), transactional_id=name)
                leader.send(ApiKey.PRODUCE, 12, **fields)
            yield lambda: all(leader.answers for leader in leaders)
            for leader in leaders:
                parts = leader.answers.popitem()[1].responses[0].partition_responses
                assert {part.error_code for part in parts} == {ErrorCode.none}
            number = coordinator.send(
                ApiKey.END_TXN,
                5,
                transactional_id=name,
                producer_id=me.producer_id,
                producer_epoch=me.producer_epoch,
                committed=True,
            )
            yield partial(coordinator.answers.__contains__, number)
            me = coordinator.answers.pop(number)
            assert me.error_code is ErrorCode.none
            self.committed += 1
            yield self._pause(2)

    def _pause(self, most_ms: int) -> Callable[[], bool]:
        scheduler = self._cluster.scheduler
        until_ms = scheduler.now_ms() + self._random.randint(0, most_ms)
        return lambda: scheduler.now_ms() >= until_ms

    def _count(self, node: int, group: int, message: Any) -> bool:
        self.messages[type(peer_message(message) or message).__name__] += 1
        return False

    def _count_datagram(self, deliver: Callable[..., None], *args: Any) -> None:
        self.messages["datagram"] += 1
        deliver(*args)
