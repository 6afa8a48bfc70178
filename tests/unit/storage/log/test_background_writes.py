"""A write that fails in a thread must fail the log before later entries go to another segment."""

from __future__ import annotations

import pytest

from storage.segment.numbering import NORMAL, Entry
from storage.segment.payloads import Roll, encode_roll
from tests.support.sim.disk import SimDisk
from tests.support.sim.loop import SimScheduler
from tests.unit.storage.range_model import quick_owner
from tests.unit.storage.replica_model import batch_entry, create


def fail_next_write_in_background(disk: SimDisk, path: str) -> None:
    disk.write_delay_ms = lambda written: 1_000 * (written == path)
    disk.fail("write", path)


@pytest.mark.parametrize("retires", [False, True])
def test_roll_does_not_leave_a_failed_write_behind(retires: bool) -> None:
    owner = quick_owner()
    fail_next_write_in_background(owner.disk, owner.log.active.path)
    owner.append(0, b"lost")
    assert not owner.log.roll(retires=retires)
    results: list[Exception | None] = []
    owner.log.when_written(results.append)
    owner.scheduler.run_ready()
    assert results == [owner.log.failure] != [None]
    assert owner.log.chain.as_parent() is None
    assert not owner.log.active.entries


def test_roll_entry_does_not_leave_a_failed_write_behind() -> None:
    scheduler = SimScheduler()
    disk = SimDisk(scheduler)
    replica = create(disk, scheduler)
    fail_next_write_in_background(disk, replica.active.path)
    roll = Entry(1, 2, NORMAL, encode_roll(Roll(2, 5)))
    # Otherwise the replica would tell its leader that it has written all three entries.
    with pytest.raises(OSError, match="Input/output error"):
        replica.write(None, [batch_entry(1, 1, 0, 0), roll, batch_entry(1, 3, 0, 1)])
    assert (replica.state, len(replica.segments)) == ("FAILED", 1)
