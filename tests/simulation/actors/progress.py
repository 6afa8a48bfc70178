"""The liveness check: with a healthy majority, new clients must get their work done."""

from __future__ import annotations

from tests.simulation.actors.actor import OK, create_topic
from tests.simulation.actors.readers import read_once
from tests.simulation.actors.transactions import Failed, Instance, Transactor
from tests.simulation.engine.final import fetch_offset, list_offset
from tests.simulation.engine.network import Gone
from wire.errors import ErrorCode

RETRY_MS = 200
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
        while await create_topic(self, NEW_TOPIC, 1, {}, replicas=2) not in (
            OK,
            ErrorCode.topic_already_exists,
        ):
            await self.pause(RETRY_MS)
        while not await self._commit():
            await self.pause(RETRY_MS)
        for topic, count in sorted(self.world.partitions.items()):
            for partition in range(count):
                self.waits_for = f"a read_committed consumer of {topic}-{partition}"
                await self.persist(lambda t=topic, p=partition: self._read_end(t, p))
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

    async def _read_end(self, topic: str, partition: int) -> None:
        """Raises Gone unless the last stable offset has reached the end of the partition."""
        end = await list_offset(self, topic, partition, committed=False, at=-1)
        stable = await list_offset(self, topic, partition, committed=True, at=-1)
        if (end.error_code, stable.error_code) != (OK, OK) or stable.offset < end.offset:
            raise Gone("the end is held back")
        if not await read_once(
            self, self.link, topic, {partition: end.offset}, committed=True, max_wait_ms=0
        ):
            raise Gone("the fetch was refused")

    async def _read_offset(self) -> None:
        if await fetch_offset(self, self.name, NEW_TOPIC, 0) != (OK, 0):
            raise Gone("the offset is not stable")
