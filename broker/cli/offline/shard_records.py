"""Reads the records of transactions from a stopped replica of a shard range, for an unsafe recovery."""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import dataclass, field

from broker.cli.offline.stopped_node import Records
from broker.coordinator import shard_log
from storage.log.range_reader import RangeReader
from storage.log.reader import StoredBatch
from txn import keys


@dataclass(slots=True)
class ShardRecords:
    """The `/txn/` and `/txn-group/` records of one shard."""

    end_offset: int = 0
    live: Records = field(default_factory=dict)
    deleted: Records = field(default_factory=dict)
    """The last values of the deleted records that are still in the log."""
    last_seq: int = 0
    """No transaction with a higher txn_seq ever had a record in this log."""


def read_shard(log: RangeReader, shard: int) -> ShardRecords:
    """Replay all that a log still has of a shard. Raises KafkaError(KAFKA_STORAGE_ERROR)."""
    partition = log.partition(shard)
    found = ShardRecords(partition.high_watermark)
    start = partition.log_start_offset
    has_whole_store = not start
    # Until a transaction begins in the remaining log, any of its first term may have been trimmed away.
    trimmed_seq = keys.first_seq(shard + 1, 0) if start else 0
    for batch in _batches(log, shard):
        if start and batch.base_offset == start:
            trimmed_seq = keys.first_seq(shard, batch.term + 1) - 1
        marks, encoded = shard_log.decode(batch.data)
        for _, puts, deletes in shard_log.store_batches(encoded):
            for key, value in zip(puts[::2], puts[1::2], strict=True):
                if key.startswith(keys.TXNS) and key not in found.live:
                    found.last_seq = max(found.last_seq, keys.parse_txn(key)[2])
                    trimmed_seq = 0 if has_whole_store else trimmed_seq
                if key.startswith((keys.TXNS, keys.TXN_GROUPS)):
                    found.live[key] = value
            found.deleted |= {key: found.live.pop(key) for key in deletes if key in found.live}
        has_whole_store |= marks.log_start >= start
    found.last_seq = max(found.last_seq, trimmed_seq)
    return found


def _batches(log: RangeReader, shard: int) -> Iterator[StoredBatch]:
    offset, end = log.partition(shard).log_start_offset, log.partition(shard).high_watermark
    while offset < end:
        batches = log.read(shard, offset, limit_offset=end, max_bytes=shard_log.READ_BYTES).batches
        yield from batches
        offset = batches[-1].last_offset + 1
