"""Checks that a waiting fetch is woken when a record arrives."""

from __future__ import annotations

from tests.simulation.actors.actor import OK, Actor, batch_of, decode, fetch_fields, produce_fields
from tests.simulation.engine.final import list_offset
from tests.simulation.engine.links import ELSEWHERE
from tests.simulation.engine.network import Gone
from tests.simulation.history import PlainAcked, Sent
from wire.apis import ApiKey

WAIT_LIMIT_MS = 30_000
ENOUGH_MS = 2_000
ATTEMPTS = 3


class Watcher(Actor):
    """Starts a long fetch, then produces one record. Runs only after the faults have ended."""

    done = False

    async def run(self) -> None:
        for attempt in range(1, ATTEMPTS + 1):
            if await self._watch(f"{self.name}.{attempt}"):
                break
            self.link.forget_leaders()
        else:
            self.world.faults_found.append("the leaders keep changing after the faults have ended")
        self.done = True

    async def _watch(self, value: str) -> bool:
        """Return False if placement moved the partition's leader meanwhile, which ends the fetch."""
        topic = self.options["topic"]
        partition = self.random.randrange(self.world.partitions[topic])
        committed = self.random.random() < 0.7
        end = (
            await self.persist(lambda: list_offset(self, topic, partition, committed=committed, at=-1))
        ).offset
        # A bare connection, because a link times out sooner than the slowest flush of a healthy simulated disk.
        writer = await self.persist(lambda: self.new_link().to_leader(topic, partition))
        connection = await self.persist(lambda: self.link.to_leader(topic, partition))
        fields = fetch_fields(
            topic, {partition: end}, committed=committed, max_wait_ms=WAIT_LIMIT_MS, max_bytes=1 << 20
        )
        waiting = connection.send(ApiKey.FETCH, 11, **fields)
        await self.process.sleep(200)
        self.note(Sent(self.name, None, topic, partition, value))
        data = batch_of([(None, value.encode())], self.process.now_ms())
        try:
            answer = await writer.ask(ApiKey.PRODUCE, 9, **produce_fields(topic, {partition: data}))
        except Gone:
            if self.link.is_superseded(topic, partition):
                return False
            raise
        part = answer.responses[0].partition_responses[0]
        if part.error_code in ELSEWHERE and self.link.is_superseded(topic, partition):
            return False
        assert part.error_code is OK, part
        self.note(PlainAcked(value, part.base_offset))
        try:
            fetched = await connection.within(waiting, ENOUGH_MS)
        except Gone:
            self.world.faults_found.append(
                f"a reader that waits at {topic}-{partition} was not woken by a new record"
            )
        else:
            found, _ = decode(fetched.responses[0].partitions[0].records, end)
            if (part.base_offset, value) not in found:
                if self.link.is_superseded(topic, partition):
                    return False
                self.world.faults_found.append(f"a reader that waited at {topic}-{partition} got {found}")
        return True
