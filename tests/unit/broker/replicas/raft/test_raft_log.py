"""The file-backed Raft log: appends survive, truncated entries never return, and damage differs from a torn tail."""

from __future__ import annotations

import random

import pytest

from broker.replicas.raft.raft_log import MARK, CorruptRaftLog, FileLog
from raftish.core import membership
from raftish.core.entries import Entry, Kind
from raftish.core.membership import Membership
from tests.support.sim.disk import SimDisk
from tests.support.sim.loop import SimScheduler


def entry(term, index, size=100):
    return Entry(term, index, Kind.NORMAL, bytes([index % 251]) * size)


class Rig:
    def __init__(self, part_bytes=4096):
        self.scheduler = SimScheduler()
        self.disk = SimDisk(self.scheduler, flush_delay_ms=1.0)
        self.part_bytes = part_bytes
        self.log = self.open()

    def open(self):
        return FileLog(self.disk, self.scheduler, "log", part_bytes=self.part_bytes)

    def flush(self):
        told = []
        self.log.when_all_durable(told.append)
        self.scheduler.run_until(lambda: bool(told))
        assert told == [None]

    def power_cut(self, seed, keep="random"):
        self.scheduler = SimScheduler()
        self.disk = self.disk.crash(seed, keep=keep, scheduler=self.scheduler)
        self.log = self.open()

    def all(self, max_bytes=1000):
        found = []
        while len(found) < self.log.last_index - self.log.first_index + 1:
            first = self.log.first_index + len(found)
            found += self.log.entries(first, self.log.last_index, max_bytes)
        return found


