"""The record walker in both forms."""

from __future__ import annotations

from typing import Any

import pytest
from hypothesis import given
from hypothesis import strategies as st

from tests.support.compiled import interpreted
from tests.support.record_checks import check_walkers_agree
from tests.support.toolchains import require_compiled
from wire.records import walker
from wire.records.encoding import write_varint

INT64 = st.integers(-(2**63), 2**63 - 1)


@pytest.fixture(params=["interpreted", "compiled"], scope="module")
def form(request: pytest.FixtureRequest) -> Any:
    return (interpreted if request.param == "interpreted" else require_compiled)(walker.__name__)


def varint(value: int) -> bytes:
    out = bytearray()
    write_varint(out, value)
    return bytes(out)


def record(body: bytes) -> bytes:
    return varint(len(body)) + body


START = b"\0\0\0"
"""Attributes, timestamp delta and offset delta."""
WHOLE = record(START + b"\x02k\x02v\x02\x02h\x01")


def test_a_record_is_read(form: Any) -> None:
    cursor = form.RecordWalker(WHOLE, 1, 7)
    assert cursor.advance()
    assert (cursor.index, cursor.offset_delta, cursor.timestamp) == (0, 0, 7)
    assert cursor.content() == (b"k", b"v", (("h", None),))
    assert not cursor.advance()


@pytest.mark.parametrize(
    ("records", "count", "reason"),
    [
        (b"", 1, "fewer records"),
        (WHOLE, 2, "fewer records"),
        (WHOLE * 3, 1, "bytes follow"),
        (WHOLE + b"\0", 1, "bytes follow"),
        (WHOLE[:-1], 1, "record length"),
        (b"\x00", 1, "record length"),
        (b"\x01", 1, "record length"),
        (b"\xff" * 30, 1, "too long"),
        (b"\x80", 1, "inside a number"),
        (record(b"\0" + b"\xff" * 9 + b"\x02" + b"\0\x01\x01\0"), 1, "too long"),
        (record(b"\0\0" + varint(1 << 31) + b"\x01\x01\0"), 1, "too long"),
        (record(b"\0" + varint(2**63 - 1) + b"\0\x01\x01\0"), 1, "64 bits"),
        (record(START + b"\x7ek\x02v\0"), 1, "field length"),
        (record(START + b"\x03\x01\0"), 1, "field length"),
        (record(START + b"\x01\x01") + WHOLE, 2, "inside a number"),
        (record(START + b"\x01\x01\x01"), 1, "count is negative"),
        (record(START + b"\x01\x01" + varint(2**31 - 1)), 1, "inside a number"),
        (record(START + b"\x01\x01\x02\x01\x01"), 1, "header key is null"),
        (record(START + b"\x01\x01\0\0"), 1, "shorter than its length"),
    ],
)
def test_malformed_records_are_rejected(form: Any, records: bytes, count: int, reason: str) -> None:
    with pytest.raises(form.MalformedRecordError, match=reason):
        form.RecordWalker(records, count, 1).find_violation(False, -(2**63), 2**63 - 1)


@given(INT64, INT64)
def test_timestamps_are_exact_over_all_64_bits(form: Any, base: int, delta: int) -> None:
    cursor = form.RecordWalker(record(b"\0" + varint(delta) + b"\0\x01\x01\0"), 1, base)
    if -(2**63) <= base + delta < 2**63:
        assert cursor.advance()
        assert cursor.timestamp == base + delta
    else:
        with pytest.raises(form.MalformedRecordError):
            cursor.advance()


def test_an_error_is_reported_from_a_walk_without_the_gil(form: Any) -> None:
    large = record(START + b"\x01" + varint(2 << 20) + bytes(2 << 20) + b"\0")
    assert not form.RecordWalker(large, 1, 0).find_timestamp(1, 0)
    with pytest.raises(form.MalformedRecordError, match="bytes follow"):
        form.RecordWalker(large + b"\0", 1, 0).find_violation(False, 0, 0)


@given(st.lists(st.lists(st.sampled_from([0, 0, 1, 1, 2, 3, 4, 0x7F, 0x80, 0xFF]), max_size=14), max_size=3))
def test_both_forms_agree_on_arbitrary_records(bodies: list[list[int]]) -> None:
    require_compiled(walker.__name__)
    check_walkers_agree(bytes([len(bodies)]) + b"".join(record(bytes(body)) for body in bodies))
