"""Estimates of how long it takes to process a batch, so that the broker can keep long work off its event loop.

Estimates are in microseconds and assume the least favourable content. They depend only on sizes and counts, never on
a clock, so that a simulation behaves the same in every run.
"""

from __future__ import annotations

from typing import Final

from wire.records.batch import COMPRESSION_GZIP, COMPRESSION_MASK, COMPRESSION_NONE, BatchHeader
from wire.records.compression import DEFAULT_LEVELS, OutputLimitError, decompress_view

MAX_DECOMPRESSED_BYTES: Final = 128 << 20
"""The largest uncompressed records section that is accepted or read."""
INLINE_DECOMPRESSED_BYTES: Final = 1 << 20
BUDGET_US: Final = 5_000
"""A connection or a tenant whose `Meter` has reached this waits for the next event-loop iteration."""
INLINE_COST_US: Final = 8_000
"""The most that one stage (reading or compressing) of one batch may cost on the event loop."""

RECORDS_PER_US: Final = 2
WALKED_BYTES_PER_US: Final = 256
_READ_BYTES_PER_US: Final = {COMPRESSION_NONE: WALKED_BYTES_PER_US, COMPRESSION_GZIP: 8}
_COMPRESSED_BYTES_PER_US: Final = {COMPRESSION_NONE: 1024, COMPRESSION_GZIP: 16}
_FAST_CODEC_BYTES_PER_US: Final = 64


class TooExpensiveError(Exception):
    """The work is too long for the event loop. Repeat it in a worker thread, without a `Meter`."""


class Meter:
    """Adds up the estimated cost of work on the event loop, and refuses work that is too long for it."""

    __slots__ = ("spent_us",)

    def __init__(self) -> None:
        self.spent_us = 0

    def charge_reading(self, header: BatchHeader) -> None:
        """Account for checking, decompressing and walking a batch. Raises TooExpensiveError."""
        rate = _READ_BYTES_PER_US.get(header.attributes & COMPRESSION_MASK, _FAST_CODEC_BYTES_PER_US)
        cost_us = header.size_bytes // rate + header.record_count // RECORDS_PER_US
        if cost_us > INLINE_COST_US:
            raise TooExpensiveError
        self.spent_us += cost_us

    def charge_compressing(self, compression: int, level: int | None, size_bytes: int) -> None:
        """Account for compressing `size_bytes`. Raises TooExpensiveError, always for a level other than the default."""
        if level is not None and level != DEFAULT_LEVELS.get(compression, level):
            raise TooExpensiveError
        self.charge(size_bytes // _COMPRESSED_BYTES_PER_US.get(compression, _FAST_CODEC_BYTES_PER_US))

    def charge(self, cost_us: int) -> None:
        """Count work against the budget. Raises TooExpensiveError when it is used up."""
        if cost_us > INLINE_COST_US:
            raise TooExpensiveError
        self.spent_us += cost_us


def decompress_metered(compression: int, data: memoryview, meter: Meter | None) -> bytes | memoryview:
    """Decompress a records section, on the event loop (with a `meter`) or in a worker thread (without one).

    Raises:
        TooExpensiveError: The output is too large for the event loop.
        KafkaError: As `decompress_view`.
    """
    if meter is None:
        return decompress_view(compression, data, MAX_DECOMPRESSED_BYTES)
    # Charged first and refunded on success, because data can turn out to be damaged at its very end.
    meter.spent_us += INLINE_DECOMPRESSED_BYTES // WALKED_BYTES_PER_US
    try:
        records = decompress_view(compression, data, INLINE_DECOMPRESSED_BYTES)
    except OutputLimitError:
        raise TooExpensiveError from None
    meter.spent_us -= (INLINE_DECOMPRESSED_BYTES - len(records)) // WALKED_BYTES_PER_US
    return records
