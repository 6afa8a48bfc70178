"""Scans a segment's entries sequentially, without an index, up to the first invalid one.

Every returned entry has passed both the entry CRC and the batch CRC. Where the scan stops, `Scanner.rest` reports
whether it found clean space, an unfinished footer or a torn write, and whether a later valid entry proves that the
position had been durable.
"""

from __future__ import annotations

from collections.abc import Iterator
from typing import Final, NamedTuple

from storage.io.disk import File
from storage.io.zeros import used_bytes
from storage.segment.format import (
    CONTROL_ENTRY_FLAGS,
    END_FLAG,
    ENTRY,
    ENTRY_HEADER_BYTES,
    ENTRY_MAGIC,
    GUARDED_BYTES,
    HEADER_BLOCK_BYTES,
    CorruptLog,
    HeaderBlock,
    decode_control_entry,
    encode_end_mark,
    entry_is_valid,
)
from storage.segment.segment_file import Segment
from wire.errors import KafkaError
from wire.records.batch import BATCH_HEADER_SIZE, BatchHeader, check_crc, parse_header

CHUNK_BYTES: Final = 4 << 20
_MAGIC_BYTES: Final = ENTRY_MAGIC.to_bytes(2, "big")
_MAGIC_AT: Final = 4


class ScannedEntry(NamedTuple):
    """A batch entry. `size` is the batch's size, without the entry header."""

    position: int
    partition: int
    term: int
    txn_seq: int
    durable: int
    """The file's durable watermark when the entry was written. 0 means that even the parents may not be durable."""
    size: int
    header: BatchHeader

    @property
    def end(self) -> int:
        return self.position + ENTRY_HEADER_BYTES + self.size


class ControlEntry(NamedTuple):
    """A control entry. `size` is its body's size, without the entry header."""

    position: int
    flag: int
    term: int
    durable: int
    size: int
    payload: bytes

    @property
    def end(self) -> int:
        return self.position + ENTRY_HEADER_BYTES + self.size


class Rest(NamedTuple):
    """Describes the bytes from `position`, the end of the valid entries, to the end of the file."""

    position: int
    dropped: int
    """The distance from `position` to the last non-zero byte."""
    reason: str
    """Why the bytes are not a valid entry. Empty for zeros, an end mark or the end of the file."""
    ended: bool
    """Whether an end mark, complete or torn, is at `position`. Only part of a footer can follow it."""
    proof: int
    """The position of a later valid entry that records `position` as durable, or 0 if there is none."""
    claim: int
    """The highest durable watermark in any later valid entry."""


class Scanner:
    """Iterates over the batch entries of one file from `position` to `limit`.

    Afterwards, `position` is the end of the valid entries and `rest()` describes what follows.
    """

    def __init__(self, file: File, header: HeaderBlock, position: int, limit: int) -> None:
        self.position = position
        self.reason = ""
        self.ended = False
        self._file = file
        self._header = header
        self._salt = header.salt
        self._limit = limit
        self._chunk = memoryview(b"")
        self._chunk_at = position

    def __iter__(self) -> Iterator[ScannedEntry]:
        for entry in self.all():
            if isinstance(entry, ScannedEntry):
                yield entry

    def all(self) -> Iterator[ScannedEntry | ControlEntry]:
        """Yield all entries, including control entries."""
        while (entry := self._next()) is not None:
            yield entry
            self.position = entry.end

    def _bytes(self, position: int, size: int) -> memoryview:
        """Return `size` bytes at `position`, or fewer at the limit."""
        start = position - self._chunk_at
        if start < 0 or start + size > len(self._chunk):
            want = min(max(size, CHUNK_BYTES), self._limit - position)
            self._chunk = memoryview(self._file.pread(want, position)) if want > 0 else memoryview(b"")
            self._chunk_at = position
            start = 0
        return self._chunk[start : start + size]

    def _next(self) -> ScannedEntry | ControlEntry | None:
        position = self.position
        guarded = self._bytes(position, GUARDED_BYTES)
        if len(guarded) < GUARDED_BYTES or not entry_is_valid(guarded, self._salt, position):
            self.reason = "no valid entry header"
            return None
        _, _, flags, size, partition, term, txn_seq, durable = ENTRY.unpack_from(guarded, 0)
        if flags in CONTROL_ENTRY_FLAGS:
            payload = decode_control_entry(self._bytes(position + ENTRY_HEADER_BYTES, size))
            if payload is None:
                self.reason = "a control entry is damaged"
                return None
            return ControlEntry(position, flags, term, durable, size, payload)
        if flags:
            self.ended = flags == END_FLAG
            self.reason = f"an entry with flags {flags}"
            return None
        if size < BATCH_HEADER_SIZE:
            self.reason = f"an entry of {size} bytes is too small for a batch"
            return None
        batch = self._bytes(position + ENTRY_HEADER_BYTES, size)
        if len(batch) < size:
            self.reason = "the entry runs past the end of the file"
            return None
        try:
            header = parse_header(batch)
            if header.size_bytes != size or header.leader_epoch != term:
                self.reason = "the entry and its batch contradict each other"
                return None
            check_crc(batch, header)
        except KafkaError as error:
            self.reason = f"the batch is damaged ({error.message})"
            return None
        return ScannedEntry(position, partition, term, txn_seq, durable, size, header)

    def rest(self) -> Rest:
        """Analyze everything after the valid entries. Reads the rest of the file."""
        last_byte = self.position
        proof = claim = 0
        at = self.position
        while at < self._limit:
            # Chunks overlap so that a header that spans a boundary is complete in one of them.
            data = self._file.pread(min(CHUNK_BYTES, self._limit - at), at)
            used = used_bytes(data)
            if used:
                last_byte = max(last_byte, at + used)
                for found, durable in self._claims(data, at):
                    if durable > self.position and not proof:
                        proof = found
                    claim = max(claim, durable)
            if not data or at + len(data) >= self._limit:
                break
            at += len(data) - (GUARDED_BYTES - 1)
        dropped = last_byte - self.position
        ended = self.ended or (dropped > 0 and self._is_torn_end_mark(dropped))
        reason = self.reason if dropped and not ended else ""
        return Rest(self.position, dropped, reason, ended, proof, claim)

    def _is_torn_end_mark(self, dropped: int) -> bool:
        """Return whether the remaining bytes are a partially written end mark for this position."""
        expected = encode_end_mark(self._header, self.position)
        found = bytes(self._bytes(self.position, len(expected)))
        return dropped <= len(expected) and all(
            byte in (0, wanted) for byte, wanted in zip(found, expected, strict=False)
        )

    def _claims(self, data: bytes, at: int) -> Iterator[tuple[int, int]]:
        """Yield (position, durable watermark) for each valid entry header that starts in `data`."""
        view = memoryview(data)
        size = GUARDED_BYTES
        found = data.find(_MAGIC_BYTES)
        while found >= 0:
            start = found - _MAGIC_AT
            if start >= 0 and start + size <= len(data) and at + start > self.position:
                guarded = view[start : start + size]
                if entry_is_valid(guarded, self._salt, at + start):
                    yield at + start, ENTRY.unpack_from(guarded, 0)[7]
            found = data.find(_MAGIC_BYTES, found + 1)


def scan_sealed(segment: Segment) -> Iterator[ScannedEntry | ControlEntry]:
    """Yield all entries of a sealed segment. Raises CorruptLog if the valid ones end before the footer."""
    scanner = Scanner(segment.file(), segment.header, HEADER_BLOCK_BYTES, segment.end)
    yield from scanner.all()
    if scanner.position != segment.end:
        raise CorruptLog(segment.path, scanner.position, scanner.reason)
