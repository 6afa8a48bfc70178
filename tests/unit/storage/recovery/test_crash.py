"""Power cuts and kills at every point lose no acknowledged data and expose no torn writes.

The auditor in tests/unit/storage/range_model.py does the checking.
"""

from __future__ import annotations

import contextlib
import dataclasses
import random
from collections.abc import Callable

import pytest

from storage.segment.format import segment_name
from tests.support.campaigns import sized
from tests.support.sim.disk import PowerCut
from tests.unit.storage.range_model import DIRECTORY, SMALL, Crashes, Owner

LIVES = 5


@pytest.mark.parametrize("block", range(sized(2, soak=5)))
def test_log_survives_many_crashes(block: int) -> None:
    met = Crashes()
    for seed in range(block * 16, block * 16 + 16):
        rng = random.Random(seed)
        # Slow flushes keep a roll open for long. Fast ones make more data durable.
        owner = Owner(seed=seed, max_flush_ms=rng.choice((0.0, 4.0, 40.0)))
        owner.create()
        for _ in range(LIVES):
            owner.disk.stop_after(rng.choice((rng.randint(1, 60), rng.randint(1, 250))))
            with contextlib.suppress(PowerCut):
                for _ in range(70):
                    owner.random_step()
            killed = rng.random() < 0.3
            if killed:
                owner.kill()
            else:
                owner.power_cut(rng.randrange(1 << 30))
            interruptions = 0 if killed else rng.choice((0, 0, 1, 2))
            owner.recover(killed=killed, interruptions=interruptions, seed=rng.randrange(1 << 30))
            met.count(owner.report)
        assert not owner.failures
    assert met.entries
    assert met.cuts
    assert met.checkpoints
    assert met.orphans


def test_clean_restarts_lose_nothing_and_scan_little() -> None:
    owner = Owner(seed=5)
    owner.create()
    for _ in range(6):
        for _ in range(60):
            owner.random_step()
        owner.scheduler.advance(300)
        appended = owner.log.end_offsets()
        owner.log.close()
        owner.power_cut(1, keep="all")
        owner.recover()
        assert owner.log.end_offsets() == appended
        assert not owner.report.cuts
        # A close leaves at most this much to scan, here in entries of 100 bytes or more.
        assert owner.report.bytes_scanned <= SMALL.close_checkpoint_bytes


# A scripted workload with several partitions and producers, a roll with its seal, and a checkpoint.


def scripted_life(owner: Owner) -> None:
    owner.create()
    for number in range(30):
        appended = owner.append(number % 3, b"x" * 60, b"%d" % number, producer_id=7)
        if number % 4 == 0:
            owner.wait_durable(number % 3, appended)
        if number % 3 == 0:
            owner.scheduler.advance(2)
    owner.scheduler.advance(100)


SCRIPT = dataclasses.replace(SMALL, checkpoint_bytes=1200, segment_bytes=3500)


def changes_of(script: Callable[[Owner], None], owner: Owner) -> int:
    script(owner)
    return owner.disk.changes


def test_scripted_workload_covers_all_cases() -> None:
    owner = Owner(seed=1, config=SCRIPT)
    scripted_life(owner)
    assert len(owner.log.segments) == 2
    assert owner.sealed
    assert owner.disk.flushes[f"{DIRECTORY}/{segment_name(1)[:-4]}.ckpt.tmp"] == 1
    assert owner.promised == [log.end_offset for log in map(owner.log.partition, range(3))]


