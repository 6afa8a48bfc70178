"""What an unsafe recovery reads from the log of a coordinator shard."""

from __future__ import annotations

from uuid import UUID

from broker.cli.offline.shard_records import read_shards
from broker.coordinator import shard_log
from storage.segment.numbering import NORMAL, Entry
from storage.segment.payloads import encode_batch
from tests.unit.storage.replica_chains import Chain
from txn import keys
from txn.records import Deleted, Header, Moved, State, StoreBatch
from wire.records.batch import assign

TERM = 3
FIRST = keys.first_seq(0, TERM)
OLD, SHORT, NEW = (Header((number, 0, FIRST + number), "x", 0, 0, False) for number in range(3))
HISTORY = [
    (0, [OLD]),
    (0, [SHORT]),
    (0, [Moved([SHORT.key], State.OPEN, State.ABORTED), Deleted([SHORT.key])]),
    (3, [OLD]),  # A copy of the live records.
]


def read(history, start=0):
    replica = Chain(0, tail=0).replica
    for offset, (log_start, changes) in enumerate(history):
        _, batch = shard_log.encode(log_start, 0, [shard_log.encode_changes(changes)], 0)
        replica.write(
            None, [Entry(TERM, offset + 1, NORMAL, encode_batch(0, 0, *assign(batch, offset, TERM)))]
        )
    replica.commit_to(replica.last_index)
    replica.partition(0).advance_log_start(start)
    return read_shards(replica, range(1))[0]


def test_whole_log_gives_live_and_deleted_records_and_the_last_txn_seq():
    found = read(HISTORY)
    assert [one.header() for one in found.live.values()] == [OLD]
    assert {key: one.state for key, one in found.deleted.items()} == {SHORT.key: State.ABORTED}
    assert found.last_seq == FIRST + 1


def test_trimmed_transaction_is_not_taken_for_one_that_the_log_never_had():
    """It would be aborted, although it committed long ago."""
    assert read(HISTORY, 3).last_seq == keys.first_seq(0, TERM + 1) - 1
    assert read([*HISTORY, (3, [NEW])], 3).last_seq == FIRST + 2


def test_offsets_of_a_transaction_are_traced_to_their_group():
    at = "g", UUID(int=1), 0
    pending = keys.pending_offset(OLD.key, *at)
    history = [
        (0, [StoreBatch(0, {pending: []}, [])]),
        (0, [StoreBatch(0, {keys.group_offset(*at): []}, [pending])]),
    ]
    assert [read(history[:end]).offsets for end in (1, 2)] == [
        {(OLD.key, "g"): moved} for moved in (False, True)
    ]


def test_acknowledgements_of_a_transaction_are_traced_to_their_share_group():
    path = keys.share_partition("q", UUID(int=1), 0)
    pending, released, done = [[0, 0, 1, *OLD.key], [1, 0, 0]], [[0, 0, 1], [1, 0, 0]], [[1, 0, 0]]
    for states, is_committed in (
        ([pending], False),
        ([pending, done], True),
        ([pending, released, done], False),
    ):
        history = [(0, [StoreBatch(0, {path: [runs]}, [])]) for runs in states]
        assert read(history).offsets == {(OLD.key, "q"): is_committed}
