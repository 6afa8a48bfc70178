"""The file that holds the generations of a node and of its peers."""

from __future__ import annotations

import pytest

from broker.metadata.data_directory import make_dir_durable
from broker.peers.membership import GenerationReport
from broker.replicas.raft.generations import Generations
from tests.support.sim.disk import SimDisk
from tests.support.sim.loop import SimScheduler

PROCESS = 1 << 50


def test_a_node_that_has_met_many_peers_keeps_its_generation_and_those_of_the_current_ones():
    scheduler = SimScheduler()
    disk = SimDisk(scheduler)
    make_dir_durable(disk, "raft")
    first = Generations(1, disk, scheduler, PROCESS, is_new=True, on_stale=pytest.fail)
    for passing in range(1000, 1400):
        for peer in (2, passing):
            first.on_report(peer, GenerationReport(PROCESS + peer, 0, 7, {}))
        first.tick()
        scheduler.run_until_idle()

    second = Generations(1, disk, scheduler, PROCESS + 1, is_new=False, on_stale=pytest.fail)
    second.on_report(3, GenerationReport(PROCESS + 3, 0, 1, {1: (PROCESS, first.report().current)}))
    assert second.report().peers.keys() >= {2, *range(1200, 1400)}
