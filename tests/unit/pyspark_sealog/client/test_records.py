"""Compares the columnar encoder and decoder with `wire.records`, which handles one record at a time."""

import random

import numpy as np
import pyarrow as pa
import pytest

import pyspark_sealog.client.decode as decoding
from pyspark_sealog.client.decode import HEADERS_TYPE, decode, split_batches
from pyspark_sealog.client.encode import Rows, encode_batches, encode_headers
from pyspark_sealog.client.varints import read_varints, varint_table
from pyspark_sealog.sink.partitioner import partition_of_keys
from tests.support.campaigns import sized
from wire.errors import KafkaError
from wire.records.batch import TRANSACTIONAL_BIT
from wire.records.encoding import Record, build_batch, iterate_records, write_varint

COMPRESSIONS = range(5)


def some_records(rng: random.Random, count: int, *, time_ms: int = 1_700_000_000_000) -> list[Record]:
    def field() -> bytes | None:
        return None if rng.random() < 0.2 else rng.randbytes(rng.choice((0, 1, 63, 64, 200, 9_000)))

    def headers() -> tuple[tuple[str, bytes | None], ...]:
        return tuple(("h\u00e9"[: rng.randrange(3)], field()) for _ in range(rng.choice((0, 0, 1, 3))))

    return [
        Record(field(), field(), headers(), time_ms + rng.randrange(-(1 << 35), 1 << 35))
        for _ in range(count)
    ]


def as_records(data: bytes, first: int = 0, stop: int = 1 << 62) -> list[Record]:
    out = []
    for group in decode(split_batches(data, check_crcs=True), first, stop, with_headers=True):
        columns = (group.keys, group.values, group.headers)
        for key, value, headers, time_ms, offset in zip(
            *(column.to_pylist() for column in columns), group.timestamps, group.offsets, strict=True
        ):
            pairs = tuple((one["key"], one["value"]) for one in headers or ())
            out.append(Record(key, value, pairs, int(time_ms), int(offset)))
    return out


@pytest.fixture(params=["lockstep", "one by one"])
def _strategy(request: pytest.FixtureRequest, monkeypatch: pytest.MonkeyPatch) -> None:
    """Force each of the two strategies that find record boundaries."""
    fewest = 0 if request.param == "lockstep" else 1 << 40
    monkeypatch.setattr(decoding, "_MIN_LOCKSTEP_BATCHES", fewest)


@pytest.mark.usefixtures("_strategy")
@pytest.mark.parametrize("compression", COMPRESSIONS)
def test_decoded_columns_equal_the_reference_decoder(compression: int) -> None:
    rng = random.Random(compression)
    data, expected, offset = b"", [], 0
    for count in (1, 70, 300, 1):
        batch = build_batch(some_records(rng, count), base_offset=offset, compression=compression)
        data, expected, offset = data + batch, expected + list(iterate_records(batch)), offset + count
    assert as_records(data) == expected
    assert as_records(data, 5, 200) == expected[5:200]
    assert as_records(data + data[:100]) == expected, "a truncated last batch is dropped"


def test_gaps_control_batches_and_log_append_time() -> None:
    rng = random.Random(1)
    records = [one._replace(offset=at) for one, at in zip(some_records(rng, 3), (2, 5, 9), strict=True)]
    gaps = build_batch(records, keep_offsets=True, last_offset=12)
    control = build_batch([Record(b"\0\0\0\0", b"")], base_offset=13, attributes=0x30)
    by_broker = build_batch([Record(b"k", b"v", (), 5)], base_offset=14, attributes=0x08)
    got = as_records(gaps + control + by_broker)
    assert [one.offset for one in got] == [2, 5, 9, 14]
    assert got[-1].timestamp == 5


