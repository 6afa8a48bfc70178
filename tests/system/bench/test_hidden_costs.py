"""Costs that per-operation counts miss: work that grows with history, garbage, and unnecessary flushes."""

from __future__ import annotations

import gc

import pytest
from txn.coordinator.resolution import PASS_DELAY_MS, PASS_TRANSACTIONS

from tests.system.bench.counts import OPERATIONS, Client, count
from txn import keys


@pytest.mark.parametrize("nodes", [1, 3])
def test_finished_transactions_behind_an_open_one_cause_no_work(nodes: int) -> None:
    client = Client(1, nodes)
    world = client.world
    store = world.node.store if nodes == 1 else world.controller().node.controller.store
    commit = client.leave_open()

    def cost_of_waiting() -> int:
        # A rare periodic task may fall into one window. Work that grows with the past shows in all of them.
        return min(count(lambda: world.scheduler.advance(20)).total() for _ in range(3))

    client.transact()
    with_one = cost_of_waiting()
    for _ in range(1_000):
        client.transact()
    world.scheduler.advance(2 * PASS_DELAY_MS)
    assert store.count(keys.TXNS) == 1_002
    assert cost_of_waiting() < 1.3 * with_one
    commit()
    world.scheduler.advance(4 * PASS_DELAY_MS)
    assert store.count(keys.TXNS) == store.count(keys.PENDING_OFFSETS) == 0


def test_resolution_passes_stay_short_under_load() -> None:
    client = Client(4)
    for _ in range(300):
        client.transact()
        assert client.world.node.store.count(keys.TXNS) < 2 * PASS_TRANSACTIONS


def test_consecutive_commits_cause_no_extra_metadata_flush() -> None:
    client = Client(1)
    store = client.world.node.store
    before = store.stats().flushes
    for _ in range(100):
        client.transact()
        client.world.scheduler.advance(30)
    assert store.stats().flushes - before == 100
    client.world.scheduler.advance(1_000)
    assert store.durable_lsn == store.lsn


@pytest.mark.parametrize("name", OPERATIONS)
def test_a_request_leaves_nothing_to_the_garbage_collector(name: str) -> None:
    operation = OPERATIONS[name]()
    operation()
    gc.collect()
    gc.disable()
    try:
        for _ in range(100):
            operation()
        assert gc.collect() < 100
    finally:
        gc.enable()