def test_reads_respect_the_byte_limit():
    rig = Rig()
    wanted = [entry(1 + index // 30, index) for index in range(1, 101)]
    for entry_ in wanted:
        rig.log.write(None, [entry_])
    assert len(rig.disk.list("log")) > 2
    assert rig.all() == wanted
    assert len(rig.log.entries(1, 100, 1)) == 1, "at least one entry is returned"
    assert 2 <= len(rig.log.entries(1, 100, 500)) <= 5
    assert rig.log.entries(3, 4, 1 << 20) == wanted[2:4]
    assert [rig.log.term_at(index) for index in (0, 1, 30, 100, 101)] == [0, 1, 2, 4, None]
    rig.flush()
    rig.power_cut(1, keep="none")
    assert rig.all() == wanted


@pytest.mark.parametrize("seed", range(30))
def test_power_cuts_keep_flushed_entries_and_no_truncated_ones(seed):
    rng = random.Random(seed)
    rig = Rig()
    expected: list[Entry] = []
    durable = 0
    term = 1
    for _ in range(40):
        action = rng.random()
        if action < 0.5:
            new = [entry(term, len(expected) + 1 + n, rng.randrange(600)) for n in range(rng.randrange(1, 5))]
            rig.log.write(None, new)
            expected += new
        elif action < 0.65 and expected:
            term += 1
            first = rng.randrange(max(1, len(expected) - 10), len(expected) + 1)
            new = [entry(term, first, rng.randrange(600))]
            rig.log.write(first, new)
            expected[first - 1 :] = new
            durable = min(durable, first - 1)
        elif action < 0.9:
            rig.flush()
            durable = len(expected)
        else:
            rig.power_cut(rng.random())
            found = rig.all()
            assert durable <= len(found) <= len(expected)
            assert found == expected[: len(found)]
            expected, durable = found, len(found)
    assert rig.all() == expected


def test_what_a_checkpoint_covers_is_dropped_by_whole_files():
    rig = Rig()
    rig.log.write(None, [entry(1, 1)])
    for index in range(2, 101):
        rig.log.write(None, [entry(2, index)])
    rig.log.trim(60, keep_bytes=1 << 20)
    assert rig.log.first_index == 1, "these entries are retained for lagging nodes"
    rig.log.trim(60, keep_bytes=0)
    first = rig.log.first_index
    assert 30 < first <= 61
    assert rig.log.term_at(first - 1) == 2
    assert rig.log.term_at(first - 2) is None
    rig.flush()
    rig.power_cut(1, keep="none")
    assert (rig.log.first_index, rig.log.last_index) == (first, 100)
    rig.log.restart_at(500, 7)
    assert (rig.log.first_index, rig.log.last_index, rig.log.term_at(500)) == (501, 500, 7)
    rig.log.write(None, [entry(8, 501)])
    assert rig.all() == [entry(8, 501)]


def test_damage_that_is_no_torn_tail_is_refused():
    rig = Rig()
    for index in range(1, 101):
        rig.log.write(None, [entry(1, index)])
    rig.flush()
    names = rig.disk.list("log")
    rig.disk.overwrite(f"log/{names[0]}", 500, b"damage")
    with pytest.raises(CorruptRaftLog):
        rig.open()


def test_membership_changes_survive_a_restart():
    rig = Rig()
    members = [Membership(frozenset({1, 2})), Membership(frozenset({1, 2}), frozenset({3}))]
    rig.log.write(None, [Entry(1, 1, Kind.MEMBERSHIP, membership.encode(members[0]))])
    rig.log.write(None, [entry(1, 2)])
    rig.log.write(None, [Entry(1, 3, Kind.MEMBERSHIP, membership.encode(members[1]))])
    rig.flush()
    for _ in range(2):
        assert rig.log.members_after(0) == [(1, members[0]), (3, members[1])]
        assert rig.log.members_after(1) == [(3, members[1])]
        rig.power_cut(1)
    rig.log.write(3, [entry(2, 3)])
    assert rig.log.members_after(0) == [(1, members[0])], "truncated entries are forgotten"
    rig.log.restart_at(9, 2)
    assert rig.log.members_after(0) == []


def damaged(rig, name, position, data):
    rig.flush()
    rig.log.close()
    rig.disk.overwrite(f"log/{name}", position, data)
    content = rig.disk.content(f"log/{name}")
    with pytest.raises(CorruptRaftLog, match=r"damaged|gone"):
        rig.open()
    assert rig.disk.content(f"log/{name}") == content, "the entries after the damage may be the only copy"


def files(rig):
    return [name for name in rig.disk.list("log") if name != MARK]


@pytest.mark.parametrize("count", [5, 100])
def test_a_damaged_header_is_not_mistaken_for_an_unfinished_file(count):
    rig = Rig()
    for index in range(1, count + 1):
        rig.log.write(None, [entry(1, index)])
    damaged(rig, files(rig)[-1], 3, b"x")


def test_a_file_under_another_name_is_refused():
    rig = Rig()
    rig.log.write(None, [entry(1, 1)])
    rig.flush()
    rig.log.close()
    rig.disk.rename(f"log/{files(rig)[0]}", f"log/{7:020d}.raft")
    with pytest.raises(CorruptRaftLog, match="file of entries from 1 on"):
        rig.open()


def test_damage_below_the_durable_watermark_is_not_a_torn_tail():
    rig = Rig(part_bytes=1 << 20)
    for index in range(1, 10):
        rig.log.write(None, [entry(1, index)])
    rig.scheduler.advance(2000)
    rig.log.write(None, [entry(1, 10)])
    rig.flush()
    rig.log.write(None, [entry(1, 11)])
    rig.flush()
    rig.log.close()
    rig.disk.overwrite(f"log/{files(rig)[0]}", 20 + 10 * 125 + 30, b"x")
    rig.log = rig.open()
    assert rig.log.last_index == 10, "of the last one nothing was noted"
    damaged(rig, files(rig)[0], 20 + 5 * 125 + 30, b"x")


def test_the_durable_watermark_never_covers_truncated_entries():
    """A truncated log opens, whichever version of the durable watermark survives the power cut."""
    for seed in range(12):
        rig = Rig(part_bytes=1 << 20)
        for index in range(1, 10):
            rig.log.write(None, [entry(1, index)])
        rig.scheduler.advance(2000)
        rig.log.write(None, [entry(1, 10)])
        rig.flush()
        rig.log.write(5, [entry(2, 5)])
        if seed % 2:
            rig.flush()
        rig.power_cut(seed)
        assert 4 <= rig.log.last_index <= 5
        rig.log.restart_at(2, 1)
        rig.power_cut(seed)
        assert rig.log.last_index == 2


def test_a_flush_completes_when_the_watermark_cannot_be_written():
    rig = Rig()
    rig.disk.fail("write", MARK)
    rig.log.write(None, [entry(1, 1)])
    rig.flush()
    rig.power_cut(0, keep="none")
    assert rig.all() == [entry(1, 1)]


def test_a_flush_from_before_a_truncation_does_not_cover_the_entries_after_it():
    rig = Rig()
    rig.log.write(None, [entry(1, 1), entry(1, 2), entry(1, 3)])
    rig.log.when_all_durable(lambda error: None)
    rig.log.write(2, [entry(2, 2)])
    rig.flush()
    rig.power_cut(0, keep="none")
    assert rig.all() == [entry(1, 1), entry(2, 2)]


def test_the_durable_watermark_does_not_cover_a_failed_write():
    rig = Rig()
    rig.scheduler.advance(2000)
    rig.log.write(None, [entry(1, 1)])
    rig.log.when_all_durable(lambda error: None)
    rig.disk.fail("write", ".raft")
    with pytest.raises(OSError, match=r"\.raft"):
        rig.log.write(None, [entry(1, 2)])
    rig.flush()
    rig.power_cut(0, keep="all")
    assert rig.all() == [entry(1, 1)]


def test_entries_whose_flush_failed_are_durable_after_the_next_start():
    rig = Rig()
    rig.log.write(None, [entry(1, 1)])
    rig.disk.fail("flush", ".raft")
    told = []
    rig.log.when_all_durable(told.append)
    rig.scheduler.run_until(lambda: bool(told))
    assert isinstance(told[0], OSError)
    rig.log = rig.open()
    rig.log.write(None, [entry(1, 2)])
    rig.flush()
    rig.power_cut(0, keep="none")
    assert rig.all() == [entry(1, 1), entry(1, 2)]
