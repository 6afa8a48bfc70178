"""Compares the transaction state of replicas with a replay of their whole history, under random events.

The replicas are truncated, restarted, compacted, trimmed, replaced by snapshots, split and merged. The reference keeps
a plain list of entries for each partition and shares no code with `RangeTransactions`.
"""

from __future__ import annotations

import random
from collections import Counter
from dataclasses import dataclass, field
from typing import Any, NamedTuple

import pytest

from storage.log.reader import walk
from storage.log.replicated.install_snapshot import SnapshotStaging
from storage.log.replicated.replica import RangeReplica
from storage.segment.format import ANCESTORS_NAME
from storage.segment.numbering import NORMAL, Entry
from storage.segment.payloads import (
    Outcomes,
    Prepare,
    Roll,
    TxnKey,
    encode_batch,
    encode_roll,
    encode_transaction_entry,
)
from tests.support.sim.disk import SimDisk
from tests.support.sim.loop import SimScheduler
from tests.unit.storage.keyed_chains import KeyedRange, compact
from tests.unit.storage.log.test_replica_child import made, opened
from tests.unit.storage.replica_chains import copy_sealed
from tests.unit.storage.replica_model import PARTITIONS, TOPIC, create
from wire.records.batch import TRANSACTIONAL_BIT, assign
from wire.records.encoding import Record, build_batch

KEYS = [(producer_id, 0, txn_seq) for producer_id in (5, 6) for txn_seq in (1, 2, 3)]
"""Keys are used again after their Outcomes entry, as a late batch or a repeated Prepare would."""


class Write(NamedTuple):
    key: TxnKey
    partition: int
    offset: int


Event = Write | Prepare | Outcomes | Roll


@dataclass
class Replay:
    """What the entries of one partition mean."""

    writes: dict[TxnKey, list[int]] = field(default_factory=dict)
    votes: dict[TxnKey, list[tuple[int, int]]] = field(default_factory=dict)
    aborted: dict[int, tuple[int, bool]] = field(default_factory=dict)
    """By offset: the producer id, and whether the batch is aborted."""
    producers: set[int] = field(default_factory=set)

    @classmethod
    def of(cls, events: list[tuple[int, Event]], partition: int) -> Replay:
        self = cls()
        for term, event in events:
            if isinstance(event, Write) and event.partition == partition:
                self.writes.setdefault(event.key, []).append(event.offset)
                self.aborted[event.offset] = event.key[0], False
                self.producers.add(event.key[0])
            elif isinstance(event, Prepare):
                (loss_term,) = (
                    value for first, last, value in event.loss_terms if first <= partition <= last
                )
                for key in event.keys:
                    self.votes.setdefault(key, []).append((term, loss_term))
            elif isinstance(event, Outcomes):
                for key in (*event.committed, *event.aborted):
                    self.votes.pop(key, None)
                    for offset in self.writes.pop(key, ()):
                        self.aborted[offset] = key[0], key in event.aborted
        return self

    def vote(self, key: TxnKey, joined_term: int) -> int | None:
        return next((loss_term for term, loss_term in self.votes.get(key, ()) if term >= joined_term), None)


@dataclass
class Range:
    replica: RangeReplica
    inherited: dict[int, list[tuple[int, Event]]]
    events: list[tuple[int, Event]] = field(default_factory=list)
    """(term, content) of the range's own entries."""
    commit: int = 0

    def history(self, partition: int, count: int | None = None) -> list[tuple[int, Event]]:
        return self.inherited.get(partition, []) + self.events[:count]

    @property
    def partitions(self) -> range:
        return range(self.replica.first, self.replica.last + 1)


