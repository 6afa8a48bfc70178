"""Keeps the log of a shard range short, so that disk use and load time follow the live state and not its history.

The leader copies the live records to the end of the log, in paced steps between the other changes. The last step moves
the log start, which every later record repeats. Each replica reads the log start from its own sealed segments and drops
the segments below it. No step needs the controller, and a crash at any step loses nothing.
"""

from __future__ import annotations

import logging
from collections.abc import Callable, Iterator
from functools import partial
from typing import Final

from broker.coordinator import shard_log
from broker.coordinator.journal import RangeJournal
from broker.replicas.hosted import HostedReplica
from broker.replicas.raft.term_tasks import TermTasks
from raftish.tasks import sleep
from storage.io.disk import MAX_LOADS, ColdRead
from storage.log.replicated.replica import RangeReplica
from txn.records import Change
from wire.errors import KafkaError

log = logging.getLogger("sealog")

STEP_RECORDS: Final = 100
STEP_BYTES: Final = 64 << 10
PAUSE_MS: Final = 2
GROWTH: Final = 2
"""The records are copied again when the log has grown to this many times the size of the last copy."""


class Trimmer:
    """Trims one range during one term of its leader. `live_records` is `Coordinator.live_records`."""

    def __init__(
        self, tasks: TermTasks, journal: RangeJournal, live_records: Callable[[], Iterator[Change]]
    ) -> None:
        self._tasks = tasks
        self._journal = journal
        self._live_records = live_records
        self._is_running = False
        self._due_at = 0
        """The value of `RangeJournal.added_bytes` from which a copy pays."""

    def sealed(self) -> None:
        """Start a copy if it pays, now that a segment has been sealed."""
        if not self._is_running and self._journal.added_bytes >= self._due_at:
            self._is_running = True
            self._tasks.spawn(self._copy())

    # fault point: shard.copy-live-records
    async def _copy(self) -> None:
        journal, records = self._journal, self._live_records()
        log_start, self._due_at = journal.end_offset, journal.added_bytes
        while self._is_running:
            await sleep(self._tasks, PAUSE_MS)
            if journal.is_stalled:
                continue
            began_at = journal.added_bytes
            for count, record in enumerate(records, 1):
                journal.add(record)
                if count == STEP_RECORDS or journal.added_bytes - began_at >= STEP_BYTES:
                    break
            else:
                journal.add()
                journal.log_start, self._is_running = log_start, False
            self._due_at += GROWTH * (journal.added_bytes - began_at)
            journal.step()


def find_shard_gap(replica: RangeReplica) -> str | None:
    """Describe records that a load needs, but that a newly opened replica lacks. Blocks on a read."""
    partition = replica.partition(shard_log.PARTITION)
    found = partition.log_start_offset
    try:
        # Trimming never drops the last record.
        wanted = shard_log.last_marks(replica).log_start if 0 < found < partition.high_watermark else 0
    except KafkaError:
        return None  # The load reports a record that cannot be read.
    if found <= wanted:
        return None
    return (
        f"a segment is missing from {replica.directory}: the coordinator shards need records before offset {found}, "
        "which are in no file"
    )


def drop_old_segments(find: Callable[[], HostedReplica | None], loads: int = 0) -> None:
    """Apply the log start in its sealed segments to a replica of a shard range. Reads one record.

    A later record may be committed, but a power cut can still take it from this replica, and a snapshot lacks it. An
    unsafe recovery would then find a log that begins after its log start.

    Args:
        find: Returns the replica, or None if it is gone.
        loads: How often a thread has loaded that record into the page cache.
    """
    hosted = find()
    replica = hosted.replica if hosted is not None else None
    if hosted is None or replica is None or hosted.deleter is None or replica.is_retiring:
        return
    partition = replica.partition(shard_log.PARTITION)
    end = max((one.end_offset for one in partition.indexes if one.segment.state == "SEALED"), default=0)
    try:
        if end > partition.log_start_offset:
            partition.advance_log_start(
                shard_log.marks_at(replica, end - 1, cached_only=loads < MAX_LOADS).log_start
            )
    except ColdRead as cold:
        cold.load(partial(drop_old_segments, find, loads + 1))
    except KafkaError as error:
        log.warning("cannot read the log start of range %s: %s", hosted.name, error)
    else:
        hosted.deleter.drop()
