"""A write that fails in a thread must fail the log before later entries go to another segment."""

from __future__ import annotations

from types import SimpleNamespace
from typing import Any

import pytest

from storage.log.split_merge import SplitMerge
from storage.segment.layout import RangeHooks
from storage.segment.numbering import NORMAL, Entry
from storage.segment.payloads import Roll, encode_roll
from tests.support.sim.disk import SimDisk
from tests.support.sim.loop import SimScheduler
from tests.unit.storage.range_model import fill, hand_owner
from tests.unit.storage.replica_model import batch_entry, create


def fail_next_write_in_background(disk: SimDisk, path: str) -> None:
    disk.write_delay_ms = lambda written: 1_000 * (written == path)
    disk.fail("write", path)


def test_roll_does_not_leave_a_failed_write_behind() -> None:
    owner = hand_owner()
    fill(owner, lambda: bool(owner.asked))
    owner.scheduler.run_ready()
    parent = owner.log.active
    fail_next_write_in_background(owner.disk, parent.path)
    owner.append(0, b"lost")
    owner.answer()
    results: list[Exception | None] = []
    owner.log.when_written(results.append)
    owner.scheduler.run_ready()
    assert results == [owner.log.failure] != [None]
    assert owner.log.active is parent


def test_split_does_not_leave_a_failed_write_behind() -> None:
    owner = hand_owner()
    log = owner.log
    publishing: list[Any] = []
    abandoned: list[Exception] = []
    layout: Any = SimpleNamespace(
        publish=lambda event, done: publishing.append(done),
        switched=lambda children: pytest.fail("the children continue a parent that lacks a batch"),
        abandoned=abandoned.append,
    )
    SplitMerge(
        owner.disk,
        owner.scheduler,
        layout,
        [log],
        [(0, 0), (1, 2)],
        hooks=RangeHooks(owner.allocate, owner.publish),
        config=owner.config,
        cache=owner.cache,
    ).start()
    owner.scheduler.run_until(lambda: bool(publishing))
    fail_next_write_in_background(owner.disk, log.active.path)
    owner.append(0, b"lost")
    publishing[0](None)
    assert (log.state, abandoned) == ("FAILED", [log.failure])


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
