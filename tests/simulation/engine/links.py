"""Client-side connection management, with leader discovery on a cluster."""

from __future__ import annotations

from dataclasses import replace
from functools import cache
from typing import TYPE_CHECKING, Any, NamedTuple

from tests.simulation.engine.network import Connection, Gone
from tests.support.sim.routing import coordinator_key
from wire.apis import ApiKey
from wire.codec.schema import EntityClass, fields_of
from wire.errors import ErrorCode

if TYPE_CHECKING:
    from tests.simulation.actors.actor import Actor

ELSEWHERE = frozenset(
    {
        ErrorCode.not_leader_or_follower,
        ErrorCode.leader_not_available,
        ErrorCode.offset_not_available,
        ErrorCode.not_enough_replicas,
        ErrorCode.fenced_leader_epoch,
        ErrorCode.unknown_leader_epoch,
        ErrorCode.not_coordinator,
    }
)
"""Errors on which a client refreshes its metadata and retries."""
TIMEOUT_MS = 1_000.0
"""The request timeout on a cluster."""


class Link:
    """An actor's connections to a single broker. Broken connections are reopened on demand."""

    def __init__(self, actor: Actor) -> None:
        self._actor = actor
        self._connections: dict[int, Connection] = {}

    async def _to(self, node: int) -> Connection:
        connection = self._connections.get(node)
        if connection is None or not connection.open:
            world = self._actor.world
            await self._actor.process.sleep(world.network.delay())
            connection = world.network.connect(self._actor.process, world.machines[node])
            self._connections[node] = connection
        return connection

    async def connection(self) -> Connection:
        """Return a connection for requests that need no partition leader. Raises Gone if the broker is down."""
        return await self._to(0)

    async def to_leader(self, topic: str, partition: int) -> Connection:
        """Return a connection to the partition's leader. Raises Gone."""
        return await self._to(0)

    async def to_coordinator(self, key: str) -> Connection:
        """Return a connection to the coordinator of a transactional id, sink or consumer group. Raises Gone."""
        return await self._to(0)

    def forget_leaders(self) -> None:
        """Drop the cached leaders after a failure."""

    def is_superseded(self, topic: str, partition: int) -> bool:
        """Return whether any node is in a later leader epoch than the cached one. For the checker only."""
        return False

    async def ask(self, key: int, version: int, /, **fields: Any) -> Any:
        """Send a request and return the response. Raises Gone."""
        return await (await self.connection()).ask(key, version, **fields)


class _Names(NamedTuple):
    """The field names of a per-partition request and its response."""

    topics: str
    topic: str
    partitions: str
    partition: str
    answered_topics: str
    answered_partitions: str


_OF_LEADERS: dict[int, _Names] = {
    ApiKey.PRODUCE: _Names(
        "topic_data", "name", "partition_data", "index", "responses", "partition_responses"
    ),
    ApiKey.FETCH: _Names("topics", "topic", "partitions", "partition", "responses", "partitions"),
    ApiKey.OFFSET_FOR_LEADER_EPOCH: _Names(
        "topics", "topic", "partitions", "partition", "topics", "partitions"
    ),
    ApiKey.LIST_OFFSETS: _Names("topics", "name", "partitions", "partition_index", "topics", "partitions"),
    ApiKey.DELETE_RECORDS: _Names("topics", "name", "partitions", "partition_index", "topics", "partitions"),
}


