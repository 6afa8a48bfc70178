"""Seeded exactly-once processing loops on a node that is killed, restarted and loses power.

Each worker reads its offset, writes that number to both output partitions, and commits offset + 1 in the same
transaction. After any error it restarts from its committed offset, and its old instance may continue as a zombie.
The checker requires each partition to hold the numbers 0 to offset - 1, once each and in order.
"""

from __future__ import annotations

import random
from collections.abc import Iterator

import pytest

from tests.support.campaigns import sized
from tests.support.sim.admin import run_iterations
from tests.support.sim.node import SimNode
from tests.support.sim.producer import Producer, create_topic, list_offset, read_all
from wire.apis import ApiKey
from wire.errors import ErrorCode

OK = ErrorCode.none
WORKERS = 4
STEPS = 400
TIMEOUT_MS = 20_000


class Worker:
    """One processing loop. Each step sends one request, so that workers interleave."""

    def __init__(self, world: SimNode, number: int, random_: random.Random) -> None:
        self.world = world
        self.number = number
        self.name = f"worker-{number}"
        self.v2 = number % 2 == 0
        self.random = random_
        self.steps = self.loop()
        self.done = 0
        """The number of acknowledged commits."""

    def committed(self) -> int:
        """Return the committed offset, once no transaction holds it."""
        client = self.world.client()
        for _ in range(10):
            answer = client.ask(
                ApiKey.OFFSET_FETCH,
                7,
                group_id="g",
                topics=({"name": "in", "partition_indexes": (self.number,)},),
                require_stable=True,
            )
            one = answer.topics[0].partitions[0]
            if one.error_code is OK:
                return max(0, int(one.committed_offset))
            assert one.error_code is ErrorCode.unstable_offset_commit
            self.world.scheduler.advance(TIMEOUT_MS)
        raise AssertionError("the offset never became stable")

    def loop(self) -> Iterator[bool]:
        """Yield after each step whether the node must crash now."""
        while True:
            producer = Producer(self.world.client(), self.name, v2=self.v2, timeout_ms=TIMEOUT_MS)
            if producer.init() is not OK:
                yield False
                continue
            yield from self.transactions(producer)

    def transactions(self, producer: Producer) -> Iterator[bool]:
        """Run transactions until one fails. The next instance fences whatever is left open."""
        offset = self.committed()
        while True:
            yield False
            value = b"%d:%d" % (self.number, offset)
            for partition in self.random.sample((0, 1), 2):
                if not self.write(producer, partition, value):
                    return
                yield False
            if producer.commit_offsets("g", {("in", self.number): offset + 1}) is not OK:
                return
            yield False
            commit = self.random.random() < 0.8
            if self.random.random() < 0.1:
                yield from self.cut_short(producer, commit)
                return
            if producer.end(commit) is not OK:
                return
            offset += commit
            self.done += commit

    def cut_short(self, producer: Producer, commit: bool) -> Iterator[bool]:
        """Crash the node at some stage of EndTxn: before the write, before the flush, or before or after the
        response.
        """
        number = producer.end_request(commit)
        run_iterations(self.world, self.random.randint(0, 8))
        answer = producer.client.answers.get(number)
        if answer is not None and answer.error_code is OK:
            self.done += commit
        yield True

    def write(self, producer: Producer, partition: int, value: bytes) -> bool:
        if not self.v2 and producer.add("out", [partition]) is not OK:
            return False
        return producer.send("out", {partition: [value]}, add=False) == {partition: OK}

    def restart(self) -> None:
        """Start a new instance. The old one may continue as a zombie."""
        self.steps = self.loop()


def check(world: SimNode, workers: list[Worker]) -> None:
    read = [read_all(world.client(), "out", partition) for partition in (0, 1)]
    for partition, (_, position) in enumerate(read):
        assert position == list_offset(world.client(), "out", partition, committed=False)
    for worker in workers:
        offset = worker.committed()
        assert offset >= worker.done, "an acknowledged outcome is final"
        expected = [b"%d:%d" % (worker.number, number) for number in range(offset)]
        for values, _ in read:
            assert [value for value in values if value.startswith(b"%d:" % worker.number)] == expected


@pytest.mark.parametrize("seed", range(sized(4, soak=12)))
def test_each_number_is_processed_exactly_once(seed: int) -> None:
    random_ = random.Random(seed)
    world = SimNode(seed=seed, flush_delay_ms=2.0, flush_linger_ms=random_.choice([1, 20, 500]))
    create_topic(world.client(), "in", WORKERS)
    create_topic(world.client(), "out", 2)
    workers = [Worker(world, number, random_) for number in range(WORKERS)]
    zombies: list[Iterator[bool]] = []
    dies = False
    for _ in range(STEPS):
        dice = random_.random()
        worker = random_.choice(workers)
        if dies or dice < 0.01:
            dies = False
            _die(world, random_)
            zombies.clear()
            for one in workers:
                one.restart()
        elif dice < 0.04:
            zombies.append(worker.steps)
            worker.restart()
        elif dice < 0.05:
            world.scheduler.advance(TIMEOUT_MS + 1_000)
        elif dice < 0.15:
            run_iterations(world, random_.randint(1, 5))
        elif dice < 0.2 and zombies:
            # A zombie keeps its old identity until it is fenced, and then starts as a new instance.
            dies = next(zombies[random_.randrange(len(zombies))])
        else:
            dies = next(worker.steps)
    for worker in workers:
        worker.restart()
        next(worker.steps)
    world.scheduler.advance(2 * TIMEOUT_MS)
    check(world, workers)
    world.cut_power()
    check(world, workers)
    assert sum(worker.done for worker in workers) > 10, "otherwise this seed tests nothing"


def _die(world: SimNode, random_: random.Random) -> None:
    """Stop the node with requests still in flight."""
    getattr(world, random_.choice(["kill", "cut_power", "restart"]))()
