"""Installs a Raft snapshot of a range: replaces a follower's log with the leader's sealed segments.

The old replica stays open and serves reads until the switch to the new files is durable. A failure of the local disk
ends the replica; any other failure changes nothing.
"""

from __future__ import annotations

import contextlib
import errno
import logging
from collections.abc import Callable
from enum import Enum
from typing import Final

from broker.peers.transfer import FetchFailed
from broker.replicas.raft.range_fetch import SegmentFetch
from raftish.core.messages import SnapshotRequest
from raftish.net.rpc import RpcEndpoint
from raftish.tasks import completion, sleep
from storage.io.clock import Scheduler
from storage.io.disk import Disk
from storage.log.replicated.install_snapshot import SnapshotStaging
from storage.log.replicated.log_start import SegmentDeleter
from storage.log.replicated.replica import RangeReplica
from storage.segment.format import CorruptLog
from wire.errors import KafkaError

log = logging.getLogger("sealog")

BACKOFF_MS: Final = 1000
"""The pause after a failed fetch. Without it the leader would request the next snapshot at once."""


class Step(Enum):
    FETCHING = "copying the leader's segments"
    DRAINING = "waiting for writes and deletions in the old log"
    SWITCHING = "making the copies the replica's log"
    OVER = "over"


class RangeRestore:
    """One snapshot installation.

    Args:
        deleter: Deletes the replica's segments below the log start. It is closed before the switch.
        reopen: Opens the replica again from its directory.

    Attributes:
        step: How far `run` has come.
    """

    def __init__(
        self,
        group: int,
        replica: RangeReplica,
        deleter: SegmentDeleter,
        disk: Disk,
        scheduler: Scheduler,
        rpc: RpcEndpoint,
        *,
        reopen: Callable[[], RangeReplica],
    ) -> None:
        self.step = Step.FETCHING
        self._group = group
        self._replica = replica
        self._deleter = deleter
        self._disk = disk
        self._scheduler = scheduler
        self._rpc = rpc
        self._reopen = reopen

    async def run(self, request: SnapshotRequest) -> RangeReplica:
        """Replace the log with the segments of `request.source` and return the reopened replica.

        Raises:
            FetchFailed: Nothing was changed. Raised `BACKOFF_MS` after the failure.
            OSError: The local disk failed. The replica must not be used any more.
        """
        identity = self._replica.chain.identity
        staging = SnapshotStaging(
            self._disk, identity.directory, identity.topic_id, identity.first, identity.last
        )
        fetch = SegmentFetch(self._group, staging, self._disk, self._scheduler, self._rpc, request.source)
        try:
            await fetch.fetch_log(request.index)
            return await self._switch_to(staging)
        except FetchFailed as error:
            log.warning("%s: snapshot installation failed and will be retried: %s", identity.directory, error)
            self.step = Step.OVER
            with contextlib.suppress(OSError):  # the next attempt or restart removes what is left
                staging.discard()  # the copies may be what fills the disk
            await sleep(self._scheduler, BACKOFF_MS)
            raise
        except (CorruptLog, KafkaError) as error:
            raise OSError(errno.EIO, str(error)) from error
        finally:
            self.step = Step.OVER

    async def _switch_to(self, staging: SnapshotStaging) -> RangeReplica:
        self.step = Step.DRAINING
        await completion(self._deleter.when_idle)
        while not self._deleter.is_idle:  # retention may have started again before this task resumed
            await completion(self._deleter.when_idle)
        # From here on, only a restart can go back to the old log.
        self._deleter.close()
        await completion(self._replica.writer.when_all_durable)

        self.step = Step.SWITCHING
        await completion(staging.name)
        self._replica.close()
        replica = self._reopen()
        log.warning(
            "%s: installed the leader's segments up to index %d", replica.directory, replica.last_index
        )
        return replica
