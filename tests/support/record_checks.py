"""Properties of the record walker and of batch validation, shared by the unit tests and the fuzzer."""

from __future__ import annotations

from dataclasses import replace
from typing import Any

from aiokafka.record.default_records import _DefaultRecordBatchPy as ClientBatch
from aiokafka.record.util import decode_varint_py as decode_varint

from broker.config.broker_config import BrokerConfig
from broker.metadata.topic import Rules
from tests.support.compiled import interpreted
from wire.errors import KafkaError
from wire.records import walker
from wire.records.batch import BATCH_HEADER_SIZE, TRANSACTIONAL_BIT, check_crc, parse_header
from wire.records.compression import decompress
from wire.records.encoding import Record, iterate_records
from wire.records.validation import validate_batch

NOW_MS = 1_700_000_000_000
RULES = Rules.of({}, BrokerConfig())


def trace(module: Any, data: bytes, count: int, base_timestamp: int) -> list[Any]:
    """Everything that the walker of `module` reports about a records section, its error included."""
    seen: list[Any] = []
    for move in ("advance", "find_violation", "find_timestamp"):
        cursor = module.RecordWalker(data, count, base_timestamp)
        arguments = {"advance": (), "find_violation": (True, 1001, 1003), "find_timestamp": (1002, 1)}[move]
        try:
            while getattr(cursor, move)(*arguments):
                seen.append(
                    (cursor.index, cursor.offset_delta, cursor.timestamp, cursor.has_key, cursor.content())
                )
        except module.MalformedRecordError as error:
            seen.append(str(error))
        seen.append((cursor.index, cursor.max_timestamp, cursor.max_timestamp_delta, cursor.is_sequential))
    return seen


def check_walkers_agree(data: bytes) -> None:
    """The compiled walker behaves like the interpreted one, which cannot overflow or read out of bounds.

    The first byte of `data` is the record count. An IndexError from a bounds check fails the check, too.
    """
    count, records = data[0] if data else 0, data[1:]
    for base_timestamp in (1000, (1 << 63) - 2, -(1 << 63) + 1):
        expected = trace(interpreted(walker.__name__), records, count, base_timestamp)
        assert trace(walker, records, count, base_timestamp) == expected


def check_shortcut(data: bytes) -> None:
    """Both forms of `accept_plain_batch` accept only what the full validation accepts unchanged, and all of that."""
    strict = replace(RULES, keyed=True, timestamp_before_max_ms=NOW_MS - 1001, max_message_bytes=700)
    for rules in (RULES, strict):
        view = memoryview(data)  # only `bytes` take the shortcut
        try:
            header, stored = validate_batch(view, rules, NOW_MS, True)
            expected = header if stored is view and not header.attributes & ~TRANSACTIONAL_BIT else None
        except KafkaError:
            expected = None
        for form in (walker, interpreted(walker.__name__)):
            assert form.accept_plain_batch(data, rules, NOW_MS) == expected


def check_validation(data: bytes) -> None:
    """A batch is rejected, or it is stored in a form that a client library reads just as the broker does."""
    check_shortcut(data)
    for rules in (RULES, replace(RULES, compression_type="lz4")):
        try:
            header, stored = validate_batch(data, rules, NOW_MS, True)
        except KafkaError:
            return
        check_crc(stored, header)
        ours = list(iterate_records(stored))
        assert [record.offset for record in ours] == list(range(header.last_offset_delta + 1))
        assert header.max_timestamp == max(-1, *(record.timestamp for record in ours))
        if not _is_beyond_the_client(bytes(stored), ours):
            theirs = [
                (one.key, one.value, tuple(one.headers), one.timestamp, one.offset)
                for one in ClientBatch(bytes(stored))
            ]
            assert theirs == ours


def _is_beyond_the_client(batch: bytes, records: list[Record]) -> bool:
    """Kafka accepts three things that aiokafka cannot read, and so does the broker."""
    body = batch[BATCH_HEADER_SIZE:]
    if body.startswith(b"\x82SNAPPY\0") and body[8:16] != b"\0\0\0\1" * 2:
        return True  # another snappy stream version
    if not all(name.isascii() for record in records for name, _ in record.headers):
        return True  # a header key that may not be UTF-8
    body = decompress(parse_header(batch).compression, body, 1 << 27)
    position = 0
    while position < len(body):
        length, position = decode_varint(body, position)
        if body[position] & 0x80:
            return True  # the unused record attributes, which aiokafka reads as a varint
        position += length
    return False
