"""The base class of simulated clients, and helpers that build requests and decode responses."""

from __future__ import annotations

import random
from abc import ABC, abstractmethod
from collections.abc import Awaitable, Callable, Iterable, Sequence
from typing import Any, TypeVar

from tests.simulation.engine.links import ClusterLink, Link
from tests.simulation.engine.network import Gone
from tests.simulation.engine.world import World
from tests.simulation.history import Event
from tests.support.sim.loop import Future, Process
from wire.apis import ApiKey
from wire.errors import ErrorCode
from wire.records.batch import BATCH_HEADER_SIZE, TRANSACTIONAL_BIT, check_crc, parse_header
from wire.records.encoding import Record, build_batch, iterate_records

T = TypeVar("T")
OK = ErrorCode.none
PADDING = b"~"


class Actor(ABC):
    """A client with its own process and random generator. `run` continues until `World.ending` is set."""

    def __init__(self, world: World, name: str, options: dict[str, Any]) -> None:
        self.world = world
        self.name = name
        self.options = options
        self.random = random.Random(f"{world.plan.seed}/actor/{name}")
        self.process = Process(world.loop, name)
        self.link = self.new_link()

    def new_link(self) -> Link:
        return ClusterLink(self) if self.world.is_cluster else Link(self)

    @abstractmethod
    async def run(self) -> None: ...

    @property
    def over(self) -> bool:
        return self.world.ending

    def note(self, event: Event) -> None:
        self.world.note(event)

    def pause(self, about_ms: float) -> Future[None]:
        return self.process.sleep(about_ms * (0.5 + self.random.random()))

    async def ask(self, key: int, version: int, /, **fields: Any) -> Any:
        """Send a request on the actor's link and return the response. Raises Gone."""
        return await self.link.ask(key, version, **fields)

    async def persist(self, call: Callable[[], Awaitable[T]], *, tries: int = 1_000) -> T:
        """Retry `call` with backoff while it raises Gone, at most `tries` times."""
        for number in range(tries):
            try:
                return await call()
            except Gone:
                if number + 1 == tries:
                    raise
                await self.pause(min(200.0, 10.0 * (number + 1)))
        raise Gone("never")

    def padded(self, value: str) -> bytes:
        """Encode a record value with padding of random length, which `decode` strips."""
        draw = self.random.random()
        size = 0 if draw < 0.7 else self.random.randrange(40 if draw < 0.95 else 1_500)
        return value.encode() + PADDING * size


def batch_of(
    records: Iterable[tuple[str | None, bytes]],
    timestamp: int,
    *,
    producer_id: int = -1,
    epoch: int = -1,
    sequence: int = -1,
    transactional: bool = False,
) -> bytes:
    """Build a record batch from (key, value) pairs."""
    return build_batch(
        [
            Record(key.encode() if key is not None else None, value, timestamp=timestamp)
            for key, value in records
        ],
        producer_id=producer_id,
        producer_epoch=epoch,
        base_sequence=sequence,
        attributes=TRANSACTIONAL_BIT if transactional else 0,
    )


def produce_fields(
    topic: str, data: dict[int, bytes], *, transactional_id: str | None = None, acks: int = -1
) -> dict[str, Any]:
    return {
        "transactional_id": transactional_id,
        "acks": acks,
        "timeout": 30_000,
        "topic_data": (
            {"name": topic, "partition_data": tuple({"index": p, "records": d} for p, d in data.items())},
        ),
    }


def fetch_fields(
    topic: str, offsets: dict[int, int], *, committed: bool, max_wait_ms: int, max_bytes: int
) -> dict[str, Any]:
    return {
        "replica_id": -1,
        "max_wait": max_wait_ms,
        "min_bytes": 1,
        "max_bytes": 1 << 22,
        "isolation_level": int(committed),
        "session_id": 0,
        "session_epoch": -1,
        "topics": (
            {
                "topic": topic,
                "partitions": tuple(
                    {
                        "partition": partition,
                        "current_leader_epoch": -1,
                        "fetch_offset": offset,
                        "log_start_offset": -1,
                        "partition_max_bytes": max_bytes,
                    }
                    for partition, offset in offsets.items()
                ),
            },
        ),
        "forgotten_topics_data": (),
        "rack_id": "",
    }


def decode(records: Any, offset: int) -> tuple[list[tuple[int, str]], int]:
    """Return the fetched (offset, value) pairs at or after `offset`, and the next offset to fetch.

    Raises:
        KafkaError: A batch is corrupt.
    """
    found: list[tuple[int, str]] = []
    view = memoryview(records or b"")
    while len(view) >= BATCH_HEADER_SIZE:
        header = parse_header(view)
        # Check the CRC first, as the Java client does: a flipped bit can make a batch look like a control batch.
        check_crc(view[: header.size_bytes], header)
        if not header.is_control:
            for record in iterate_records(view):
                if record.offset >= offset:
                    value = record.value or b""
                    found.append((record.offset, value.partition(PADDING)[0].decode()))
        offset = max(offset, header.last_offset + 1)
        view = view[header.size_bytes :]
    return found, offset


async def create_topic(
    actor: Actor,
    name: str,
    partitions: int,
    configs: dict[str, str],
    replicas: int = -1,
    on_nodes: Sequence[int] = (),
) -> ErrorCode:
    """Send CreateTopics, retrying until a response arrives, and return its error code."""

    async def attempt() -> ErrorCode:
        answer = await actor.ask(
            ApiKey.CREATE_TOPICS,
            7,
            topics=(
                {
                    "name": name,
                    "num_partitions": -1 if on_nodes else partitions,
                    "replication_factor": replicas,
                    "assignments": [
                        {"partition_index": at, "broker_ids": on_nodes}
                        for at in range(partitions)
                        if on_nodes
                    ],
                    "configs": tuple({"name": key, "value": value} for key, value in configs.items()),
                },
            ),
            timeout=30_000,
            validate_only=False,
        )
        code: ErrorCode = answer.topics[0].error_code
        return code

    return await actor.persist(attempt)