class ClusterLink(Link):
    """Caches the partition leaders and the coordinators until a request fails.

    An error in `ELSEWHERE` raises `Gone`, because a request to several leaders may have partly succeeded.
    """

    def __init__(self, actor: Actor) -> None:
        super().__init__(actor)
        self._home: Connection | None = None
        self._leaders: dict[tuple[str, int], tuple[int, int]] = {}
        """(node, leader epoch)"""
        self._coordinators: dict[str, int] = {}

    async def connection(self) -> Connection:
        """Return a connection to any node. Nodes forward requests to the controller."""
        if self._home is None or not self._home.open:
            self._home = await self._to(self._actor.random.choice(self._actor.world.cluster_nodes()).number)
        return self._home

    async def to_leader(self, topic: str, partition: int) -> Connection:
        try:
            if (topic, partition) not in self._leaders:
                await self._look_up(topic)
            if (topic, partition) not in self._leaders:
                raise Gone("no leader")
            return await self._to(self._leaders[topic, partition][0])
        except Gone:
            self.forget_leaders()
            raise

    async def to_coordinator(self, key: str) -> Connection:
        try:
            if key not in self._coordinators:
                answer = await self.ask(ApiKey.FIND_COORDINATOR, 3, key=key, key_type=0)
                if answer.error_code is not ErrorCode.none:
                    raise Gone("no coordinator")
                self._coordinators[key] = answer.node_id
            return await self._to(self._coordinators[key])
        except Gone:
            self.forget_leaders()
            raise

    async def _look_up(self, topic: str) -> None:
        world = self._actor.world
        restarted_ms = min((one.started_ms for one in world.machines if one.process.alive), default=0.0)
        answer = await self.ask(
            ApiKey.METADATA, 12, topics=({"name": topic},), allow_auto_topic_creation=False
        )
        for one in answer.topics[0].partitions:
            seen = world.leader_epochs.setdefault((answer.topics[0].topic_id, one.partition_index), {})
            before = max((epoch for epoch, at_ms in seen.items() if at_ms < restarted_ms), default=-1)
            if one.leader_epoch < before:
                world.faults_found.append(
                    f"after a restart, the leader epoch of {topic}-{one.partition_index} "
                    f"went back from {before} to {one.leader_epoch}"
                )
            seen.setdefault(one.leader_epoch, world.loop.time_ms)
            if one.leader_id >= 0:
                self._leaders[topic, one.partition_index] = one.leader_id, one.leader_epoch

    def forget_leaders(self) -> None:
        self._leaders.clear()
        self._coordinators.clear()
        self._home = None

    def is_superseded(self, topic: str, partition: int) -> bool:
        _, epoch = self._leaders[topic, partition]
        known = (one.node.topics.get(topic) for one in self._actor.world.machines if one.serving)
        return any(
            view.partitions[partition].log.term > epoch
            for view in known
            if view is not None and partition < len(view.partitions)
        )

    async def ask(self, key: int, version: int, /, **fields: Any) -> Any:
        try:
            if key in _OF_LEADERS:
                answer = await self._ask_leaders(key, version, fields)
            elif (name := coordinator_key(key, fields)) is not None:
                connection = await self.to_coordinator(name)
                answer = await connection.ask(key, version, timeout_ms=TIMEOUT_MS, **fields)
            else:
                answer = await super().ask(key, version, timeout_ms=TIMEOUT_MS, **fields)
            if key != ApiKey.METADATA and _sends_elsewhere(answer):
                self._actor.world.count("requests sent elsewhere")
                raise Gone("sent elsewhere")
        except Gone:
            self.forget_leaders()
            raise
        return answer

    async def _ask_leaders(self, key: int, version: int, fields: dict[str, Any]) -> Any:
        """Split a request by leader, send the parts concurrently, and merge the responses."""
        names = _OF_LEADERS[key]
        (topic,) = fields[names.topics]
        shares: dict[Connection, list[Any]] = {}
        for part in topic[names.partitions]:
            at = topic[names.topic], part[names.partition]
            connection = await self.to_leader(*at)
            if "current_leader_epoch" in part and at in self._leaders:
                part = part | {"current_leader_epoch": self._leaders[at][1]}
            shares.setdefault(connection, []).append(part)
        sent = {
            connection: connection.send(
                key, version, **fields | {names.topics: (topic | {names.partitions: parts},)}
            )
            for connection, parts in shares.items()
        }
        answers = [await connection.within(future, TIMEOUT_MS) for connection, future in sent.items()]
        topics = [getattr(answer, names.answered_topics)[0] for answer in answers]
        parts = tuple(part for one in topics for part in getattr(one, names.answered_partitions))
        whole = replace(topics[0], **{names.answered_partitions: parts})
        return replace(answers[0], **{names.answered_topics: (whole,)})


def _sends_elsewhere(message: Any) -> bool:
    """Return whether a response, or a message nested in it, has an error in `ELSEWHERE`."""
    errors, nested = _fields_with_errors(type(message))
    for name in errors:
        if getattr(message, name) in ELSEWHERE:
            return True
    for name in nested:
        value = getattr(message, name) or ()
        if any(map(_sends_elsewhere, value if isinstance(value, tuple) else (value,))):
            return True
    return False


@cache
def _fields_with_errors(entity: EntityClass) -> tuple[list[str], list[str]]:
    """Return the names of a message's error codes, and those of its fields whose messages have error codes."""
    fields = fields_of(entity)
    return (
        [field.name for field in fields if field.kafka_type == "error_code"],
        [field.name for field in fields if field.entity and any(_fields_with_errors(field.entity))],
    )