@pytest.mark.parametrize("part", range(4))
def test_power_cut_at_every_change(part: int) -> None:
    """Cut the power at each disk change, and try several outcomes for the unflushed data."""
    total = changes_of(scripted_life, Owner(seed=1, config=SCRIPT))
    assert total > 60
    for cut in range(1 + part, total + 1, 4):
        stopped = Owner(seed=1, config=SCRIPT)
        stopped.disk.stop_after(cut)
        with pytest.raises(PowerCut):
            scripted_life(stopped)
        if stopped.log is None:
            continue  # the range did not exist yet
        for seed, keep in enumerate(("none", "all", "random", "random", "sectors", "sectors", "sectors")):
            owner = stopped.fork(seed)
            owner.power_cut(cut * 31 + seed, keep=keep)
            owner.recover()
            # The recovered log keeps working.
            appended = owner.append(1, b"next", producer_id=7)
            owner.wait_durable(1, appended)
            owner.scheduler.advance(100)
            assert owner.promised[1] == appended.last_offset + 1


@pytest.mark.parametrize("part", range(2))
def test_kill_at_every_change(part: int) -> None:
    total = changes_of(scripted_life, Owner(seed=1, config=SCRIPT))
    for cut in range(1 + part, total + 1, 2):
        owner = Owner(seed=1, config=SCRIPT)
        owner.disk.stop_after(cut)
        with pytest.raises(PowerCut):
            scripted_life(owner)
        if owner.log is None:
            continue
        owner.kill()
        owner.recover(killed=True)
        # Recovery flushed everything, so a power cut right after it loses nothing more.
        ends = owner.log.end_offsets()
        owner.power_cut(cut, keep="none")
        owner.recover()
        assert owner.log.end_offsets() == ends


# A roll, with a parent whose footer is larger than a sector and a child whose entries are acknowledged meanwhile.


def drained_roll(owner: Owner) -> None:
    owner.create()
    for number in range(60):
        owner.append(number % 3, b"x" * 40, producer_id=number)
    owner.scheduler.run_until(lambda: owner.log.active.segment_id == 2)
    owner.scheduler.run_until(lambda: owner.log.segments[0].durable_end == owner.log.segments[0].end)


def append_durably(owner: Owner, number: int) -> None:
    appended = owner.append(number % 3, b"x" * 40, producer_id=number)
    owner.wait_durable(number % 3, appended)
    owner.scheduler.run_ready()


def seal_beside_appends(owner: Owner) -> None:
    drained_roll(owner)
    parent = f"{DIRECTORY}/{segment_name(1)}"
    owner.disk.flush_delay_ms = lambda path: 3.0 if path == parent else 0.0
    number = 0
    while not owner.sealed:
        append_durably(owner, number)
        owner.scheduler.advance(1)
        number += 1


def test_power_cut_at_every_change_of_a_seal() -> None:
    """An unfinished footer is never mistaken for damage or for a finished footer."""
    owner = Owner(seed=3, max_flush_ms=0.0)
    drained_roll(owner)
    first = owner.disk.changes
    total = changes_of(seal_beside_appends, Owner(seed=3, max_flush_ms=0.0))
    assert total > first + 20
    for cut in range(first + 1, total + 1):
        stopped = Owner(seed=3, max_flush_ms=0.0)
        stopped.disk.stop_after(cut)
        with pytest.raises(PowerCut):
            seal_beside_appends(stopped)
        for seed in range(sized(6, soak=24)):
            owner = stopped.fork(seed)
            owner.power_cut(seed, keep="sectors" if seed else "all")
            owner.recover()
            assert not [found for found in owner.report.cuts if found.path.endswith(segment_name(1))]


# A crash at which the parent's last entries are lost and the child's are not.


def torn_roll(owner: Owner, *, lose_parent: bool) -> None:
    owner.create()
    parent = f"{DIRECTORY}/{segment_name(1)}"
    for number in range(10):
        owner.append(number % 3, b"x" * 100)
    owner.scheduler.run_until_idle()
    # From here on the parent's flush never completes.
    owner.disk.flush_delay_ms = lambda path: 1e6 if path == parent else 0.0
    owner.append(0, b"the parent's last")
    assert owner.log.roll()
    owner.append(1, b"in the child")
    owner.append(0, b"continues what is lost")
    owner.scheduler.run_ready()
    owner.append(1, b"behind the gap")
    owner.scheduler.run_ready()

    def keep(path: str) -> str:
        return "none" if lose_parent and path == parent else "all"

    owner.disk = owner.disk.crash(0, keep=keep)
    owner._end_of_life(owner.disk)


