"""A client that takes snapshots of the plan's topics, for the history checker."""

from __future__ import annotations

from tests.simulation.actors.actor import Actor
from tests.simulation.engine.network import Gone
from tests.simulation.history import SnapshotTaken
from wire.admin.snapshots import Response, TakeSnapshot
from wire.apis import ApiKey

TIMEOUT_MS = 1_000


class SnapshotTaker(Actor):
    """Asks for consumer offsets in half of its requests, because that lengthens the pause."""

    async def run(self) -> None:
        while not self.over:
            try:
                await self._take(tuple(sorted(self.world.groups)) if self.random.random() < 0.5 else ())
            except Gone:
                self.link.forget_leaders()
            await self.pause(self.options["every_ms"])

    async def _take(self, groups: tuple[str, ...]) -> None:
        request = TakeSnapshot(topics=tuple(self.world.plan.topics), groups=groups, timeout_ms=TIMEOUT_MS)
        connection = await self.link.connection()
        begun = len(self.world.events)
        sent = connection.send_private(ApiKey.SEALOG_SNAPSHOT, request)
        response: Response = await connection.within(sent, 2 * TIMEOUT_MS)
        if response.error:
            self.world.count(f"snapshots refused: {response.error_code.name}")
            return
        names = {topic.topic_id: topic.topic for topic in response.topics}
        partitions = {
            (topic.topic, one.partition): one for topic in response.topics for one in topic.partitions
        }
        offsets = {(one.group, names[one.topic_id], one.partition): one.offset for one in response.offsets}
        self.note(SnapshotTaken(partitions, groups, offsets, begun))
        self.world.count("snapshots taken")
        self.world.count("snapshots with exclusions", any(one.excluded for one in partitions.values()))
