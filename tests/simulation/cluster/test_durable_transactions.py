"""Producers with a long transaction timeout on three simulated nodes: no failure aborts their transactions."""

from __future__ import annotations

import pytest

from tests.simulation.cluster.harness.sim_transactors import (
    PARTITIONS,
    GivenUp,
    Transactor,
    all_seen,
    check,
    live_through_faults,
)
from tests.simulation.cluster.harness.sim_two_phase import TwoPhaseTransactor, all_at_once
from tests.simulation.cluster.test_two_phase_commit import all_offsets, outlive, prepared, run, world

LONG_MS = 900_000

both_protocols = pytest.mark.parametrize("protocol", [1, 2], ids=["v1", "v2"])


class DurableTransactor(TwoPhaseTransactor):
    """Writes and commits offsets as its parent does, but initializes as a stock client with a long timeout."""

    def __init__(self, cluster, protocol, name="y", timeout_ms=LONG_MS):
        super().__init__(cluster, name, "t", PARTITIONS, protocol)
        self.timeout_ms = timeout_ms

    def begin(self):
        return Transactor.begin(self)

    def steps(self, commit=None):
        if self.producer_id < 0:
            yield from self.begin()
        wrote = yield from self.prepare()
        commit = self.cluster.rng.random() < 0.7 if commit is None else commit
        yield from self.end(commit)
        self.ended(wrote, commit=commit)


@both_protocols
@pytest.mark.parametrize(
    "failure", ["a range's leader", "the coordinator", "the coordinator, cut off", "every node"]
)
def test_records_and_offsets_survive(failure, protocol):
    cluster = world()
    producer = DurableTransactor(cluster, protocol)
    producer.run(commit=True)
    outlive(cluster, failure)
    wrote = prepared(producer)
    outlive(cluster, failure)
    run(producer.write(0, [b"more"]))
    wrote[0].append(b"more")
    run(producer.end(True))
    producer.ended(wrote, commit=True)
    assert producer.committed_offset() == 7
    check([producer], all_seen(cluster))


@both_protocols
def test_timeout_still_applies_under_a_new_coordinator(protocol):
    cluster = world()
    producer = DurableTransactor(cluster, protocol, timeout_ms=61_000)
    producer.aborted.append(prepared(producer))
    cluster.advance(30_000)
    outlive(cluster, "every node")
    assert not any(all_offsets(cluster).values()), "the transaction is still open"
    cluster.advance(31_000)
    assert all(all_offsets(cluster).values())
    with pytest.raises(GivenUp):
        run(producer.end(True))
    assert producer.committed_offset() == 0
    check([producer], all_seen(cluster))


@pytest.mark.parametrize("seed", range(3))
def test_no_request_is_refused_under_random_faults(seed):
    """A DurableTransactor does not handle `GivenUp`, so any error that a client could not retry fails the test."""

    def producers(cluster):
        return [DurableTransactor(cluster, 1 + number % 2, f"y{number}") for number in range(4)]

    def check_offsets(producers):
        for producer in producers:
            assert producer.committed_offset() == producer.offset

    live_through_faults(seed, beside=all_at_once, transactors=producers, judged=check_offsets)
