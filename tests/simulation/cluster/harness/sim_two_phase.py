"""Producers that use two-phase commit (KIP-939) on the simulated cluster.

A new producer instance resumes the transaction that its predecessor prepared. Only the current owner of the
transactional id may end such a transaction.
"""

from __future__ import annotations

import random

from tests.simulation.cluster.harness.sim_ranges import Operator
from tests.simulation.cluster.harness.sim_reshapes import Reshaper
from tests.simulation.cluster.harness.sim_transactors import (
    PARTITIONS,
    Transactor,
    counted,
    live_through_faults,
)
from wire.apis import ApiKey
from wire.errors import ErrorCode

NOTHING = (-1, -1)


class TwoPhaseTransactor(Transactor):
    """A producer that uses two-phase commit. `kept` counts the transactions that a new instance resumed."""

    def __init__(self, cluster, name, topic, partitions, protocol):
        super().__init__(cluster, name, topic, partitions, protocol, timeout_ms=1_000)
        self.group = f"g-{name}"
        self.ongoing = NOTHING
        self.kept = 0
        self.offset = self.next_offset = 0
        """The consumer group's committed offset, and the offset in the open transaction (0 if none)."""

    def begin(self, *, keep=False, named=False):
        """Call InitProducerId. With `named`, the request carries the current producer id and epoch (KIP-360)."""
        holder = (self.producer_id, self.epoch) if named else (-1, -1)

        def attempt():
            answer = self.ask(
                ApiKey.INIT_PRODUCER_ID,
                6,
                transactional_id=self.name,
                transaction_timeout=self.timeout_ms,
                producer_id=holder[0],
                producer_epoch=holder[1],
                enable2_pc=True,
                keep_prepared_txn=keep,
            )
            if answer is not None and answer.error_code is ErrorCode.none:
                self.producer_id, self.epoch = answer.producer_id, answer.producer_epoch
                self.ongoing = answer.ongoing_txn_producer_id, answer.ongoing_txn_producer_epoch
                self.sequences = {}
            return answer.error_code if answer is not None else None

        yield from self._until(attempt)

    def add_group(self):
        def attempt():
            answer = self.ask(
                ApiKey.ADD_OFFSETS_TO_TXN,
                3,
                transactional_id=self.name,
                producer_id=self.producer_id,
                producer_epoch=self.epoch,
                group_id=self.group,
            )
            return answer.error_code if answer is not None else None

        yield from self._until(attempt)

    def commit_offset(self, offset):
        """Commit a consumer offset as part of the transaction."""

        def attempt():
            answer = self.ask(
                ApiKey.TXN_OFFSET_COMMIT,
                5 if self.protocol == 2 else 3,
                transactional_id=self.name,
                group_id=self.group,
                producer_id=self.producer_id,
                producer_epoch=self.epoch,
                generation_id=-1,
                member_id="",
                group_instance_id=None,
                topics=(
                    {
                        "name": self.topic,
                        "partitions": (
                            {
                                "partition_index": 0,
                                "committed_offset": offset,
                                "committed_leader_epoch": -1,
                                "committed_metadata": "",
                            },
                        ),
                    },
                ),
            )
            return answer.topics[0].partitions[0].error_code if answer is not None else None

        if self.protocol == 1:
            yield from self.add_group()
        yield from self._until(attempt)

    def committed_offset(self):
        """Return the consumer group's committed offset, or 0 if there is none."""
        cluster = self.cluster
        for _ in range(200):
            answer = self.ask(
                ApiKey.OFFSET_FETCH,
                7,
                group_id=self.group,
                topics=({"name": self.topic, "partition_indexes": (0,)},),
                require_stable=True,
            )
            if answer is not None and answer.error_code is ErrorCode.none:
                one = answer.topics[0].partitions[0]
                if one.error_code is ErrorCode.none:
                    return max(one.committed_offset, 0)
            cluster.advance(20)
        raise AssertionError(f"{self.group}: no offset")

    def values(self):
        found = [f"{self.name}-{self.count}-{n}".encode() for n in range(self.cluster.rng.randint(1, 3))]
        self.count += 1
        return found

    def prepare(self):
        """Write one transaction without ending it. Return the acknowledged values by partition."""
        rng = self.cluster.rng
        wrote: dict[int, list[bytes]] = {}
        places = rng.sample(self.partitions, rng.randint(1, len(self.partitions)))
        if self.protocol == 1:
            yield from self.add(places)
        for partition in places * rng.randint(1, 2):
            values = self.values()
            wrote.setdefault(partition, []).extend(values)
            yield from self.write(partition, values)
        self.next_offset = 0
        if rng.random() < 0.5:
            self.next_offset = self.count
            yield from self.commit_offset(self.next_offset)
        return wrote

    def ended(self, wrote, *, commit):
        (self.committed if commit else self.aborted).append(wrote)
        if commit and self.next_offset:
            self.offset = self.next_offset
        self.next_offset = 0

    def stray(self, partition):
        """Attempt one write and ignore its result. It may still be in flight when the next instance starts."""
        values = self.values()
        self.unknown.append({partition: values})
        if self.cluster.rng.random() < 0.5:
            self.produce(partition, values)
            return
        node, _ = self.cluster.leader(self.topic, partition)
        if node in self.cluster.members:
            version, fields = self.to_write(partition, values, self.take(partition, values))
            self.cluster.send(node, ApiKey.PRODUCE, version, **fields)

    def late(self, holder, partition):
        """Write as the fenced previous instance, and check that the write is not acknowledged."""
        producer_id, epoch, sequence = holder
        mine = self.producer_id, self.epoch
        values = self.values()
        self.producer_id, self.epoch = producer_id, epoch
        code = self.produce(partition, values, sequence=sequence)
        self.producer_id, self.epoch = mine
        assert code is not ErrorCode.none, "a fenced producer writes"
        self.aborted.append({partition: values})

    def take_up(self, wrote):
        """Resume the prepared transaction as a new producer instance, after one or two restarts."""
        rng = self.cluster.rng
        prepared = self.producer_id, self.epoch
        partition = rng.choice(list(wrote))
        if rng.random() < 0.5:
            self.stray(partition)
        sequences = dict(self.sequences)
        for _ in range(rng.choice((1, 1, 2))):
            yield from self.begin(keep=True, named=rng.random() < 0.3)
            assert self.ongoing == prepared, (self.name, self.ongoing, prepared)
        self.kept += 1
        if rng.random() < 0.5:
            partition = rng.choice(self.partitions)
            yield
            self.late((*prepared, sequences.get(partition, 0)), partition)

    def steps(self, commit=None):
        rng = self.cluster.rng
        if commit is None:
            commit = rng.random() < 0.7
        if self.producer_id < 0:
            yield from self.begin()
        wrote = yield from self.prepare()
        for _ in range(rng.choice((0, 0, 20))):
            yield  # the external coordinator is slow
        what = rng.random()
        if what < 0.6:
            yield from self.take_up(wrote)
        elif what < 0.7:
            yield from self.begin()
            assert self.ongoing == NOTHING
            self.ended(wrote, commit=False)
            return
        yield from self.end(commit)
        self.ended(wrote, commit=commit)


