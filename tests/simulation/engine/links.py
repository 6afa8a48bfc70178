"""How a client reaches brokers: one connection to a broker alone; in a cluster leaders are found as clients do."""

from __future__ import annotations

from dataclasses import is_dataclass, replace
from typing import TYPE_CHECKING, Any, NamedTuple

from tests.simulation.engine.network import Connection, Gone
from wire.apis import ApiKey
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
"""On these a client looks again who leads, and repeats its request."""
TIMEOUT_MS = 1_000.0
"""In a cluster: so long a node that hangs is waited for."""


class Link:
    """The connections of an actor, which are made again when they broke."""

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
        """For what is not a partition's. Raises Gone where no broker listens."""
        return await self._to(0)

    async def to_leader(self, topic: str, partition: int) -> Connection:
        """Raises Gone."""
        return await self._to(0)

    def forget_leaders(self) -> None:
        """Something failed: they may be others by now."""

    async def ask(self, key: int, version: int, /, **fields: Any) -> Any:
        """One request and its answer. Raises Gone."""
        return await (await self.connection()).ask(key, version, **fields)


class _Names(NamedTuple):
    """What a request for partitions, and its answer, call their parts."""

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
    ApiKey.LIST_OFFSETS: _Names("topics", "name", "partitions", "partition_index", "topics", "partitions"),
    ApiKey.DELETE_RECORDS: _Names("topics", "name", "partitions", "partition_index", "topics", "partitions"),
}


class ClusterLink(Link):
    """It knows of the cluster what Metadata told it, and believes that until something fails.

    An answer that sends it elsewhere is `Gone` to its actor: of a request to several leaders some may have happened.
    """

    def __init__(self, actor: Actor) -> None:
        super().__init__(actor)
        self._home: Connection | None = None
        self._leaders: dict[tuple[str, int], tuple[int, int]] = {}
        """(node, leader epoch)"""

    async def connection(self) -> Connection:
        """Any node hands on what is the controller's."""
        if self._home is None or not self._home.open:
            self._home = await self._to(self._actor.random.randrange(len(self._actor.world.machines)))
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

    async def _look_up(self, topic: str) -> None:
        answer = await self.ask(
            ApiKey.METADATA, 9, topics=({"name": topic},), allow_auto_topic_creation=False
        )
        for one in answer.topics[0].partitions:
            if one.leader_id >= 0:
                self._leaders[topic, one.partition_index] = one.leader_id, one.leader_epoch

    def forget_leaders(self) -> None:
        self._leaders.clear()
        self._home = None

    async def ask(self, key: int, version: int, /, **fields: Any) -> Any:
        try:
            if key in _OF_LEADERS:
                answer = await self._ask_leaders(key, version, fields)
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
        """Each leader its partitions, all at once; their answers as one."""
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


def _sends_elsewhere(value: Any) -> bool:
    if isinstance(value, ErrorCode):
        return value in ELSEWHERE
    if isinstance(value, tuple | list):
        return any(map(_sends_elsewhere, value))
    return is_dataclass(value) and any(
        _sends_elsewhere(getattr(value, name)) for name in value.__dataclass_fields__
    )
