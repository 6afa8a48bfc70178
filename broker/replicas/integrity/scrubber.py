"""Looks for damage in the sealed segments of this node's ranges and metadata, slowly and in the background."""

from __future__ import annotations

import errno
import logging
from contextlib import closing
from functools import partial
from typing import Final

from broker.replicas.manager import ReplicaManager
from broker.replicas.raft.metadata_group import METADATA_GROUP
from raftish.tasks import completion, sleep
from storage.io.clock import Scheduler
from storage.io.disk import ColdRead, Disk, load_ends
from storage.log.replicated.replica import RangeReplica
from storage.recovery.scrub import scrub
from storage.segment.format import CorruptLog
from storage.segment.segment_file import Segment

log = logging.getLogger("sealog")

PAUSE_MS: Final = 10_000
"""The pause after startup, and between searches for segments that are due."""


class Scrubber:
    """Verifies each sealed segment once after startup or sealing, and all of them again every `interval_ms`.

    It only sets `RangeReplica.damage`. `ReplicaRepair` acts on that.
    """

    def __init__(
        self,
        disk: Disk,
        scheduler: Scheduler,
        replica_manager: ReplicaManager,
        *,
        bytes_per_second: int,
        interval_ms: int,
    ) -> None:
        self._disk = disk
        self._scheduler = scheduler
        self._replica_manager = replica_manager
        self._bytes_per_second = bytes_per_second
        self._interval_ms = interval_ms
        self._changed = replica_manager.changes.reader()
        self._verified: dict[int, set[Segment]] = {}
        """The segments that were verified since the last full pass began, by Raft group."""

    async def run(self) -> None:
        """Run until cancelled. Between two full passes, only ranges that have changed are visited."""
        full_pass_ms = self._scheduler.monotonic_ms() + self._interval_ms
        due: set[int] = set()
        while True:
            await sleep(self._scheduler, PAUSE_MS)
            due.update(self._changed(), [METADATA_GROUP])
            if self._scheduler.monotonic_ms() >= full_pass_ms:
                full_pass_ms = self._scheduler.monotonic_ms() + self._interval_ms
                due.update(self._replica_manager.hosted)
                self._verified.clear()
            due = {group for group in sorted(due) if not await self._verify_range(group)}

    async def _verify_range(self, group: int) -> bool:
        """Verify the range's new sealed segments. Return False if some have to be tried again."""
        verified = self._verified.pop(group, set())
        replica = self._replica_manager.refills.replicas.get(group)
        if replica is None:
            return True
        sealed = [segment for segment in replica.segments if segment.state == "SEALED"]
        verified = {one for one in sealed if one in verified or await self._verify(replica, one)}
        if verified:
            self._verified[group] = verified
        return len(verified) == len(sealed)

    async def _verify(self, replica: RangeReplica, segment: Segment) -> bool:
        """Return whether the whole segment was verified and is intact."""

        def is_wanted() -> bool:
            return replica.state == "OPEN" and replica.damage is None and segment in replica.segments

        await completion(partial(load_ends, self._disk, segment.path))
        if not is_wanted():
            return False
        try:
            with closing(scrub(self._disk, segment.path)) as steps:
                for step in steps:
                    if isinstance(step, ColdRead):
                        await completion(step.load)
                    else:
                        await sleep(self._scheduler, 1000 * step / self._bytes_per_second)
                    if not is_wanted():
                        return False  # The open file would keep a deleted segment's space.
        except CorruptLog as damage:
            replica.mark_damaged(damage)
        except OSError as error:
            if error.errno in (errno.EIO, errno.ENOENT):
                replica.mark_damaged(CorruptLog(segment.path, 0, str(error)))
            else:
                log.warning("Cannot verify %s now: %s", segment.path, error)
        else:
            return True
        return False
