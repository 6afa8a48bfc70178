"""Records how far a single broker's logs are durable, so that recovery can tell damage from a torn write.

The durable watermark in an entry covers only earlier entries, so damage at the very end of a file looks like a write
that a power cut has torn. In a cluster, the other replicas have such entries. A single broker instead keeps the
flushed length of each unsealed segment in one file, and never truncates below it. No request waits for the file,
because an older or missing one is still a valid lower bound. See docs/design.md, "Segment files".

    file    crc32c u32 of the rest | msgpack {Raft group: {segment id: bytes}}
"""

from __future__ import annotations

import logging
from functools import partial
from typing import Final

import msgspec

from broker.replicas.manager import ReplicaManager
from broker.replicas.raft.metadata_group import METADATA_GROUP
from storage.io.clock import Periodic, Scheduler
from storage.io.disk import Disk, File
from storage.io.small_files import read_file, replace_file, with_crc, without_crc, write_anew
from storage.log.replicated.replica import RangeReplica

log = logging.getLogger("sealog")

PATH: Final = "raft/durable-ends"
INTERVAL_MS: Final = 5_000
_NEW: Final = PATH + ".new"

Ends = dict[int, dict[int, int]]


def read_durable_ends(disk: Disk) -> Ends:
    """Return the recorded lengths, by Raft group and segment id. Empty without a valid file. Raises OSError."""
    body = without_crc(read_file(disk, PATH) or b"")
    try:
        return msgspec.msgpack.decode(body, type=Ends) if body is not None else {}
    except msgspec.DecodeError:
        return {}


def remove_durable_ends(disk: Disk) -> None:
    """Durably remove the file, before another node may truncate a log of this one. Blocks. Raises OSError."""
    if disk.exists(PATH):
        disk.remove(PATH)
    disk.flush_dir(PATH.rpartition("/")[0])


class DurableEnds:
    """Passes the recorded lengths to `manager`, and records new ones. The constructor raises OSError.

    Args:
        metadata: The metadata log.
    """

    def __init__(
        self, disk: Disk, scheduler: Scheduler, manager: ReplicaManager, metadata: RangeReplica
    ) -> None:
        self._disk = disk
        self._manager = manager
        self._metadata = metadata
        self._ends = read_durable_ends(disk)
        manager.recorded_durable_ends = dict(self._ends)
        self._changed = manager.changes.reader()
        self._is_outdated = self._is_flushing = self._is_closed = False
        self._passes = Periodic(scheduler, INTERVAL_MS, self._pass)

    def close(self) -> None:
        """Record the final lengths, after the replicas have been closed. Blocks."""
        self._passes.close()
        self._is_closed = True
        self._collect(list(self._manager.hosted))
        try:
            replace_file(self._disk, PATH, with_crc(msgspec.msgpack.encode(self._ends)))
        except OSError as error:
            log.warning("cannot write %s: %s", PATH, error)

    def _pass(self) -> None:
        self._collect(self._changed())
        if self._is_outdated and not self._is_flushing:
            try:
                file = write_anew(self._disk, _NEW, with_crc(msgspec.msgpack.encode(self._ends)))
            except OSError as error:
                log.debug("cannot write %s now: %s", PATH, error)
                return
            self._is_outdated, self._is_flushing = False, True
            self._disk.start_flush(file, partial(self._flushed, file))

    def _collect(self, groups: list[int]) -> None:
        self._note(METADATA_GROUP, self._metadata)
        for group in groups:
            hosted = self._manager.hosted.get(group)
            if hosted is None:
                self._is_outdated |= self._ends.pop(group, None) is not None
            elif hosted.replica is not None:
                self._note(group, hosted.replica)

    def _note(self, group: int, replica: RangeReplica) -> None:
        ends = {one.segment_id: one.durable_end for one in replica.writer.unsealed if one.durable_end}
        self._is_outdated |= ends != self._ends.get(group)
        self._ends[group] = ends

    def _flushed(self, file: File, error: OSError | None) -> None:
        self._is_flushing = False
        try:
            file.close()
            if error is None and not self._is_closed:
                self._disk.rename(_NEW, PATH)
        except OSError as failure:
            error = failure
        self._is_outdated |= error is not None
