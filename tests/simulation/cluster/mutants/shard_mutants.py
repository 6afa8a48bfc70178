"""Planted faults in the log and the lifecycle of the coordinator shards."""

from __future__ import annotations

from unittest.mock import patch

from broker.coordinator import trimming
from raftish.tasks import sleep
from tests.support.fault_points import fault_point


def loads_before_it_has_committed():
    async def mutant(self):
        return

    return patch.object(*fault_point("shard.await-own-commit"), mutant)


def answers_without_confirming_its_leadership():
    return patch.object(
        *fault_point("shard.confirm-leadership"), lambda self, lsn, barriers, done: done(None)
    )


def confirms_a_range_that_was_split():
    return patch.object(*fault_point("shard.barrier-during-split"), lambda self: False)


def appends_after_a_lost_record():
    return patch.object(*fault_point("shard.journal-is-intact"), lambda self: self.failure is None)


def moves_the_log_start_before_the_copy_is_complete():
    copy = fault_point("shard.copy-live-records").function

    async def mutant(self):
        await sleep(self._tasks, trimming.PAUSE_MS)
        self._journal.log_start = self._journal.end_offset
        return await copy(self)

    return patch.object(*fault_point("shard.copy-live-records"), mutant)
