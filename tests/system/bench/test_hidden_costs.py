"""Costs that per-operation counts miss: work that grows with history, garbage, and unnecessary flushes."""

from __future__ import annotations

import gc

import pytest

from tests.support.sim.node import SimNode
from tests.system.bench.counts import OPERATIONS, Client, count
from txn import keys


@pytest.mark.parametrize("nodes", [1, 3])
def test_finished_transactions_behind_an_open_one_cause_no_work(nodes: int) -> None:
    client = Client(1, nodes)
    world = client.world
    store, headers = world.shard_of("x").store, world.shard_of("x").coordinator.table.by_key
    commit = client.leave_open()

    def cost_of_waiting() -> int:
        # A rare periodic task may fall into one window. Work that grows with the past shows in all of them.
        return min(count(lambda: world.scheduler.advance(20)).total() for _ in range(3))

    client.transact()
    with_one = cost_of_waiting()
    for _ in range(1_000):
        client.transact()
    world.scheduler.advance(1_000)
    assert len(headers) == 1
    assert cost_of_waiting() < 1.3 * with_one
    commit()
    world.scheduler.advance(1_000)
    assert len(headers) == store.count(keys.PENDING_OFFSETS) == 0


def test_few_transactions_await_resolution_under_load() -> None:
    client = Client(4)
    headers = client.world.shard_of("x").coordinator.table.by_key
    for _ in range(300):
        client.transact()
        assert len(headers) < 300


def test_consecutive_commits_cause_no_extra_flush_of_the_shard() -> None:
    client = Client(1)
    world = client.world
    assert isinstance(world, SimNode)
    journal = world.coordinator_of("x").journal
    world.disk.flushes.clear()
    for _ in range(100):
        client.transact()
        client.world.scheduler.advance(30)
    assert sum(n for path, n in world.disk.flushes.items() if path.startswith(world.coordinator_log)) == 100
    client.world.scheduler.advance(1_000)
    assert journal.durable_lsn == journal.lsn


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
