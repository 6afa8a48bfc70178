"""A complete broker node on a simulated disk and event loop, and a client that sends it real wire bytes."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any
from weakref import WeakSet

from broker.app.cluster_node import ClusterNode
from broker.app.request_router import RequestRouter
from broker.app.single_broker import when_serving
from broker.config.broker_config import BrokerConfig
from broker.controller.controller import Controller
from broker.coordinator.shard import CoordinatorShard
from broker.groups import Groups
from broker.groups.offsets import GroupOffsets
from broker.metadata.records import directory
from broker.net.session import Session
from broker.replicas.topics import RangeTopics
from broker.security.caller import Caller
from tests.support.sim.bucket import SimBucket
from tests.support.sim.disk import SimDisk
from tests.support.sim.loop import SimScheduler
from tests.support.sim.process import load_node
from tests.support.sim.world import Keep, SimWorld
from txn.coordinator.coordinator import Coordinator
from txn.store import MetaStore
from wire import codec
from wire.admin import private_api
from wire.codec.building import build_request
from wire.records.batch import TRANSACTIONAL_BIT
from wire.records.encoding import Record, build_batch


class ConnectionClosed(AssertionError):
    """The broker closed the connection instead of answering."""


class SimClient:
    """One client connection, which encodes requests and decodes responses. It is the transport of its `Session`."""

    def __init__(self, node: RequestRouter, scheduler: SimScheduler, *, caller: Caller | None = None) -> None:
        self._scheduler = scheduler
        self._received = bytearray()
        self._asked: list[tuple[int, int, int]] = []
        self._correlation_id = 0
        self.answers: dict[int, Any] = {}
        self.answered_at_ms: dict[int, float] = {}
        self.closed = False
        self.reading = True
        self.session = Session(node, self, "sim", caller=caller)

    # The transport interface, called by the session.

    def write(self, buffers: Sequence[Any]) -> None:
        size = 0
        for buffer in buffers:
            self._received += buffer
            size += len(memoryview(buffer).cast("B"))
        while len(self._received) >= 4:
            length = int.from_bytes(self._received[:4], "big") + 4
            if len(self._received) < length:
                break
            frame = bytes(self._received[4:length])
            del self._received[:length]
            key, version, correlation_id = self._asked.pop(0)
            answered_id, entity = codec.decode_response(key, version, frame)
            assert answered_id == correlation_id, "answers must come in the order of the requests"
            self.answers[correlation_id] = entity
            self.answered_at_ms[correlation_id] = self._scheduler._now_ms
        self.session.written(size)

    def close(self) -> None:
        self.closed = True

    def set_reading(self, reading: bool) -> None:
        self.reading = reading

    # The interface for tests.

    def send(self, key: int, version: int, /, *, answered: bool = True, **fields: Any) -> int:
        """Send a request. Returns its correlation id, which is the key of its response in `answers`."""
        self._correlation_id += 1
        if answered:
            self._asked.append((key, version, self._correlation_id))
        entity = build_request(key, version, None, **fields)
        self.session.received(codec.encode_request(key, version, self._correlation_id, "sim", entity))
        return self._correlation_id

    def ask(self, key: int, version: int, /, **fields: Any) -> Any:
        """Send a request and run the event loop until the response arrives."""
        return self.wait(self.send(key, version, **fields))

    def send_private(self, key: int, request: Any) -> int:
        """Like `send`, for a request of one of sealog's own APIs."""
        self._correlation_id += 1
        self._asked.append((key, 0, self._correlation_id))
        self.session.received(private_api.encode_request(key, self._correlation_id, "sim", request))
        return self._correlation_id

    def wait(self, number: int) -> Any:
        """Run the event loop until a request has its response, and return that. Raises ConnectionClosed."""
        self._scheduler.run_until(lambda: number in self.answers or self.closed)
        if self.closed:
            raise ConnectionClosed("the broker closed the connection")
        return self.answers[number]


def serving_shard(member: ClusterNode, scheduler: SimScheduler, key: str) -> CoordinatorShard:
    """Return the shard of `key`, which `member` must lead, as soon as it serves."""
    number = member.shards.number_of(key)
    if member.shards.get(number) is None:
        scheduler.run_until(lambda: isinstance(member.shards.find(number), CoordinatorShard), max_ms=10_000)
    return member.shards.get(number)


