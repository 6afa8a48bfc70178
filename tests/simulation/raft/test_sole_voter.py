"""A range shrinks to one member and grows to three again and again, under load, power cuts and partitions.

A leader that is alone bypasses the outputs that `Checker` watches. These runs therefore judge what clients see:
acknowledged batches stay at their offsets, readable bytes never change, and all replicas end with the same log.
"""

from __future__ import annotations

from collections import Counter
from contextlib import suppress
from unittest.mock import Mock, patch

import pytest

from raftish.core.membership import Change, ChangeRefused, Step
from raftish.core.raft import NotLeader, NotNow, Raft
from raftish.host.group import GroupFailed
from tests.simulation.raft.checker import Checker, Violation
from tests.simulation.raft.ranges import RangeSimulation
from tests.support.campaigns import campaign_size

SEEDS = campaign_size("SEALOG_RANGE_SEEDS", 12, soak=80)


class ResizingSimulation(RangeSimulation):
    def __init__(self, seed):
        super().__init__(seed)
        self.checker = Mock(spec=Checker)
        self.shrinks = True
        self._resize()

    def _watch(self, node, raft):
        extend = raft.log.extend

        def counted(count):
            self.counts["written alone"] += count
            extend(count)

        raft.log.extend = counted

    def _recovered(self, node, replica, hard_state):
        pass

    def _change(self, node):
        pass

    def _fault(self):
        # A change needs a leader that lasts, so faults come later than in `RangeSimulation`.
        self.at(self.rng.random() * 500, super()._fault)

    def halt(self, node):
        if self.faulty and node in self.members:
            self.counts["sole voter crashed"] += self.members[node].raft.membership.voters == {node}
        super().halt(node)

    def _resize(self):
        self.at(self.rng.random() * 12, self._resize)
        for node in self.leaders():
            if self.is_running(node.name) and (change := self._next_change(node)):
                was_alone = node.raft.is_alone
                if was_alone and self.faulty and self.rng.random() < 0.2:
                    self.at(self.rng.random() * 4, self._cut_briefly, node)
                with suppress(NotLeader, NotNow, ChangeRefused, GroupFailed):
                    node.range.group.change_members(change)
                    self.counts["grown"] += was_alone

    def _cut_briefly(self, node):
        self.crash_briefly(node.name, 0, power_cut=True)

    def _next_change(self, node):
        members = node.raft.membership
        others = [name for name in members if name != node.name]
        absent = [name for name in self.names if name not in members]
        if not self.faulty or (not others and self.rng.random() < 0.25):
            self.shrinks = False
        elif len(members.voters) > 1 and self.rng.random() < 0.5:
            self.shrinks = True
        if self.shrinks:
            return Change(Step.REMOVE, self.rng.choice(others)) if others else None
        if members.learners:
            return Change(Step.PROMOTE, min(members.learners))
        return Change(Step.ADD_LEARNER, self.rng.choice(absent)) if absent else None

    def is_whole(self):
        return super().is_whole() and len(self.leaders()[0].raft.membership.voters) == len(self.names)

    def committed_entries(self):
        logs = [self._as_found(node, node.replica) for node in self.members.values()]
        return logs[0]


def test_nothing_acknowledged_is_lost_while_a_group_shrinks_to_one_and_grows() -> None:
    counts: Counter[str] = Counter()
    for seed in range(SEEDS):
        world = ResizingSimulation(seed)
        try:
            world.live_through(1200)
        except BaseException as error:
            raise AssertionError(f"seed {seed}: {error}") from error
        counts += world.counts
    print(counts)
    assert counts["grown"] > 2 * SEEDS
    assert counts["written alone"] > 20 * SEEDS
    assert counts["sole voter crashed"] > SEEDS // 4


class IsolatingSimulation(ResizingSimulation):
    """Shrinks once, grows to three voters, and then cuts the leader off. Nothing else goes wrong."""

    def _ignored(self, *args):
        pass

    _fault = _links = _cut_briefly = _ignored

    def _next_change(self, node):
        if self.counts["grown"]:
            self.shrinks = False
            if len(node.raft.membership.voters) == len(self.names):
                all_know = all(
                    one.raft.membership == node.raft.membership and one.raft.memberships.index
                    for one in self.members.values()
                )
                if all_know and "isolated" not in self.counts:
                    self.counts["isolated"] = 1
                    self.at(50, self.cut.update, [(node.name, other) for other in self.names])
                return None
        change = super()._next_change(node)
        return None if self.counts["grown"] and self.shrinks else change


def isolate_the_leader_after_growing() -> None:
    world = IsolatingSimulation(1)
    world.live_through(1200)
    assert "isolated" in world.counts


def test_a_leader_that_was_alone_needs_a_majority_after_growing() -> None:
    isolate_the_leader_after_growing()


def test_a_leader_that_stays_alone_after_growing_is_found() -> None:
    change_members = Raft.change_members

    def stays_alone(self, change, now_ms):
        was_alone = self.is_alone
        proposed = change_members(self, change, now_ms)
        self.is_alone = was_alone
        return proposed

    with patch.object(Raft, "change_members", stays_alone), pytest.raises(Violation):
        isolate_the_leader_after_growing()
