"""Test helpers that build replicas with several sealed segments and copy their files."""

from __future__ import annotations

from typing import Any

from storage.log.replicated.install_snapshot import SnapshotStaging
from storage.log.replicated.replica import RangeReplica
from storage.segment.numbering import NOOP, NORMAL, Entry
from storage.segment.payloads import Roll, encode_roll
from tests.support.sim.disk import SimDisk
from tests.support.sim.loop import SimScheduler
from tests.unit.storage.replica_model import FOLDER, PARTITIONS, TOPIC, batch_entry, create

PER_SEGMENT = 5
"""Entries per segment: three batches of a producer, one without a producer id, and the roll."""


class Chain:
    """A follower with `segments` sealed segments of `PER_SEGMENT` entries each, and a few more entries."""

    def __init__(self, segments: int, *, tail: int = 2, committed: bool = True) -> None:
        self.scheduler = SimScheduler()
        self.disk = SimDisk(self.scheduler, flush_delay_ms=1.0)
        self.replica = create(self.disk, self.scheduler)
        self.ends = [0] * PARTITIONS
        self.sequence = 0
        for number in range(segments):
            self.fill(PER_SEGMENT - 1)
            self.roll(number + 2)
        if segments:
            self.settle()
        self.fill(tail)
        if committed:
            self.settle()

    def entry(self, *, producer: int, sequence: int) -> Entry:
        index = self.replica.last_index + 1
        partition = index % PARTITIONS
        made = batch_entry(1, index, partition, self.ends[partition], producer=producer, sequence=sequence)
        self.ends[partition] += 1
        return made

    def fill(self, count: int) -> None:
        for number in range(count):
            partition = (self.replica.last_index + 1) % PARTITIONS
            producer = -1 if number == 3 else 70 + partition
            known = self.replica.partition(partition).producers.states.get(producer)
            sequence = known.batches[-1][1] + 1 if known is not None else 0
            self.replica.write(None, [self.entry(producer=producer, sequence=sequence)])

    def roll(self, child_id: int) -> None:
        index = self.replica.last_index + 1
        self.replica.write(None, [Entry(1, index, NORMAL, encode_roll(Roll(child_id, 100 + index)))])

    def settle(self) -> None:
        self.replica.writer.when_all_durable(lambda error: None)
        self.replica.commit_to(self.replica.last_index)
        self.scheduler.advance(500)


def content(replica: RangeReplica) -> list[Entry]:
    """Return all entries of the replica."""
    found: list[Entry] = []
    while (first := replica.first_index + len(found)) <= replica.last_index:
        found += replica.chain.entries(first, replica.last_index, 300)
    return found


def copy_sealed(source: RangeReplica, aside: SnapshotStaging, disk: SimDisk) -> None:
    """Copy, verify and flush all sealed segments."""
    for segment in source.segments:
        if segment.state == "SEALED":
            name = (segment.segment_id, segment.generation)
            file = aside.create(name)
            file.pwritev([segment.file().pread(segment.file_size, 0)], 0)
            file.flush()
            file.close()
            for _ in aside.check(name):
                pass


def aside_of(disk: SimDisk) -> SnapshotStaging:
    return SnapshotStaging(disk, FOLDER, TOPIC, 0, PARTITIONS - 1)


def noop(replica: RangeReplica, term: int) -> Any:
    return Entry(term, replica.last_index + 1, NOOP, b"")
