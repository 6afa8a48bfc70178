"""From snapshot to snapshot, in steps of any size, each committed record is read once and no other."""

import json
from dataclasses import dataclass, field
from random import Random
from types import SimpleNamespace
from uuid import UUID

from hypothesis import given, settings
from hypothesis import strategies as st

from pyspark_sealog.client.partitions import OffsetRange
from pyspark_sealog.source.cuts import Cut, late_ranges, selection
from pyspark_sealog.source.offsets import split_ranges
from wire.admin.snapshots import PartitionSnapshot, TopicSnapshot
from wire.client.metadata import TopicPartition

PART = TopicPartition("t", 0)


@dataclass
class Transaction:
    producer_id: int
    state: str = "open"
    offsets: list[int] = field(default_factory=list)


class Partition:
    """Four transactional producers and a plain one, whose id is -1."""

    def __init__(self, random: Random) -> None:
        self._random = random
        self._open = {-1: Transaction(-1, "committed")}
        self.records: list[tuple[SimpleNamespace, Transaction]] = []

    def advance(self) -> None:
        for _ in range(self._random.randrange(8)):
            producer_id = self._random.randrange(-1, 4)
            transaction = self._open.setdefault(producer_id, Transaction(producer_id))
            if producer_id >= 0 and self._random.random() < 0.4:
                self._open.pop(producer_id).state = self._random.choice(["committed", "aborted"])
                continue
            offsets = range(len(self.records), len(self.records) + self._random.randint(1, 3))
            header = SimpleNamespace(
                producer_id=producer_id,
                is_transactional=producer_id >= 0,
                base_offset=offsets[0],
                last_offset=offsets[-1],
            )
            transaction.offsets += offsets
            self.records += [(header, transaction)] * len(offsets)

    def offsets(self, state: str) -> list[int]:
        return [offset for offset, (_, one) in enumerate(self.records) if one.state == state]

    def snapshot(self) -> Cut:
        end = len(self.records)
        stable = min(self.offsets("open"), default=end)
        excluded = tuple(
            (one.producer_id, one.offsets[0], one.offsets[-1])
            for _, one in self.records[stable:]
            if one.state != "committed"
        )
        return Cut.of_snapshot(
            [TopicSnapshot("t", UUID(int=0), (PartitionSnapshot(0, stable, end, excluded),))]
        )

    def read(self, before: Cut, after: Cut) -> list[int]:
        ranges = [*late_ranges(before, after), OffsetRange(PART, before.ends[PART], after.ends[PART])]
        found = []
        for piece in split_ranges(ranges, 0, 5):
            selected = selection(before, after, piece)
            for offset in range(piece.start, piece.end):
                header, transaction = self.records[offset]
                assert offset >= selected.stable or transaction.state != "open", "the fetch would wait"
                if (offset >= selected.stable or transaction.state == "committed") and selected.includes(
                    header
                ):
                    found.append(offset)
        return found


@settings(max_examples=200)
@given(seed=st.integers(0, 2**32), limit=st.sampled_from([0, 1, 4]))
def test_each_snapshot_adds_exactly_the_newly_committed_records(seed: int, limit: int) -> None:
    random = Random(seed)
    partition, done, read = Partition(random), Cut({PART: 0}), []
    for _ in range(10):
        target, committed = partition.snapshot(), partition.offsets("committed")
        partition.advance()
        while done != target and random.random() < 0.9:  # After a restart, the reader takes a new snapshot.
            end = target.step_from(done.ends, limit)
            read += partition.read(done, end)
            done = Cut.from_json(json.loads(json.dumps(end.to_json())))
        if done == target:
            assert sorted(read) == committed


def test_the_records_behind_a_transaction_that_stays_open_are_not_read_again() -> None:
    before = Cut({PART: 100}, {PART: ((1, 0, 0), (2, 90, 95))})
    assert late_ranges(before, Cut({PART: 200}, {PART: ((1, 0, 150),)})) == [OffsetRange(PART, 90, 96)]