@pytest.mark.usefixtures("_strategy")
@pytest.mark.parametrize("seed", range(sized(50, soak=150)))
def test_corrupt_records_are_handled_like_the_reference_decoder_does(seed: int) -> None:
    """With random bytes changed and the CRC ignored, both decoders refuse the batch or return the same records."""
    rng = random.Random(seed)
    data = bytearray(build_batch(some_records(rng, 20)))
    for _ in range(rng.randrange(1, 4)):
        data[rng.randrange(61, len(data))] = rng.randrange(256)

    def outcome(read: object) -> object:
        try:
            return read()  # type: ignore[operator]
        except KafkaError:
            return "refused"

    def columns() -> list[Record]:
        out = []
        for group in decode(split_batches(bytes(data), check_crcs=False), 0, 1 << 62, with_headers=True):
            for key, value, headers, time_ms, offset in zip(
                group.keys.to_pylist(),
                group.values.to_pylist(),
                group.headers.to_pylist(),
                group.timestamps,
                group.offsets,
                strict=True,
            ):
                pairs = tuple((one["key"], one["value"]) for one in headers or ())
                out.append(Record(key, value, pairs, int(time_ms), int(offset)))
        return out

    expected = outcome(lambda: list(iterate_records(bytes(data))))
    if isinstance(expected, list) and [one.offset for one in expected] != sorted(
        {one.offset for one in expected}
    ):
        expected = "refused"
    if isinstance(expected, list):
        expected = [one._replace(headers=tuple(map(with_valid_key, one.headers))) for one in expected]
    assert outcome(columns) == expected


@pytest.mark.parametrize("count", [5, 8, 13], ids=["one byte", "two bytes", "any length"])
def test_varints_round_trip(count: int) -> None:
    numbers = [0, 1, -1, 63, -64, 64, -65, 8191, 8192, 1 << 31, -(1 << 31), (1 << 63) - 1, -(1 << 63)][:count]
    data = bytearray()
    starts = []
    for number in numbers:
        starts.append(len(data))
        write_varint(data, number)
    table, used = varint_table(np.array(numbers))
    assert table[used].tobytes() == bytes(data)
    values, ends = read_varints(np.frombuffer(bytes(data), dtype=np.uint8), np.array(starts, dtype=np.int64))
    assert values.tolist() == numbers
    assert ends.tolist() == [*starts[1:], len(data)]


@pytest.mark.parametrize("compression", COMPRESSIONS)
def test_encoded_batches_equal_the_reference_encoder(compression: int) -> None:
    rng = random.Random(compression)
    records = [one._replace(timestamp=7) for one in some_records(rng, 400)]
    headers = pa.array(
        [[{"key": name, "value": value} for name, value in one.headers] for one in records], type=HEADERS_TYPE
    )
    keys = pa.array([one.key for one in records], type=pa.binary())
    values = pa.array([one.value for one in records], type=pa.binary())
    at = 0
    batches = encode_batches(
        Rows(keys, values, encode_headers(headers)),
        batch_bytes=50_000,
        compression=compression,
        timestamp_ms=7,
        producer_id=3,
        epoch=1,
        sequence=0x7FFFFFF0,
    )
    assert len(batches) > 3
    for encoded in batches:
        batch, count = encoded.header + bytes(encoded.records), len(encoded.rows.values)
        expected = build_batch(
            records[at : at + count],
            compression=compression,
            attributes=TRANSACTIONAL_BIT,
            producer_id=3,
            producer_epoch=1,
            base_sequence=(0x7FFFFFF0 + at) & 0x7FFFFFFF,
        )
        assert batch == expected
        at += count
    assert at == len(records)


def test_rows_without_keys_and_headers() -> None:
    rows = Rows(None, pa.array([b"a", None, b""], type=pa.binary()), None)
    (batch,) = encode_batches(
        rows, batch_bytes=1_000, compression=0, timestamp_ms=1, producer_id=1, epoch=0, sequence=0
    )
    assert [(one.key, one.value) for one in iterate_records(batch.header + bytes(batch.records))] == [
        (None, b"a"),
        (None, None),
        (None, b""),
    ]


def test_the_partitioner_equals_that_of_kafka_python() -> None:
    from kafka.partitioner.default import murmur2

    rng = random.Random(2)
    keys = [rng.randbytes(size) for size in [*range(20), 63, 64, 65, 1000]]
    column = pa.array([b"before", *keys], type=pa.binary()).slice(1)
    assert partition_of_keys(column, 7).tolist() == [(murmur2(key) & 0x7FFFFFFF) % 7 for key in keys]


def with_valid_key(header: tuple[str, bytes | None]) -> tuple[str, bytes | None]:
    return header[0].encode(errors="surrogateescape").decode(errors="replace"), header[1]


def test_a_header_key_that_is_not_utf_8_is_read_with_replacement_characters() -> None:
    data = build_batch([Record(None, b"v", (("a\udcff", b"x"), ("b", None)))])
    (group,) = decode(split_batches(data, check_crcs=True), 0, 1, with_headers=True)
    assert [header["key"] for header in group.headers.to_pylist()[0]] == ["a\ufffd", "b"]
