"""Reads the records of transactions from a stopped replica of a shard range, for an unsafe recovery."""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import dataclass, field
from typing import Any

from broker.coordinator import shard_log
from broker.queues.share_partition import DONE, SharePartition
from storage.log.range_reader import RangeReader
from storage.log.reader import StoredBatch
from txn import keys
from txn.core.replay import Replay
from txn.records import Deleted, Header, StoreBatch
from txn.transaction import Transaction


@dataclass(slots=True)
class ShardRecords:
    """The header records and the store of one shard."""

    end_offset: int = 0
    live: dict[keys.TxnKey, Transaction] = field(default_factory=dict)
    deleted: dict[keys.TxnKey, Transaction] = field(default_factory=dict)
    """The last values of the deleted records that are still in the log."""
    last_seq: int = 0
    """No transaction with a higher txn_seq ever had a record in this log."""
    store: dict[str, Any] = field(default_factory=dict)
    offsets: dict[tuple[keys.TxnKey, str], bool] = field(default_factory=dict)
    """For each transaction and consumer group with pending offsets in the log: whether they may have been committed."""
    _acknowledged: dict[str, dict[keys.TxnKey, int]] = field(default_factory=dict)
    """By share-partition and transaction: a record that is pending. For a share group, these count as its offsets."""

    def note_offsets(self, batch: StoreBatch) -> None:
        for path in (*batch.puts, *batch.deletes):
            if path.startswith(keys.PENDING_OFFSETS):
                key, group_id, topic_id, partition = keys.parse_pending_offset(path)
                is_moved = (
                    path not in batch.puts and keys.group_offset(group_id, topic_id, partition) in batch.puts
                )
                self.offsets[key, group_id] = is_moved or self.offsets.get((key, group_id), False)
            elif path.startswith(keys.SHARE_PARTITIONS) and path in batch.puts:
                self._note_acknowledgements(path, SharePartition(*batch.puts[path]))

    def _note_acknowledgements(self, path: str, records: SharePartition) -> None:
        group_id, _ = keys.parse_share_partition(path)
        pending = {status.transaction: first for first, _, status in records.runs() if status.transaction}
        for key, offset in (self._acknowledged.get(path, {}) | pending).items():
            is_done = records.runs((offset, offset + 1))[0][2] == DONE
            self.offsets[key, group_id] = is_done or self.offsets.get((key, group_id), False)
        self._acknowledged[path] = pending


def read_shards(log: RangeReader, shards: range) -> dict[int, ShardRecords]:
    """Replay all that a log still has of these shards. Raises KafkaError(KAFKA_STORAGE_ERROR)."""
    partition, replay = log.partition(shard_log.PARTITION), Replay(shards)
    found = {shard: ShardRecords(partition.high_watermark) for shard in shards}
    start = partition.log_start_offset
    has_all_records = not start
    # Until a transaction begins in the remaining log, any of its first term may have been trimmed away.
    trimmed_seqs = {shard: keys.first_seq(shard + 1, 0) for shard in shards if start}
    for batch in _batches(log):
        if start and batch.base_offset == start:
            trimmed_seqs = {shard: keys.first_seq(shard, batch.term + 1) - 1 for shard in shards}
        for change in shard_log.changes(batch.data):
            if isinstance(change, Header) and change.key not in replay.transactions:
                if (shard := keys.shard_of_seq(change.key[2])) in shards:
                    found[shard].last_seq = max(found[shard].last_seq, change.key[2])
                    if has_all_records:
                        trimmed_seqs.pop(shard, None)
            elif isinstance(change, Deleted):
                for one in filter(None, map(replay.transactions.get, change.keys)):
                    found[keys.shard_of_seq(one.txn_seq)].deleted[one.key] = one
            elif isinstance(change, StoreBatch) and change.shard in shards:
                found[change.shard].note_offsets(change)
            replay.apply([change])
        has_all_records |= shard_log.decode(batch.data)[0].log_start >= start
    for one in replay.transactions.values():
        found[keys.shard_of_seq(one.txn_seq)].live[one.key] = one
    for shard, records in found.items():
        records.last_seq = max(records.last_seq, trimmed_seqs.get(shard, 0))
        records.store = replay.stores.get(shard, {})
    return found


def _batches(log: RangeReader) -> Iterator[StoredBatch]:
    partition = log.partition(shard_log.PARTITION)
    offset = partition.log_start_offset
    while offset < partition.high_watermark:
        batches = shard_log.read(log, offset)
        yield from batches
        offset = batches[-1].last_offset + 1
