"""Test helpers that build replicas with keyed records and run compaction jobs on them."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import Any
from unittest import mock

from broker.replicas.retention.replica_compaction import ReplicaCompaction
from raftish.tasks import Task
from storage.cleanup.compaction_job import Job, JobSegment, Outcome
from storage.cleanup.compaction_rewrite import rewrite
from storage.cleanup.planner import NEVER_CLEANED, next_generations
from storage.log.replicated.compacted_names import Compacted
from storage.log.replicated.log_start import SegmentDeleter
from storage.log.replicated.replica import RangeReplica
from storage.segment.cache import SegmentCache
from storage.segment.numbering import NORMAL, Entry
from storage.segment.payloads import Roll, encode_batch, encode_roll
from storage.segment.segment_file import Segment
from storage.segment.sidecar import ResolvedPartition
from tests.support.sim.disk import SimDisk
from tests.support.sim.loop import SimScheduler
from tests.unit.storage.replica_chains import Chain
from wire.records.batch import assign
from wire.records.encoding import Record, build_batch, iterate_records

KEYS = 3
PER_SEGMENT = 7
"""Entries: six keyed records in two partitions, and the roll."""


class KeyedChain(Chain):
    """A chain whose records share a few keys. Each value identifies the entry that wrote it."""

    def __init__(self, segments: int = 3, *, terms: bool = False) -> None:
        self.terms = terms
        super().__init__(0, tail=0)
        for number in range(segments):
            self.fill(PER_SEGMENT - 1)
            self.roll(number + 2)
        self.settle()
        self.fill(2)
        self.settle()
        self.compaction = self.compaction_of()

    def compaction_of(self) -> ReplicaCompaction:
        self.deleter = SegmentDeleter(self.disk, self.scheduler, self.replica)
        return ReplicaCompaction(self.disk, self.scheduler, self.replica, self.deleter, SegmentCache())

    def term(self) -> int:
        return 1 + (self.replica.last_index // 4 if self.terms else 0)

    def entry(self, *, producer: int, sequence: int) -> Entry:
        index = self.replica.last_index + 1
        partition = index % 2
        return self.keyed(partition, b"k%d" % (index // 2 % KEYS), b"v%d" % index, producer, sequence)

    def keyed(
        self, partition: int, key: bytes, value: bytes | None, producer: int, sequence: int, bits: int = 0
    ) -> Entry:
        data = build_batch(
            [Record(key, value)],
            producer_id=producer,
            producer_epoch=0 if producer >= 0 else -1,
            base_sequence=sequence if producer >= 0 else -1,
            attributes=bits,
        )
        term, index = self.term(), self.replica.last_index + 1
        made = assign(data, self.ends[partition], term)
        self.ends[partition] += 1
        return Entry(term, index, NORMAL, encode_batch(partition, 9 if bits else 0, *made))

    def roll(self, child_id: int) -> None:
        index = self.replica.last_index + 1
        self.replica.write(
            None, [Entry(self.term(), index, NORMAL, encode_roll(Roll(child_id, 100 + index)))]
        )


def job_of(
    replica: RangeReplica,
    dirty: Any = None,
    *,
    join: Sequence[int] = (),
    over: Any = (),
    aborted: Any = (),
    max_keys: int = 1000,
) -> Job:
    """Build a compaction job. `dirty` and `over` are segment ids, and `join` lists the segments to join."""
    segments = [
        one for one in replica.segments if one.state == "SEALED" and (not join or one.segment_id in join)
    ]

    def state(segment: Segment) -> Compacted:
        return replica.chain.names.get(replica.chain.slot_of(segment), NEVER_CLEANED)

    return Job(
        task="join" if join else "compact",
        topic="t",
        directory=replica.directory,
        segments=[
            JobSegment(
                segment_id=one.segment_id,
                generation=one.generation,
                becomes=becomes,
                is_ancestor=replica.chain.is_ancestor(one),
                partitions=frozenset(one.indexes),
                dirty=frozenset(one.indexes if dirty is None or one.segment_id in dirty else ()),
                cleaned_ms=state(one).cleaned_ms,
                tombstones=state(one).tombstones,
                without_tombstones=one.segment_id in over,
                outcomes={
                    number: ResolvedPartition(index.start_offset, index.end_offset, list(aborted))
                    for number, index in one.indexes.items()
                },
            )
            for one, becomes in zip(segments, next_generations(replica, segments), strict=True)
        ],
        max_keys=max_keys,
    )


def start_job(chain: Any, **more: Any) -> tuple[Task[Outcome], Callable[[], None]]:
    """Start a job on `chain`, which provides a disk, a scheduler, a replica and its compaction.

    Returns:
        The running job, and a function that does the worker's part.
    """
    job, worker = job_of(chain.replica, **more), mock.Mock()
    task = Task(chain.compaction.run(job, worker, lambda: True))
    return task, lambda: worker.run.call_args.args[1](rewrite(chain.disk, job))


def compact(chain: Any, **more: Any) -> Outcome:
    """Run a job to its end."""
    task, work = start_job(chain, **more)
    work()
    chain.scheduler.run_until(lambda: task.is_done, max_ms=1000)
    return task.result()


def records(replica: Any) -> dict[int, list[tuple[int, bytes | None, bytes | None]]]:
    """(offset, key, value) of each partition, as readers see them."""
    found: dict[int, list[tuple[int, bytes | None, bytes | None]]] = {}
    for partition in range(replica.first, replica.last + 1):
        log = replica.partition(partition)
        at, mine = log.log_start_offset, found.setdefault(partition, [])
        while at < log.high_watermark:
            read = replica.read(
                partition, at, limit_offset=log.high_watermark, max_bytes=400, at_least_one=True
            )
            last = read.last_skipped or (read.batches[-1] if read.batches else None)
            assert last is not None, f"the reader is stuck at offset {at}"
            for batch in read.batches:
                mine += [(one.offset, one.key, one.value) for one in iterate_records(batch.data)]
            at = last.last_offset + 1
    return found


def last_values(replica: Any) -> dict[tuple[int, bytes | None], tuple[int, bytes | None]]:
    return {
        (partition, key): (offset, value)
        for partition, found in records(replica).items()
        for offset, key, value in found
    }


class KeyedRange:
    """A replica of a child range, in its own directory."""

    def __init__(self, disk: SimDisk, scheduler: SimScheduler, replica: RangeReplica) -> None:
        self.disk = disk
        self.scheduler = scheduler
        self.replica = replica
        self.deleter = SegmentDeleter(disk, scheduler, replica)
        self.compaction = ReplicaCompaction(disk, scheduler, replica, self.deleter, SegmentCache())

    def put(self, partition: int, key: bytes, value: bytes | None, term: int = 3) -> None:
        log = self.replica.partition(partition)
        made = assign(build_batch([Record(key, value)]), log.end_offset, term)
        entry = Entry(term, self.replica.last_index + 1, NORMAL, encode_batch(partition, 0, *made))
        self.replica.write(None, [entry])

    def roll(self, *, retires: bool = False, term: int = 3) -> None:
        roll = Roll(self.replica.active.segment_id + 1, 900, retires)
        self.replica.write(None, [Entry(term, self.replica.last_index + 1, NORMAL, encode_roll(roll))])
        self.settle()

    def settle(self) -> None:
        self.replica.writer.when_all_durable(lambda error: None)
        self.replica.commit_to(self.replica.last_index)
        self.scheduler.advance(500)
