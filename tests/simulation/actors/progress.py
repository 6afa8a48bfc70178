"""The liveness check: with a healthy majority, new clients must get their work done."""

from __future__ import annotations

from contextlib import suppress

from tests.simulation.actors.actor import OK, Actor, create_topic
from tests.simulation.actors.readers import read_once
from tests.simulation.actors.transactions import Failed, Instance, Transactor
from tests.simulation.engine.final import fetch_offset, list_offset
from tests.simulation.engine.network import Gone
from wire.errors import ErrorCode

RETRY_MS = 200
CREATED = (OK, ErrorCode.topic_already_exists)
NEW_TOPIC = "created-late"


class ProgressCheck(Transactor):
    """Creates a topic, commits a transaction over all partitions and a consumer offset, and reads the result.

    It finds leaders and coordinators like any client, so it may be sent to a faulty node.

    Attributes:
        waits_for: The step that has not succeeded yet, or None at the end.
    """

    waits_for: str | None = "its start"

    async def run(self) -> None:
        self.waits_for = "CreateTopics"
        while await create_topic(self, NEW_TOPIC, 1, {}, replicas=2) not in CREATED:
            await self.pause(RETRY_MS)
        while not await self._commit():
            await self.pause(RETRY_MS)
        for topic, count in sorted(self.world.partitions.items()):
            for partition in range(count):
                self.waits_for = f"a read_committed consumer of {topic}-{partition}"
                await self.persist(lambda t=topic, p=partition: _read_end(self, t, p))
        self.waits_for = "OffsetFetch"
        await self.persist(self._read_offset)
        self.waits_for = None

    async def _commit(self) -> bool:
        self.waits_for = "InitProducerId"
        instance = self._new_instance()
        await instance.init()
        self.transactions += 1
        instance.begin(self.transactions)
        try:
            await self.body(instance, self.transactions)
        except (Gone, Failed):
            return False
        self.waits_for = "EndTxn"
        return await instance.end(self.transactions, commit=True) and instance.has_committed

    async def body(self, instance: Instance, number: int) -> None:
        for topic, count in sorted(self.world.partitions.items()):
            self.waits_for = f"a write to {topic}"
            values = {partition: f"{self.name}.{number}.{topic}.{partition}" for partition in range(count)}
            await instance.write(number, topic, {at: [(value, value)] for at, value in values.items()})
        self.waits_for = "TxnOffsetCommit"
        await instance.send_offsets(number, self.name, {(NEW_TOPIC, 0): (0, 0)})

    async def _read_offset(self) -> None:
        if await fetch_offset(self, self.name, NEW_TOPIC, 0) != (OK, 0):
            raise Gone("the offset is not stable")


class StrandedCommit(Actor):
    """Commits a transaction that has written to a healthy topic, and to one whose only replica is on a faulty node.

    The transaction may hold back readers of the healthy topic until its timeout, and longer only if a new coordinator
    has inherited it.
    """

    TIMEOUT_MS = 10_000
    HEALTHY, LONE = TOPICS = ("stranded-healthy", "stranded-lone")

    async def open(self) -> None:
        """Write to both topics, before the faults begin."""
        for topic, nodes in ((self.HEALTHY, ()), (self.LONE, self.world.plan.minority[:1])):
            while await create_topic(self, topic, 1, {}, on_nodes=nodes) not in CREATED:
                await self.pause(RETRY_MS)
        self._instance = Instance(
            self, self.name, 1, v2=self.random.random() < 0.5, timeout_ms=self.TIMEOUT_MS
        )
        await self._instance.init()
        self._instance.begin(1)
        for topic in self.TOPICS:
            await self._instance.write(1, topic, {0: [(None, topic)]})

    async def run(self) -> None:
        term = self._coordinator_term()
        self._commit = self.process.spawn(self._instance.end(1, commit=True))
        while self._coordinator_term() == term:
            with suppress(Gone):
                await _read_end(self, self.HEALTHY, 0)
                self.world.count("readers released from a stranded transaction")
                break
            self.world.count("reads held back by a stranded transaction")
            await self.pause(2 * RETRY_MS)

    def _coordinator_term(self) -> int:
        nodes = [one.member for one in self.world.cluster_nodes() if one.up and one.member.has_started]
        groups = (
            one.host.groups.get(one.topics.shard_groups[one.shards.number_of(self.name)]) for one in nodes
        )
        return max((group.raft.term for group in groups if group is not None), default=0)

    async def close(self) -> None:
        """End the transaction once all nodes are back, and have the final reads cover it."""
        while not self._commit.done:
            await self.pause(RETRY_MS)
        await self._instance.init()
        self.world.partitions |= dict.fromkeys(self.TOPICS, 1)


async def _read_end(actor: Actor, topic: str, partition: int) -> None:
    """Raises Gone unless the last stable offset has reached the end of the partition."""
    end = await list_offset(actor, topic, partition, committed=False, at=-1)
    stable = await list_offset(actor, topic, partition, committed=True, at=-1)
    if (end.error_code, stable.error_code) != (OK, OK) or stable.offset < end.offset:
        raise Gone("the end is held back")
    if not await read_once(actor, actor.link, topic, {partition: end.offset}, committed=True, max_wait_ms=0):
        raise Gone("the fetch was refused")