class SimNode(SimWorld):
    """A single broker that can be killed or lose power, and then restart from what is left on its disk.

    Attributes:
        member: The node.
        failures: The errors for which the running node asked to be stopped. `start` raises the first one.
    """

    def __init__(
        self, *, seed: int = 0, flush_delay_ms: float = 1.0, disk: SimDisk | None = None, **config: Any
    ) -> None:
        super().__init__(seed)
        self.disks[0] = disk or SimDisk(flush_delay_ms=flush_delay_ms)
        self.config = BrokerConfig(**config)
        self.bucket = SimBucket(seed)
        self._seed = seed
        self.member: ClusterNode
        self.failures: list[Exception]
        self.start()

    def start(self) -> None:
        ready: list[None] = []
        self.failures = []
        self._clients: WeakSet[SimClient] = WeakSet()
        self.member = self.members[0] = load_node(
            self.disk, self.boot(0), self.config, self.rng, fatal=self._fail, bucket=self.bucket
        )
        self.member.start()
        when_serving(self.member, lambda: ready.append(None))
        self.scheduler.run_until(lambda: bool(ready or self.failures), max_ms=60_000)
        if self.failures:
            raise self.failures[0]

    def _fail(self, error: Exception) -> None:
        """The process would end now, which closes its connections."""
        self.failures.append(error)
        for client in self._clients:
            self.scheduler.call_soon(client.close)

    # The node's parts. Tests use these, so that they do not depend on where a part lives.

    @property
    def disk(self) -> SimDisk:
        return self.disks[0]

    @property
    def node(self) -> RequestRouter:
        """What a `Session` serves."""
        return self.member.node

    @property
    def topics(self) -> RangeTopics:
        return self.member.topics

    @property
    def controller(self) -> Controller:
        assert self.node.controller is not None
        return self.node.controller

    @property
    def metadata_store(self) -> MetaStore:
        """The writable store of topics, ranges, settings and ACLs."""
        return self.controller.store

    @property
    def coordinator_log(self) -> str:
        """The directory of the log that holds the records of transactional ids and consumer groups."""
        return directory(self.topics.shard_groups[0])

    def shard_of(self, key: str) -> CoordinatorShard:
        """The shard of a transactional id, sink or consumer group. Runs the event loop if it must be loaded."""
        return serving_shard(self.member, self.scheduler, key)

    def store_of(self, key: str) -> MetaStore:
        """The store that has the records of this transactional id or consumer group."""
        return self.shard_of(key).store

    def coordinator_of(self, transactional_id: str) -> Coordinator:
        return self.shard_of(transactional_id).coordinator

    def groups_of(self, group_id: str) -> Groups:
        return self.shard_of(group_id).groups

    def offsets_of(self, group_id: str) -> GroupOffsets:
        return self.shard_of(group_id).offsets

    def client(self) -> SimClient:
        client = SimClient(self.node, self.scheduler)
        self._clients.add(client)
        return client

    def _start_after(self, how: str, keep: Keep = "random") -> None:
        self.scheduler.skip(10)
        self.crash_disk(0, how, self._seed, keep)
        self.start()

    def kill(self) -> None:
        """Simulate SIGKILL and restart. The kernel keeps running, so no write is lost."""
        self._start_after("kill")

    def cut_power(self, *, keep: Keep = "random") -> None:
        """Cut the power and restart. Only flushed data is guaranteed to survive."""
        self._seed += 1
        self._start_after("power", keep)

    def remount(self, *, keep: Keep = "random") -> None:
        """Lose unflushed data as in a power cut, and restart without a reboot."""
        self._seed += 1
        self._start_after("remount", keep)

    def stop(self) -> None:
        """Stop cleanly."""
        stopped: list[None] = []
        self.member.stop(lambda: stopped.append(None))
        self.scheduler.run_until(lambda: bool(stopped))

    def restart(self) -> None:
        """Stop cleanly and reboot."""
        self.stop()
        self._start_after("power", "none")


def batch(
    *values: bytes,
    producer_id: int = -1,
    epoch: int = -1,
    sequence: int = -1,
    transactional: bool = False,
    timestamp: int = 1_700_000_000_000,
) -> bytes:
    """Build a record batch as a producer would send it."""
    return build_batch(
        [Record(None, value, timestamp=timestamp) for value in values],
        producer_id=producer_id,
        producer_epoch=epoch,
        base_sequence=sequence,
        attributes=TRANSACTIONAL_BIT if transactional else 0,
    )
