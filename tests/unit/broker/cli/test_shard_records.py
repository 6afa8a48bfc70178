"""What an unsafe recovery reads from the log of a coordinator shard."""

from __future__ import annotations

import msgpack

from broker.cli.offline.shard_records import read_shard
from broker.coordinator import shard_log
from storage.segment.numbering import NORMAL, Entry
from storage.segment.payloads import encode_batch
from tests.unit.storage.replica_chains import Chain
from txn import keys
from wire.records.batch import assign

TERM = 3
FIRST = keys.first_seq(0, TERM)
OLD, SHORT, NEW = (keys.txn((producer_id, 0, FIRST + producer_id)) for producer_id in range(3))
HISTORY = [
    (0, [OLD, "open"], []),
    (0, [SHORT, "open", "/txid/x", {}], []),
    (0, [SHORT, "committed"], [SHORT]),
    (3, [OLD, "open", "/txid/x", {}], []),  # A copy of the store.
]


def read(history, start=0):
    replica = Chain(0, tail=0).replica
    for offset, (log_start, puts, deletes) in enumerate(history):
        _, batch = shard_log.encode(log_start, 0, [msgpack.packb([1, puts, deletes])], 0)
        replica.write(
            None, [Entry(TERM, offset + 1, NORMAL, encode_batch(0, 0, *assign(batch, offset, TERM)))]
        )
    replica.commit_to(replica.last_index)
    replica.partition(0).advance_log_start(start)
    return read_shard(replica, 0)


def test_whole_log_gives_live_and_deleted_records_and_the_last_txn_seq():
    found = read(HISTORY)
    assert (found.live, found.deleted, found.last_seq) == ({OLD: "open"}, {SHORT: "committed"}, FIRST + 1)


def test_trimmed_transaction_is_not_taken_for_one_that_the_log_never_had():
    """It would be aborted, although it committed long ago."""
    assert read(HISTORY, 3).last_seq == keys.first_seq(0, TERM + 1) - 1
    assert read([*HISTORY, (3, [NEW, "open"], [])], 3).last_seq == FIRST + 2
