"""A random history of writes, crashes, partitions and layout changes, over a slow and faulty object store."""

from __future__ import annotations

import random

from tests.simulation.cluster.harness.sim_reshapes import layout
from tests.simulation.tiered.world import TIERED, TieredWorld
from tests.support.sim.layout import start_merge, start_split
from tests.support.sim.producer import batches, fetch_fields
from wire.apis import ApiKey
from wire.errors import ErrorCode
from wire.records.batch import parse_header
from wire.records.encoding import iterate_records

PARTITIONS = 3


class Campaign:
    """Writes happen between node faults, so the model is exact. Uploads lag, so they run during the faults."""

    def __init__(self, size: int, seed: int) -> None:
        self.random = random.Random(seed)
        self.world = TieredWorld(size, seed=seed)
        self.starts = dict.fromkeys(range(PARTITIONS), 0)
        self.world.bucket.random.seed(seed)

    def run(self, steps: int) -> None:
        world, bucket = self.world, self.world.bucket
        # On a cluster each partition gets a range of its own, so three leaders compete for the manifest.
        assert world.create("t", PARTITIONS, settings=TIERED) is ErrorCode.none
        self._settle()
        faults = [self._crash, self._isolate, self._split_merge, self._delete_records, self._outage]
        for _ in range(steps):
            bucket.failure_rate = self.random.choice([0.0, 0.02, 0.1])
            bucket.corruption_rate = self.random.choice([0.0, 0.1])
            bucket.max_delay_ms = self.random.choice([5, 100, 600])
            self._write()
            # This transaction is durable, because of its long timeout, so it stays open through the fault.
            producer = world.transaction("open")
            records = world.append(self.random.randrange(PARTITIONS), producer=producer, size_bytes=40_000)
            world.advance(self.random.randrange(800))
            self.random.choice(faults)()
            world.end(producer, records, commit=self.random.random() < 0.5)
            world.assert_bucket_matches()
            self._consume()
        bucket.heal()
        # A leftover segment is deleted only after the log has grown past its first offset.
        self._write()
        world.offload()
        world.assert_consumers_read(self.starts)
        world.until(lambda: not world.garbage(), max_ms=10_000)
        world.assert_bucket_matches()
        assert [state.start for state in world.manifest().partitions] == list(self.starts.values())

    def _write(self) -> None:
        world = self.world
        producer, records = world.transaction(), []
        for partition in range(PARTITIONS):
            records += world.append(
                partition, producer=producer, size_bytes=self.random.choice([100, 40_000])
            )
            world.append(partition, 2, size_bytes=35_000)
        world.advance(self.random.choice([0, 600]))
        world.end(producer, records, commit=self.random.random() < 0.5)

    def _consume(self) -> None:
        """Read from any replica while the store is faulty. A fetch may be empty, but it never skips or fails."""
        world, partition = self.world, self.random.randrange(PARTITIONS)
        client = world.client(self.random.choice(world.nodes))
        committed = self.random.random() < 0.5
        start = position = self.random.randint(self.starts[partition], len(world.written[partition]))
        values = []
        for _ in range(4):
            fields = fetch_fields(
                "t", position, partition, committed=committed, max_wait_ms=300, max_bytes=80_000
            )
            response = client.ask(ApiKey.FETCH, 11, **{**fields, "rack_id": "any"}).responses[0].partitions[0]
            assert response.error_code is ErrorCode.none
            for data in batches(response.records or b""):
                header = parse_header(data)
                values += [] if header.is_control else [record.value for record in iterate_records(data)]
                position = header.last_offset + 1
        assert values == world.expected(partition, start, position, committed=committed)

    def _settle(self) -> None:
        world = self.world
        if world.is_cluster:
            world.cluster.heal()
            world.cluster.start_stopped()
            world.cluster.controller()
            world.cluster.whole()
            world.advance(1_500)
            world.cluster.whole()

    def _crash(self) -> None:
        world = self.world
        if not world.is_cluster:
            self.random.choice([world.single.kill, world.single.cut_power, world.single.restart])()
            return
        for node in self.random.sample(world.nodes, self.random.choice([1, 1, 3])):
            world.cluster.cut_power(node)
        world.advance(self.random.randrange(2_000))
        self._settle()

    def _isolate(self) -> None:
        """The isolated node can still reach the object store."""
        if not self.world.is_cluster:
            self._crash()
            return
        self.world.cluster.isolate(self.random.choice(self.world.nodes))
        self.world.advance(3_000)
        self._settle()

    def _split_merge(self) -> None:
        world, at = self.world, self.random.randrange(1, PARTITIONS)
        left, right = (partition.log for partition in world.partitions(0)[at - 1 : at + 1])
        if world.is_cluster:
            fields = {"at": (at,)} if left is right else {"first": left.first, "last": right.last}
            layout(world.cluster, "split" if left is right else "merge", "t", **fields)
        elif left is right:
            start_split(world.single, at).done()
        else:
            start_merge(world.single, left.first, right.last).done()
        world.advance(500)
        self._settle()

    def _delete_records(self) -> None:
        partition = self.random.randrange(PARTITIONS)
        self.starts[partition] = min(
            self.starts[partition] + self.random.randrange(6), len(self.world.written[partition])
        )
        self.world.delete_records(partition, self.starts[partition])

    def _outage(self) -> None:
        self.world.bucket.is_down = True
        self._write()
        self.world.advance(1_000)
        self.world.bucket.is_down = False
