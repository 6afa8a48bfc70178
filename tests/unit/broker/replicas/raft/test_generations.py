"""The generations of a node and of its peers."""

from __future__ import annotations

import pytest

from broker.metadata.data_directory import HARD_STATES, make_dir_durable
from broker.peers.membership import GenerationReport
from broker.replicas.raft.generations import Generations
from broker.replicas.raft.hard_states import HardStateTable
from broker.replicas.raft.loss_record import LossRecord
from tests.support.sim.disk import SimDisk
from tests.support.sim.loop import SimScheduler

PROCESS = 1 << 50


def start(disk: SimDisk, process_id: int, *, is_new: bool) -> Generations:
    record = LossRecord(disk, process_id)
    generations = Generations(1, record, disk.scheduler, process_id, is_new=is_new, on_stale=pytest.fail)
    record.begin(HardStateTable(disk, disk.scheduler, HARD_STATES), None)
    return generations


def test_a_node_that_has_met_many_peers_keeps_its_generation_and_those_of_the_current_ones():
    scheduler = SimScheduler()
    disk = SimDisk(scheduler)
    make_dir_durable(disk, "raft")
    first = start(disk, PROCESS, is_new=True)
    for passing in range(1000, 1400):
        for peer in (2, passing):
            first.on_report(peer, GenerationReport(PROCESS + peer, 0, 7, {}))
        first.tick()
        scheduler.run_until_idle()

    second = start(disk, PROCESS + 1, is_new=False)
    second.on_report(3, GenerationReport(PROCESS + 3, 0, 1, {1: (PROCESS, first.report().current)}))
    assert second.report().peers.keys() >= {2, *range(1200, 1400)}
