"""Keeps the log of a shard range short, so that disk use and load time follow the live state and not its history.

The leader copies each shard's live records to the end of its log, in paced steps between the shard's other writes. The
last step moves the shard's log start, which every later record repeats. Each replica reads the log starts from its own
sealed segments and drops the segments below them. No step needs the controller, and a crash at any step loses nothing.
"""

from __future__ import annotations

import logging
from collections.abc import Callable, Iterable
from functools import partial
from typing import Final, NamedTuple

import msgpack

from broker.coordinator import shard_log
from broker.coordinator.journal import ShardJournal
from broker.replicas.hosted import HostedReplica
from broker.replicas.raft.term_tasks import TermTasks
from raftish.tasks import sleep
from storage.io.disk import MAX_LOADS, ColdRead
from storage.log.replicated.replica import RangeReplica
from txn.store import StoreFailed
from txn.store.core.ops import RESERVED
from txn.store.core.state import State
from wire.errors import KafkaError

log = logging.getLogger("sealog")

STEP_RECORDS: Final = 100
STEP_BYTES: Final = 64 << 10
PAUSE_MS: Final = 2
GROWTH: Final = 2
"""The records are copied again when the log has grown to this many times the size of the last copy."""


class LoadedStore(NamedTuple):
    state: State
    journal: ShardJournal


class Trimmer:
    """Trims one range during one term of its leader.

    Args:
        stores: Returns the loaded shards. Idle ones are copied too, because any record keeps its whole segment.
    """

    def __init__(self, tasks: TermTasks, stores: Callable[[], Iterable[LoadedStore]]) -> None:
        self._tasks = tasks
        self._stores = stores
        self._is_running = False
        self._due_at = 0
        """The value of `_appended_bytes` from which a copy pays."""

    def sealed(self) -> None:
        """Start a copy if it pays, now that a segment has been sealed."""
        if not self._is_running and self._appended_bytes() >= self._due_at:
            self._is_running = True
            self._tasks.spawn(self._copy_all())

    def _appended_bytes(self) -> int:
        return sum(store.journal.appended_bytes for store in self._stores())

    async def _copy_all(self) -> None:
        began_at, copied_bytes = self._appended_bytes(), 0
        for store in list(self._stores()):
            copied_bytes += await self._copy(store)
        self._due_at = began_at + GROWTH * copied_bytes
        self._is_running = False

    # fault point: shard.copy-live-records
    async def _copy(self, store: LoadedStore) -> int:
        """Append all of a shard's records, and return their size in bytes."""
        log_start, copied_bytes = store.journal.end_offset, 0
        after: str | None = None
        while True:
            await sleep(self._tasks, PAUSE_MS)
            try:
                store.journal.begin()
            except StoreFailed:
                continue  # until the range takes writes again, or the term ends
            payload, after = next_step(store.state, after)
            copied_bytes += len(payload) + shard_log.MAX_OVERHEAD_BYTES
            store.journal.rewrite(payload, log_start=log_start if after is None else None)
            if after is None:
                return copied_bytes


def next_step(state: State, after: str | None) -> tuple[bytes, str | None]:
    """Encode the records that follow the key `after`. Returns them and their last key, or None if none are left."""
    encoded = bytearray(msgpack.packb([RESERVED, [], []]))
    for count, (key, record) in enumerate(state.scan("", after, None), 1):
        encoded += msgpack.packb([RESERVED, [key, record.value], []])
        if count == STEP_RECORDS or len(encoded) >= STEP_BYTES:
            return bytes(encoded), key
    return bytes(encoded), None


def find_shard_gap(replica: RangeReplica) -> str | None:
    """Describe records that a shard needs for its load, but that a newly opened replica lacks. Blocks on reads."""
    for shard in range(replica.first, replica.last + 1):
        partition = replica.partition(shard)
        found = partition.log_start_offset
        try:
            # Trimming never drops a shard's last record.
            has_records = 0 < found < partition.high_watermark
            wanted = shard_log.last_marks(replica, shard).log_start if has_records else 0
        except KafkaError:
            continue  # The load reports a record that cannot be read.
        if found > wanted:
            return (
                f"a segment is missing from {replica.directory}: coordinator shard {shard} needs records "
                f"before offset {found}, which are in no file"
            )
    return None


def drop_old_segments(find: Callable[[], HostedReplica | None], first: int = 0, loads: int = 0) -> None:
    """Apply the log starts in its sealed segments to a replica of a shard range. Reads one record of each shard.

    A later record may be committed, but a power cut can still take it from this replica, and a snapshot lacks it. An
    unsafe recovery would then find a log that begins after its log start.

    The last record of an idle shard may have left the page cache. The work then continues after a thread has loaded it.

    Args:
        find: Returns the replica, or None if it is gone.
        first: The shard to continue with.
        loads: How often that shard's record has been loaded.
    """
    hosted = find()
    if hosted is None:
        return
    replica = hosted.replica
    if replica is None or hosted.deleter is None or replica.is_retiring:
        return
    for shard in range(max(first, replica.first), replica.last + 1):
        partition = replica.partition(shard)
        end = max((one.end_offset for one in partition.indexes if one.segment.state == "SEALED"), default=0)
        try:
            if end > partition.log_start_offset:
                marks = shard_log.marks_at(replica, shard, end - 1, cached_only=loads < MAX_LOADS)
                partition.advance_log_start(marks.log_start)
        except ColdRead as cold:
            cold.load(partial(drop_old_segments, find, shard, loads + 1))
            return
        except KafkaError as error:
            log.warning("cannot read the log starts of range %s: %s", hosted.name, error)
            return
        loads = 0
    hosted.deleter.drop()