def test_child_is_removed_where_the_parent_lost_its_tail() -> None:
    owner = Owner(seed=3, max_flush_ms=0.0)
    torn_roll(owner, lose_parent=True)
    appended = [len(batches) for batches in owner.batches]
    owner.recover()
    assert owner.report.orphans_removed == [segment_name(2)]
    # Lost: the parent's last entry of partition 0, the roll, and everything after it.
    assert [before - len(after) for before, after in zip(appended, owner.batches, strict=True)] == [2, 2, 0]


def test_child_stays_where_the_parent_kept_its_tail() -> None:
    owner = Owner(seed=3, max_flush_ms=0.0)
    torn_roll(owner, lose_parent=False)
    appended = [len(batches) for batches in owner.batches]
    owner.recover()
    assert not owner.report.cuts
    assert [len(batches) for batches in owner.batches] == appended


def lost_tail(owner: Owner) -> None:
    torn_roll(owner, lose_parent=True)


def kept_tail(owner: Owner) -> None:
    torn_roll(owner, lose_parent=False)


def unsealed_parent(owner: Owner) -> None:
    """Cut the power while the parent's end mark is unflushed. The parent's and child's entries are durable."""
    drained_roll(owner)
    parent = f"{DIRECTORY}/{segment_name(1)}"
    owner.disk.flush_delay_ms = lambda path: 1e6 if path == parent else 0.0
    for number in range(4):
        append_durably(owner, number)
    assert owner.log.active.durable_end == owner.log.active.end
    owner._end_of_life(owner.disk.crash(0, keep="none"))


def unfinished_footer(owner: Owner) -> None:
    """Cut the power when the footer's body is written but its trailer is not."""
    drained_roll(owner)
    parent = f"{DIRECTORY}/{segment_name(1)}"
    owner.scheduler.run_until(lambda: owner.log.writer._sealer.state == "WRITING")
    owner.disk.flush_delay_ms = lambda path: 1e6 if path == parent else 0.0
    for number in range(4):
        append_durably(owner, number)
    assert owner.log.writer._sealer.state == "SEALING"
    owner._end_of_life(owner.disk.crash(0, keep="all"))


@pytest.mark.parametrize("script", [lost_tail, kept_tail, unsealed_parent, unfinished_footer])
def test_power_cut_at_every_change_of_a_recovery(script: Callable[[Owner], None]) -> None:
    """After an interruption of recovery, or of the sealing that follows it, the log reaches the same state."""

    def recover_and_seal(owner: Owner) -> None:
        owner.disk.flush_delay_ms = 0.0
        owner.open()
        owner.scheduler.run_until_idle()

    owner = Owner(seed=3, max_flush_ms=0.0)
    script(owner)
    recover_and_seal(owner)
    ends, total = owner.log.end_offsets(), owner.disk.changes
    assert [one.state for one in owner.log.segments[:-1]] == ([] if script is lost_tail else ["SEALED"])
    for cut in range(1, total + 1):
        stopped = Owner(seed=3, max_flush_ms=0.0)
        script(stopped)
        stopped.disk.stop_after(cut)
        with pytest.raises(PowerCut):
            recover_and_seal(stopped)
        for seed in range(sized(10, soak=64)):
            owner = stopped.fork(seed)
            owner.power_cut(seed, keep=("none", "all")[seed] if seed < 2 else "sectors")
            owner.recover()
            assert owner.log.end_offsets() == ends
            if seed % 8 == 0:
                # Cut the power again at once: everything that recovery kept must be durable.
                owner.power_cut(seed, keep="none")
                owner.recover()
                assert owner.log.end_offsets() == ends