def all_at_once(cluster):
    """Restart all nodes with a power cut at random times. Return a function that stops this."""
    rng = random.Random(cluster.rng.random())
    running = True

    def cut():
        if not running:
            return
        for node in list(cluster.members):
            cluster.cut_power(node)
        cluster.heal()
        cluster.scheduler.call_later(int(10 ** rng.uniform(2.5, 4)), cut)

    def end():
        nonlocal running
        running = False

    cluster.scheduler.call_later(1000, cut)
    return end


class Mover:
    """Adds a fourth node, then drains and undrains random nodes."""

    def __init__(self, cluster):
        self.cluster = cluster
        self.operator = Operator(cluster)
        self.is_over = False
        cluster.scheduler.call_later(cluster.rng.randrange(300, 3000), self._come)

    def _come(self):
        self.cluster.come(3, (0, 1, 2))
        self.operator.wants("add", 3)
        for _ in range(3):
            node = self.cluster.rng.randrange(4)
            self.operator.wants("drain", node)
            self.operator.wants("undrain", node)
        self._step()

    def _step(self):
        if not self.is_over:
            self.operator.step()
            self.cluster.scheduler.call_later(200, self._step)

    def end(self):
        self.is_over = True
        self.operator.finish()


def live_with_two_phases(seed, transactions=40, *, moves=False, reshapes=False):
    """Run two ordinary and three two-phase producers under random faults, and return counts of the outcomes.

    `reshapes` adds splits and merges. `moves` adds replica moves.
    """
    made, reshapers, movers = [], [], []

    def beside(cluster):
        end = all_at_once(cluster)
        if reshapes:
            most_ms = cluster.rng.choice((100, 500, 2000))
            reshapers.append(Reshaper(cluster, "t", len(PARTITIONS), most_ms))
        if moves:
            movers.append(Mover(cluster))

        def over():
            end()
            for mover in movers:
                mover.end()
            for one in reshapers:
                # Do not wait here: a retired range stays until the open transactions that wrote to it have ended.
                one.is_over = True

        return over

    def transactors(cluster):
        ordinary = [Transactor(cluster, f"x{n}", "t", PARTITIONS, 1 + n % 2, 60_000, 0.1) for n in range(2)]
        made.extend(TwoPhaseTransactor(cluster, f"y{n}", "t", PARTITIONS, 1 + n % 2) for n in range(3))
        return ordinary + made

    def judged(transactors):
        check_two_phases(transactors)
        for one in reshapers:
            one.end()

    live_through_faults(seed, transactions, beside=beside, transactors=transactors, judged=judged)
    return counted(made) | {
        "kept": sum(one.kept for one in made),
        "changes": sum(one.done for one in reshapers),
    }


def check_two_phases(transactors):
    for one in transactors:
        if isinstance(one, TwoPhaseTransactor):
            assert not one.ends, (one.name, one.ends)
            assert one.committed_offset() == one.offset, one.name
