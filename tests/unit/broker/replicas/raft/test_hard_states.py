"""The file that holds the hard states of all Raft groups: recovery after a power cut, and detection of damage."""

from __future__ import annotations

import random

import pytest

from broker.metadata.data_directory import make_dir_durable
from broker.metadata.fatal import Fatal
from broker.replicas.raft.hard_states import SECTOR_BYTES, SLOT_BYTES, HardStateTable
from raftish.core.entries import HardState
from tests.support.sim.disk import SimDisk
from tests.support.sim.loop import SimScheduler

PATH = "raft/hard-states"


def opened(disk):
    make_dir_durable(disk, "raft")
    return HardStateTable(disk, disk.scheduler, PATH)


def durable(disk, table):
    told = []
    table.when_all_durable(told.append)
    disk.scheduler.run_until(lambda: told)
    assert told == [None]


def test_hard_states_of_all_groups_survive_a_restart():
    disk = SimDisk(SimScheduler(), flush_delay_ms=1.0)
    table = opened(disk)
    assert table.is_new
    for group in (2, 16, 17):
        table.add(group, group * 10)
    table.write(16, HardState(5, 1))
    table.write(17, HardState(6, None))
    table.write(16, HardState(7, 2))
    table.remove(17)
    table.add(18, 1)
    durable(disk, table)
    found = opened(disk.crash(0, keep="none"))
    assert not found.is_new
    assert found.groups == {2: 20, 16: 160, 18: 1}
    assert found.state(2) == found.state(18) == HardState(0, None)
    assert found.state(16) == HardState(7, 2)
    assert disk.content(PATH)[2 * SLOT_BYTES :], "the slot of a removed group is reused"
    assert len(disk.content(PATH)) == 3 * SLOT_BYTES, "whole sectors are written, so the file has no holes"


def test_writes_of_many_groups_share_a_flush():
    disk = SimDisk(SimScheduler(), flush_delay_ms=1.0)
    table = opened(disk)
    for group in range(16, 66):
        table.add(group, 0)
    durable(disk, table)
    before = disk.flushes[PATH]
    for group in range(16, 66):
        table.write(group, HardState(1, 0))
    durable(disk, table)
    # The first write starts a flush, and all the others share the second.
    assert disk.flushes[PATH] <= before + 2


@pytest.mark.parametrize("seed", range(40))
def test_a_power_cut_leaves_what_was_durable_or_something_later(seed):
    """After the cut, each group has a state that was written at or after its last flush."""
    rng = random.Random(seed)
    disk = SimDisk(SimScheduler(), flush_delay_ms=1.0)
    table = opened(disk)
    since = {}
    for _ in range(60):
        group = rng.randrange(16, 20)
        states = since.setdefault(group, [None])
        if group not in table:
            table.add(group, group)
            states.append(HardState(0, None))
        elif rng.random() < 0.1:
            table.remove(group)
            states.append(None)
        else:
            now = table.state(group)
            table.write(group, HardState(now.term + 1, rng.randrange(3)))
            states.append(table.state(group))
        if rng.random() < 0.15:
            durable(disk, table)
            for kept in since.values():
                del kept[:-1]
    found = opened(disk.crash(rng.random()))
    for group, states in since.items():
        state = found.state(group) if group in found else None
        assert state in states, f"group {group} is {state}, not one of {states}"


def test_damage_is_refused():
    disk = SimDisk(SimScheduler(), flush_delay_ms=1.0)
    table = opened(disk)
    table.add(16, 0)
    for term in range(1, 4):
        table.write(16, HardState(term, 0))
    durable(disk, table)
    content = disk.content(PATH)
    for sector in (0, SECTOR_BYTES):
        for damage in (b"\1", b"\0" * 44):
            harmed = disk.crash(0, keep="none")
            position = sector + (12 if len(damage) == 1 else 0)
            assert content[position : position + len(damage)] != damage
            harmed.overwrite(PATH, position, damage)
            with pytest.raises(Fatal):
                opened(harmed)


@pytest.mark.parametrize("sector", [0, 1])
@pytest.mark.parametrize("promises", [1, 2, 3])
def test_a_zeroed_sector_is_refused_after_the_first_write(promises, sector):
    """A zeroed sector must not be mistaken for a slot that was being created during a power cut."""
    disk = SimDisk(SimScheduler(), flush_delay_ms=1.0)
    table = opened(disk)
    table.add(16, 1)
    for term in range(1, promises + 1):
        table.write(16, HardState(term, 2))
        durable(disk, table)
    table.close()
    disk.overwrite(PATH, sector * SECTOR_BYTES, bytes(SECTOR_BYTES))
    with pytest.raises(Fatal, match="has lost data"):
        opened(disk)


def test_power_cuts_during_slot_creation_leave_a_valid_file():
    for seed in range(200):
        rng = random.Random(seed)
        disk = SimDisk(SimScheduler(), flush_delay_ms=1.0)
        for group in (16, 17, 18, 17, 16):
            table = opened(disk)
            if group not in table:
                table.add(group, 1)
            if rng.random() < 0.5:
                durable(disk, table)
                table.write(group, HardState(3, 1))
            disk = disk.crash(rng.random(), scheduler=SimScheduler())
            before = disk.content(PATH)
            HardStateTable(disk, disk.scheduler, PATH, readonly=True)
            assert disk.content(PATH) == before
        opened(disk)


def test_a_vote_whose_flush_failed_is_durable_after_the_next_start():
    disk = SimDisk(SimScheduler(), flush_delay_ms=1.0)
    table = opened(disk)
    table.add(16, 0)
    durable(disk, table)
    disk.fail("flush", PATH)
    table.write(16, HardState(5, 1))
    disk.scheduler.advance(10)
    assert opened(disk).state(16) == HardState(5, 1)
    assert opened(disk.crash(0, keep="none")).state(16) == HardState(5, 1)
