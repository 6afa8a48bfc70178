"""Comparison cases for batches with a valid CRC and possibly malformed records. Each input is a separate case."""

import gzip

import lz4.frame

from tests.support.raw.batches import GZIP, TIMESTAMP_MS, batch, batch_of, record
from tests.system.compare.cases import CASES, Case, case
from tests.system.compare.side import Side
from tests.system.compare.suites.data import list_offsets
from tests.system.compare.suites.produce import produce
from wire.records.batch import (
    BATCH_HEADER_SIZE,
    COMPRESSION_LZ4,
    LOG_APPEND_TIME_BIT,
    parse_header,
    rewrite_batch,
)
from wire.records.encoding import Record, build_batch

PRODUCE, LIST_OFFSETS = 12, 7
LATEST, MAX_TIMESTAMP = -1, -3


def _with_body(body: bytes) -> bytes:
    """Build a record with zero deltas, followed by `body`."""
    return bytes([2 * (3 + len(body))]) + b"\0\0\0" + body


def _claiming(max_timestamp: int, *timestamps: int, attributes: int = 0) -> bytes:
    honest = build_batch([Record(None, b"v", timestamp=timestamp) for timestamp in timestamps])
    records = honest[BATCH_HEADER_SIZE:]
    return rewrite_batch(parse_header(honest), records, attributes=attributes, max_timestamp=max_timestamp)


_THREE = b"".join(record(delta, None, b"v") for delta in range(3))
_SAME_OFFSET = record(0, None, b"v") * 3
BATCHES = {
    "garbage": batch_of(b"\xff" * 30, 1),
    "more_than_counted": batch_of(_THREE, 1),
    "fewer_than_counted": batch_of(_THREE, 4),
    "more_than_counted_gzip": batch_of(gzip.compress(_THREE), 1, attributes=GZIP),
    "not_gzip": batch_of(_THREE, 3, attributes=GZIP),
    "linked_lz4": batch_of(
        lz4.frame.compress(record(0, None, bytes(100_000)), block_linked=True), 1, attributes=COMPRESSION_LZ4
    ),
    "same_offset": batch_of(_SAME_OFFSET, 3),
    "same_offset_gzip": batch_of(gzip.compress(_SAME_OFFSET), 3, attributes=GZIP),
    "key_too_long": batch_of(_with_body(b"\x7ek\x01\0"), 1),
    "key_length_minus_2": batch_of(_with_body(b"\x03\x01\0"), 1),
    "negative_header_count": batch_of(_with_body(b"\x01\x01\x01"), 1),
    "null_header_key": batch_of(_with_body(b"\x01\x01\x02\x01\x01"), 1),
    "binary_header_key": batch_of(_with_body(b"\x01\x01\x02\x02\xff\x01"), 1),
    "padded_record": batch_of(_with_body(b"\x01\x01\0\0"), 1),
    "no_max_timestamp": _claiming(-1, TIMESTAMP_MS, TIMESTAMP_MS + 5, TIMESTAMP_MS + 1),
    "future_max_timestamp": _claiming(2 * TIMESTAMP_MS, TIMESTAMP_MS),
    "hidden_future_record": _claiming(TIMESTAMP_MS, TIMESTAMP_MS, 2 * TIMESTAMP_MS),
    "no_timestamps": _claiming(-1, -1, -1),
    "append_time_flag": _claiming(TIMESTAMP_MS, TIMESTAMP_MS, attributes=LOG_APPEND_TIME_BIT),
}
_STORED_BY_KAFKA_ALONE = ("same_offset", "key_length_minus_2")


def _register(name: str, records: bytes) -> None:
    def run(side: Side, version: int) -> None:
        topic = side.topic()
        produce(side, version, {(topic, 0): records})
        for timestamp in () if name in _STORED_BY_KAFKA_ALONE else (LATEST, MAX_TIMESTAMP, TIMESTAMP_MS + 1):
            list_offsets(side, LIST_OFFSETS, topic, timestamp)

    CASES.append(Case(f"records_{name}", PRODUCE, run))


for _name, _records in BATCHES.items():
    _register(_name, _records)


@case([PRODUCE])
def records_without_keys(side: Side, version: int) -> None:
    topic = side.topic("compacted", **{"cleanup.policy": "compact"})
    produce(side, version, {(topic, 0): batch([(None if index % 10 else b"", b"v") for index in range(20)])})


@case([PRODUCE])
def records_too_large_once_decompressed(side: Side, version: int) -> None:
    topic = side.topic("plain", **{"compression.type": "uncompressed", "max.message.bytes": "1000"})
    produce(
        side, version, {(topic, 0): batch_of(gzip.compress(record(0, None, bytes(2000))), 1, attributes=GZIP)}
    )


@case([LIST_OFFSETS])
def records_looked_up_twice(side: Side, version: int) -> None:
    topic = {
        "name": side.topic(),
        "partitions": [{"partition_index": 0, "current_leader_epoch": -1, "timestamp": 0}],
    }
    side.call("list_offsets", version, replica_id=-1, isolation_level=0, topics=[topic] * 3)
