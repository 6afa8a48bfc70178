"""Looks for damage in the sealed segments of this node's replicas, slowly and in the background."""

from __future__ import annotations

import errno
import logging
from contextlib import closing
from typing import Final

from broker.replicas.manager import ReplicaManager
from raftish.tasks import sleep
from storage.io.clock import Scheduler
from storage.io.disk import Disk
from storage.log.replicated.replica import RangeReplica
from storage.recovery.scrub import scrub
from storage.segment.format import CorruptLog
from storage.segment.segment_file import Segment

log = logging.getLogger("sealog")

PAUSE_MS: Final = 10_000
"""The pause after startup, and between searches for segments that are due."""


class Scrubber:
    """Verifies each sealed segment once after startup or sealing, and then every `interval_ms`.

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

    async def run(self) -> None:
        """Run until cancelled."""
        verified_ms: dict[Segment, int] = {}
        while self._bytes_per_second:
            await sleep(self._scheduler, PAUSE_MS)
            sealed = {
                segment: hosted.replica
                for hosted in self._replica_manager.active()
                if hosted.replica is not None
                for segment in hosted.replica.segments
                if segment.state == "SEALED"
            }
            since_ms = self._scheduler.monotonic_ms() - self._interval_ms
            verified_ms = {
                segment: at_ms
                for segment, at_ms in verified_ms.items()
                if segment in sealed and at_ms > since_ms
            }
            for segment, replica in sealed.items():
                if segment not in verified_ms and await self._verify(replica, segment):
                    verified_ms[segment] = self._scheduler.monotonic_ms()

    async def _verify(self, replica: RangeReplica, segment: Segment) -> bool:
        """Return whether the whole segment was verified and is intact."""

        def is_wanted() -> bool:
            return replica.state == "OPEN" and replica.damage is None and segment in replica.segments

        if not is_wanted():
            return False
        try:
            with closing(scrub(self._disk, segment.path)) as steps:
                for work_bytes in steps:
                    await sleep(self._scheduler, 1000 * work_bytes / self._bytes_per_second)
                    if not is_wanted():
                        return False  # The open file would keep a deleted segment's space.
        except CorruptLog as damage:
            replica.damage = damage
        except OSError as error:
            if error.errno in (errno.EIO, errno.ENOENT):
                replica.damage = CorruptLog(segment.path, 0, str(error))
            else:
                log.warning("Cannot verify %s now: %s", segment.path, error)
        else:
            return True
        return False