class TransactionWorld:
    def __init__(self, seed: int) -> None:
        self.rng = random.Random(seed)
        self.scheduler = SimScheduler(seed=seed)
        self.disk = SimDisk(self.scheduler, flush_delay_ms=1.0)
        self.ranges = [Range(create(self.disk, self.scheduler), {})]
        self.term = self.segment_id = 1
        self.counts: Counter[str] = Counter()

    def run(self, steps: int) -> None:
        weights = {
            self.write: 60,
            self.commit_some: 14,
            self.wait: 8,
            self.truncate: 4,
            self.restart: 6,
            self.compact: 3,
            self.trim: 1,
            self.install_snapshot: 2,
            self.split_or_merge: 2,
        }
        for step in self.rng.choices(list(weights), list(weights.values()), k=steps):
            step(self.rng.choice(self.ranges))
            for one in self.ranges:
                self.check(one)

    def write(self, one: Range) -> None:
        rng, draw = self.rng, self.rng.random()
        event: Event
        if draw < 0.55:
            partition = rng.choice(one.partitions)
            event = Write(rng.choice(KEYS), partition, one.replica.partition(partition).end_offset)
        elif draw < 0.70:
            losses = tuple((partition, partition, rng.randint(0, self.term)) for partition in one.partitions)
            event = Prepare(losses, rng.sample(KEYS, 2))
        elif draw < 0.92:
            keys, cut = rng.sample(KEYS, 2), rng.randint(0, 2)
            event = Outcomes(keys[:cut], keys[cut:])
        else:
            event = self._roll()
        self._append(one, event)

    def _roll(self, *, retires: bool = False) -> Roll:
        self.segment_id += 1
        return Roll(self.segment_id, 7, retires)

    def _append(self, one: Range, event: Event) -> None:
        if isinstance(event, Write):
            batch = build_batch(
                [Record(b"k%d" % self.rng.randrange(4), b"v")],
                producer_id=event.key[0],
                producer_epoch=0,
                base_sequence=event.offset,
                attributes=TRANSACTIONAL_BIT,
            )
            payload = encode_batch(event.partition, event.key[2], *assign(batch, event.offset, self.term))
        else:
            payload = encode_roll(event) if isinstance(event, Roll) else encode_transaction_entry(event)
        one.events.append((self.term, event))
        one.replica.write(None, [Entry(self.term, len(one.events), NORMAL, payload)])
        one.replica.writer.when_all_durable(lambda error: None)

    def commit_some(self, one: Range) -> None:
        one.commit = self.rng.randint(one.commit, len(one.events))
        one.replica.commit_to(one.commit)

    def wait(self, _: Range) -> None:
        self.scheduler.advance(self.rng.random() * 20)

    def _settle(self, one: Range) -> None:
        one.commit = len(one.events)
        one.replica.commit_to(one.commit)
        self.scheduler.advance(500)

    def truncate(self, one: Range) -> None:
        self.term += 1
        if one.commit < len(one.events):
            index = self.rng.randint(one.commit + 1, len(one.events))
            del one.events[index - 1 :]
            one.replica.write(index, [])
            self.counts["truncations"] += 1

    def restart(self, one: Range) -> None:
        """Close the replica without a last checkpoint, or with one, and open it again."""
        replica = one.replica
        if self.rng.random() < 0.7:
            replica.fail(OSError("killed"))
            self.counts["kills"] += 1
            with pytest.raises(OSError, match="killed"):
                replica.close()
        else:
            replica.close()
        self._reopen(one)

    def _reopen(self, one: Range) -> None:
        old = one.replica
        self.scheduler.advance(2)  # A flush of the closed replica may still be in flight.
        one.replica = opened(self.disk, old.directory, old.first, old.last, self.scheduler)
        self.counts["checkpoints used"] += one.replica.active.scanned_from > 4096
        assert one.replica.commit_index <= one.commit
        self.check(one)
        one.replica.commit_to(one.commit)

    def compact(self, one: Range) -> None:
        self._settle(one)
        sealed = [
            segment.segment_id for segment in one.replica.chain.own_segments if segment.state == "SEALED"
        ]
        chain = KeyedRange(self.disk, self.scheduler, one.replica)
        if len(sealed) > 1 and self.rng.random() < 0.5:
            compact(chain, join=sealed[-self.rng.randint(2, 3) :])
            self.counts["joins"] += 1
        elif any(segment.state == "SEALED" for segment in one.replica.segments):
            self.counts["compactions"] += any(segment.is_new for segment in compact(chain).segments)

    def trim(self, one: Range) -> None:
        for partition in one.partitions:
            log = one.replica.partition(partition)
            log.advance_log_start(self.rng.randint(0, log.high_watermark))
        self.counts["segments dropped"] += len(
            KeyedRange(self.disk, self.scheduler, one.replica).deleter.drop()
        )
        self.scheduler.advance(500)

    def install_snapshot(self, one: Range) -> None:
        self._append(one, self._roll())
        self._settle(one)
        replica = one.replica
        staging = SnapshotStaging(self.disk, replica.directory, TOPIC, replica.first, replica.last)
        if self.disk.exists(f"{replica.directory}/{ANCESTORS_NAME}"):
            staging.listed(replica.chain.ancestry.packed())
        copy_sealed(replica, staging, self.disk)
        told: list[Any] = []
        staging.name(told.append)
        self.scheduler.run_until(lambda: bool(told), max_ms=100)
        replica.close()
        self._reopen(one)
        self.counts["snapshots"] += 1

    def split_or_merge(self, _: Range) -> None:
        for one in self.ranges:
            self._append(one, self._roll(retires=True))
            self._settle(one)
        histories = {partition: one.history(partition) for one in self.ranges for partition in one.partitions}
        parents = [one.replica for one in self.ranges]
        spans = [(0, PARTITIONS - 1)] if len(parents) > 1 else [(0, 0), (1, PARTITIONS - 1)]
        self.counts["merges" if len(parents) > 1 else "splits"] += 1
        self.term += 1
        self.ranges = []
        for first, last in spans:
            self.segment_id += 1
            directory = f"r{self.segment_id}"
            child = made(self.disk, self.scheduler, parents, directory, first, last, self.segment_id)
            self.ranges.append(Range(child, histories))
        for parent in parents:
            parent.close()

    def check(self, one: Range) -> None:
        replica, transactions = one.replica, one.replica.transactions
        replays = {at: Replay.of(one.history(at, replica.commit_index), at) for at in one.partitions}
        unresolved = {key for replay in replays.values() for key in (*replay.writes, *replay.votes)}
        assert set(transactions.unresolved()) == unresolved
        for partition, replay in replays.items():
            log = replica.partition(partition)
            firsts = [(key, offsets[0]) for key, offsets in replay.writes.items()]
            assert log.transactions.open_transactions() == firsts
            assert set(log.producers.states) == Replay.of(one.history(partition), partition).producers
            for batch in walk(log, log.log_start_offset, log.high_watermark, 0):
                producer_id, is_aborted = replay.aborted[batch.base_offset]
                assert log.transactions.is_aborted(producer_id, batch.base_offset) == is_aborted
        uncommitted = [event for _, event in one.events[replica.commit_index :]]
        closing = {key for event in uncommitted if isinstance(event, Prepare) for key in event.keys}
        closing |= {
            k for event in uncommitted if isinstance(event, Outcomes) for k in event.committed + event.aborted
        }
        for key in KEYS:
            is_prepared = any(key in replay.votes for replay in replays.values())
            assert replica.is_closed(key) == (is_prepared or key in closing)
            for term in (0, self.term - 1, self.term):
                votes = [replay.vote(key, term) for replay in replays.values()]
                assert [transactions.vote(key, at, at, term) for at in one.partitions] == votes
                highest = None if None in votes else max(vote or 0 for vote in votes)
                assert transactions.vote(key, replica.first, replica.last, term) == highest
