"""Crashes the store at every disk operation, with unflushed data kept, lost or torn.

Recovery must yield the state after some batch, including every batch that was acknowledged as durable.
"""

from __future__ import annotations

import random

import pytest

from storage.segment.format import CorruptLog
from tests.support.campaigns import sized
from tests.support.sim.disk import PowerCut
from tests.unit.txn.store.metastore_model import Pair, random_ops
from txn.store import Put

BATCHES = 80
STRIDE = sized(5, soak=1)
"""The default run takes every third crash point of the variations on the first test."""


def serve(pair: Pair, seed: int) -> None:
    """Run a workload with waits, pauses and a clean restart."""
    rng = random.Random(seed)
    pair.open()
    for number in range(BATCHES):
        lsn = pair.apply(random_ops(rng, pair.model))
        if rng.random() < 0.4:
            pair.wait_durable(lsn)
        choice = rng.random()
        if choice < 0.4:
            pair.scheduler.run_iteration()
        elif choice < 0.7:
            pair.scheduler.advance(rng.choice([1, 4, 30, 80]))
        if number == BATCHES // 2:
            pair.restart()


def count_changes(seed: int) -> int:
    pair = Pair(seed)
    serve(pair, seed)
    assert pair.group.log.first_index > 1, "the log was never trimmed"
    return pair.disk.changes


def apply_more_batches(pair: Pair, seed: int) -> None:
    """Check that the recovered store accepts batches and survives a clean restart."""
    rng = random.Random(seed)
    for _ in range(3):
        pair.wait_durable(pair.apply(random_ops(rng, pair.model)))
        pair.scheduler.advance(5)
    pair.restart()
    pair.crash(seed, keep="none")
    pair.open()


@pytest.mark.parametrize("part", range(sized(1, soak=4)))
def test_power_cut_at_every_disk_operation(part: int) -> None:
    seed = part
    for at in range(1, count_changes(seed) + 1):
        pair = Pair(seed)
        pair.disk.stop_after(at)
        with pytest.raises(PowerCut):
            serve(pair, seed)
        pair.crash(at * 7 + part)
        pair.open()
        if at % 3 == 0:
            apply_more_batches(pair, at)


@pytest.mark.parametrize("keep", ["none", "all", "prefix", "sectors"])
def test_power_cut_with_one_kind_of_loss(keep: str) -> None:
    seed = 9
    for at in range(1, count_changes(seed) + 1, 2 * STRIDE):
        pair = Pair(seed)
        pair.disk.stop_after(at)
        with pytest.raises(PowerCut):
            serve(pair, seed)
        pair.crash(at, keep=keep)
        pair.open()


@pytest.mark.parametrize("killed", [False, True], ids=["after a power cut", "after a kill"])
def test_a_power_cut_at_every_operation_of_the_recovery(killed: bool) -> None:
    seed = 5
    recoveries = 0
    for at in range(1, count_changes(seed) + 1, 7 * STRIDE):
        for second in range(1, 40):
            pair = Pair(seed)
            pair.disk.stop_after(at)
            with pytest.raises(PowerCut):
                serve(pair, seed)
            if killed:
                pair.kill()
            else:
                pair.crash(at)
            pair.disk.stop_after(second)
            try:
                pair.open()
            except PowerCut:
                pair.crash(at + second)
                pair.open()
                recoveries += 1
            else:
                break
    assert recoveries > 100 // STRIDE


def test_a_killed_process_loses_nothing_durable_not_even_to_a_later_power_cut() -> None:
    """Recovery flushes what the killed process wrote and renamed before it relies on it."""
    seed = 6
    for at in range(1, count_changes(seed) + 1, STRIDE):
        pair = Pair(seed)
        pair.disk.stop_after(at)
        with pytest.raises(PowerCut):
            serve(pair, seed)
        pair.kill()
        pair.open()
        pair.wait_durable(pair.apply([Put("/more", at)]))
        pair.scheduler.advance(4)
        assert pair.durable_lsn == pair.model.lsn
        pair.crash(at, keep="none")
        pair.open()


def test_a_log_that_lacks_a_segment_that_no_snapshot_replaces_is_refused() -> None:
    """The snapshot in the second sealed segment was interrupted, so the first one is still needed."""
    pair = Pair()
    pair.open()
    pair.apply([Put(f"/{number}", number) for number in range(30)])
    pair.group.snapshot()
    pair.scheduler.run_until(
        lambda: pair.group.log.replica.active.entries and len(pair.group.log.replica.segments) > 1
    )
    pair.kill()
    pair.open()
    pair.group.snapshot()
    pair.scheduler.advance(200)
    pair.restart()
    oldest, _, _ = pair.group.log.replica.segments
    pair.kill()
    pair.disk.remove(oldest.path)
    with pytest.raises(CorruptLog, match="no snapshot replaces it"):
        pair.open()


def test_a_nearly_full_disk_postpones_the_roll(monkeypatch: pytest.MonkeyPatch) -> None:
    pair = Pair()
    pair.open()
    for free_bytes, segments in ((1000, 1), (1 << 30, 2)):
        monkeypatch.setattr(pair.disk, "space", lambda free=free_bytes: (1 << 30, free))
        pair.apply([Put("/a", "x" * 2000)])
        pair.scheduler.advance(100)
        assert len(pair.group.log.replica.segments) == segments
