"""A range replica in its Raft group, driven one message at a time."""

from __future__ import annotations

from types import SimpleNamespace
from typing import Any

from broker.replicas.raft.range_group import RangeGroup
from raftish.core.config import Config
from raftish.core.entries import Entry, HardState, Kind
from raftish.core.membership import Membership
from raftish.core.messages import AppendRequest, CatchUpResponse, Heartbeat
from raftish.host.host import Host
from tests.support.file_log import FileHardStates
from tests.support.sim.disk import SimDisk
from tests.support.sim.loop import SimScheduler
from tests.unit.storage.replica_model import FOLDER, batch_entry, create, open_one

GROUP = 16
FOLLOWER, LEADER, TERM = 1, 2, 1


def test_suspect_mark_is_not_cleared_while_a_killed_process_would_lose_the_entries() -> None:
    scheduler = SimScheduler()
    disk = SimDisk(scheduler, flush_delay_ms=1.0)
    range_ = RangeGroup(FOLLOWER, create(disk, scheduler))
    hard_states = FileHardStates(disk, scheduler, "hard-states")
    network: Any = SimpleNamespace(send=lambda *_: None, send_beats=lambda *_: None)
    host = Host(FOLLOWER, Config(), scheduler, hard_states, network, lambda: 0.5)
    suspect = HardState(TERM, None).marked_suspect()
    range_.group = host.add(GROUP, range_, suspect, [(0, Membership(frozenset({1, 2, 3})))], range_)
    disk.write_delay_ms = lambda path: 1_000 * path.startswith(FOLDER)

    entry = Entry(TERM, 1, Kind.NORMAL, batch_entry(TERM, 1, 0, 0).payload)
    for message in (
        CatchUpResponse(LEADER, FOLLOWER, TERM, suspect.incarnation, 1),
        AppendRequest(LEADER, FOLLOWER, TERM, 0, 0, 0, (entry,)),
        Heartbeat(LEADER, FOLLOWER, TERM, 1, 0),
    ):
        host.received(GROUP, message)
        scheduler.advance(10)

    scheduler = SimScheduler()
    disk = disk.kill(scheduler)
    assert not FileHardStates(disk, scheduler, "hard-states").found[GROUP].suspect
    assert open_one(disk, scheduler).last_index == 1
