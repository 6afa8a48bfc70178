"""The payloads of a range's Raft entries. See docs/raft.md, "The range log as a Raft log".

    batch    1 u8 | partition u32 | txn_seq u64 | the record batch, with its offsets and leader epoch set
    roll     2 u8 | child segment id u64 | creation time in ms u64
    retire   3 u8 | the same fields; a roll after which the range takes no more data
    others   4 u8 | a `Prepare` or `Outcomes` as a msgpack array that begins with its tag

A payload contains no file position or durable watermark, because each replica writes its own entry header.
"""

from __future__ import annotations

import struct
from typing import Final, NamedTuple

from msgspec import DecodeError, Struct, msgpack
from typing_extensions import Buffer

from wire.errors import KafkaError
from wire.records.batch import BATCH_HEADER_SIZE, BatchHeader, check_crc, parse_header

_BATCH: Final = struct.Struct(">BIQ")
_ROLL: Final = struct.Struct(">BQQ")
_BATCH_TAG: Final = 1
_ROLL_TAG: Final = 2
_RETIRE_TAG: Final = 3
_TRANSACTION_TAG: Final = b"\x04"
BATCH_AT: Final = _BATCH.size


class BadPayload(ValueError):
    """A Raft entry's payload is malformed or damaged."""


class Batch(Struct, frozen=True):
    partition: int
    txn_seq: int
    header: BatchHeader
    data: memoryview
    """The complete record batch."""


class Roll(NamedTuple):
    """Ends the current segment and starts the child, at the same log index on every replica."""

    child_id: int
    created_ms: int
    retires: bool = False
    """Whether the range ends here. Other ranges take over its partitions, and the child holds only control entries."""


TxnKey = tuple[int, int, int]
"""Identifies a transaction: (producer id, producer epoch, txn_seq)."""

LossTerms = tuple[tuple[int, int, int], ...]
"""(first partition, last partition, loss term) for all partitions of a range, in order.

There is one item unless the range was merged from ranges that had lost writes in different terms.
"""


class Prepare(Struct, frozen=True, array_like=True, tag=1):
    """Closes transactions in the range. The leader's loss terms are the range's vote on them."""

    loss_terms: LossTerms
    keys: list[TxnKey]

    def named(self) -> set[TxnKey]:
        return set(self.keys)


class Outcomes(Struct, frozen=True, array_like=True, tag=2):
    """Resolves transactions whose outcomes are committed at their coordinators."""

    committed: list[TxnKey]
    aborted: list[TxnKey]
    revoked: list[tuple[int, int, int, int]] = []
    """(partition, producer id, first offset, last offset) of resolved batches that an unsafe recovery aborts."""

    def named(self) -> set[TxnKey]:
        return {*self.committed, *self.aborted}


TransactionEntry = Prepare | Outcomes
Content = Batch | Roll | TransactionEntry

_encode: Final = msgpack.Encoder().encode
_DECODER: Final[msgpack.Decoder[TransactionEntry]] = msgpack.Decoder(TransactionEntry)


def encode_transaction_entry(entry: TransactionEntry) -> bytes:
    return _TRANSACTION_TAG + _encode(entry)


def decode_transaction_entry(payload: bytes) -> TransactionEntry:
    """Decode a Prepare or Outcomes entry. Raises BadPayload if it is malformed or of another kind."""
    if not payload.startswith(_TRANSACTION_TAG):
        raise BadPayload("the entry is not about transactions")
    try:
        return _DECODER.decode(memoryview(payload)[1:])
    except DecodeError as error:
        raise BadPayload(f"a malformed transaction entry ({error})") from error


def encode_batch(partition: int, txn_seq: int, prefix: Buffer, rest: Buffer) -> bytes:
    return b"".join((_BATCH.pack(_BATCH_TAG, partition, txn_seq), prefix, rest))


def encode_roll(roll: Roll) -> bytes:
    tag = _RETIRE_TAG if roll.retires else _ROLL_TAG
    return _ROLL.pack(tag, roll.child_id, roll.created_ms)


def is_batch(payload: bytes) -> bool:
    """Whether a normal entry holds records rather than a control entry."""
    return len(payload) > 0 and payload[0] == _BATCH_TAG


def decode(payload: bytes, term: int) -> Content:
    """Decode a payload. Raises BadPayload."""
    if len(payload) == _ROLL.size and payload[0] in (_ROLL_TAG, _RETIRE_TAG):
        tag, child_id, created_ms = _ROLL.unpack(payload)
        return Roll(child_id, created_ms, tag == _RETIRE_TAG)
    if len(payload) < BATCH_AT + BATCH_HEADER_SIZE or payload[0] != _BATCH_TAG:
        if payload.startswith(_TRANSACTION_TAG):
            return decode_transaction_entry(payload)
        raise BadPayload(f"an entry of {len(payload)} bytes is neither a batch nor a roll")
    _, partition, txn_seq = _BATCH.unpack_from(payload)
    data = memoryview(payload)[BATCH_AT:]
    try:
        header = parse_header(data)
        if header.size_bytes != len(data) or header.leader_epoch != term:
            raise BadPayload(f"a batch of term {header.leader_epoch} in an entry of term {term}")
        check_crc(data, header)
    except KafkaError as error:
        raise BadPayload(f"an entry with a damaged batch ({error.message})") from error
    return Batch(partition, txn_seq, header, data)
