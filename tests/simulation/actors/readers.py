"""Clients that read: consumers of either isolation level, and a client that polls ListOffsets."""

from __future__ import annotations

from tests.simulation.actors.actor import OK, Actor, decode, fetch_fields
from tests.simulation.engine.links import Link
from tests.simulation.engine.network import Gone
from tests.simulation.history import OffsetListed, Read
from wire.apis import ApiKey
from wire.errors import ErrorCode, KafkaError
from wire.records.batch import parse_header

EpochEnds = dict[int, int]
"""By leader epoch, the offset after the last batch that a Fetch returned."""


class Reader(Actor):
    """Follows a topic and occasionally restarts from the beginning."""

    async def run(self) -> None:
        topic = self.options["topic"]
        committed = self.options.get("committed", True)
        positions: dict[int, int] = {}
        epochs: dict[int, EpochEnds] = {}
        while not self.over:
            for partition in range(self.world.partitions.get(topic, 0)):
                positions.setdefault(partition, 0)
            if self.random.random() < 0.05:
                positions = dict.fromkeys(positions, 0)
            try:
                await self._validate(topic, epochs)
                await read_once(
                    self,
                    self.link,
                    topic,
                    positions,
                    committed=committed,
                    max_wait_ms=self.random.choice((0, 20, 200)),
                    max_bytes=self.random.choice((100, 1_000, 1 << 20)),
                    epochs=epochs,
                )
            except Gone:
                await self.pause(40)
            await self.pause(self.options.get("every_ms", 20))

    async def _validate(self, topic: str, epochs: dict[int, EpochEnds]) -> None:
        """Check that OffsetForLeaderEpoch agrees with the batches of the last Fetch (KIP-320). Raises Gone."""
        asked = {index: self.random.choice(list(ends.items())) for index, ends in epochs.items() if ends}
        if not asked:
            return
        partitions = [
            {"partition": index, "current_leader_epoch": -1, "leader_epoch": epoch}
            for index, (epoch, _) in asked.items()
        ]
        answer = await self.ask(
            ApiKey.OFFSET_FOR_LEADER_EPOCH,
            3,
            replica_id=-1,
            topics=({"topic": topic, "partitions": partitions},),
        )
        epochs.clear()
        for part in answer.topics[0].partitions:
            epoch, end = asked[part.partition]
            if part.error_code is OK and not self.link.is_superseded(topic, part.partition):
                self.world.count("positions validated")
                if part.end_offset < end or part.leader_epoch > epoch:
                    self.world.faults_found.append(
                        f"a reader of {topic}-{part.partition} at offset {end} with leader epoch {epoch} was told "
                        f"that epoch {part.leader_epoch} ends at {part.end_offset}"
                    )


class OffsetLister(Actor):
    """Asks for the log start, the last stable offset or the high watermark of all partitions of a random topic."""

    async def run(self) -> None:
        while not self.over:
            try:
                await self._list(self.random.choice(self.options["topics"]))
            except Gone:
                await self.pause(40)
            await self.pause(self.options["every_ms"])

    async def _list(self, topic: str) -> None:
        kind = self.random.choice(("log_start", "last_stable", "last_stable", "high_watermark"))
        partitions = tuple(
            {
                "partition_index": index,
                "current_leader_epoch": -1,
                "timestamp": -2 if kind == "log_start" else -1,
            }
            for index in range(self.world.partitions.get(topic, 0))
        )
        if not partitions:
            return
        begun = len(self.world.events)
        answer = await self.ask(
            ApiKey.LIST_OFFSETS,
            5,
            replica_id=-1,
            isolation_level=int(kind == "last_stable"),
            topics=({"name": topic, "partitions": partitions},),
        )
        for part in answer.topics[0].partitions:
            if part.error_code is OK:
                self.world.count("offsets listed")
                self.note(OffsetListed(topic, part.partition_index, kind, part.offset, begun))


async def read_once(
    actor: Actor,
    link: Link,
    topic: str,
    positions: dict[int, int],
    *,
    committed: bool,
    max_wait_ms: int,
    max_bytes: int = 1 << 20,
    epochs: dict[int, EpochEnds] | None = None,
) -> dict[int, Read]:
    """Fetch once and advance `positions`. Return a `Read` for each readable partition. Raises Gone.

    Args:
        epochs: Receives the leader epochs of each partition's batches.
    """
    begun = len(actor.world.events)
    begun_ms = actor.world.loop.time_ms
    ranges_before = actor.world.settled_ranges(topic)
    found: dict[int, Read] = {}
    answer = await link.ask(
        ApiKey.FETCH,
        11,
        **fetch_fields(topic, positions, committed=committed, max_wait_ms=max_wait_ms, max_bytes=max_bytes),
    )
    for part in answer.responses[0].partitions if answer.responses else ():
        partition = part.partition_index
        first = positions[partition]
        if part.error_code is ErrorCode.offset_out_of_range:
            # Reset the position, as a client with `auto.offset.reset=earliest` does.
            positions[partition] = max(part.log_start_offset, 0) if first < part.log_start_offset else 0
            continue
        if part.error_code is not OK:
            actor.world.count(f"fetches refused: {part.error_code.name}")
            continue
        try:
            records, position = decode(part.records, first)
        except KafkaError as damaged:
            if begun_ms <= actor.world.damaged_batches.get(topic, -1):
                actor.world.count("corruption reported to a consumer")
            else:
                actor.world.faults_found.append(
                    f"a reader of {topic}-{partition} got damaged records: {damaged}"
                )
            continue
        actor.world.count("records read", len(records))
        actor.world.count("fetches without a last stable offset", part.last_stable_offset < 0)
        if part.last_stable_offset < 0 and not actor.world.may_lack_stable_offset(topic, ranges_before):
            actor.world.faults_found.append(f"a fetch of {topic}-{partition} got no last stable offset")
        positions[partition] = position
        found[partition] = Read(
            topic,
            partition,
            committed,
            first,
            position,
            tuple(records),
            part.high_watermark,
            part.last_stable_offset,
            part.log_start_offset,
            begun,
            link.is_superseded(topic, partition),
            actor.world.had_disk_error,
        )
        actor.note(found[partition])
        if epochs is not None:
            epochs[partition] = _epoch_ends(part.records)
    return found


def _epoch_ends(records: bytes | None) -> EpochEnds:
    ends = {}
    view = memoryview(records or b"")
    while view:
        header = parse_header(view)
        ends[header.leader_epoch] = header.last_offset + 1
        view = view[header.size_bytes :]
    return ends
