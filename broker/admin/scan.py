"""Turns fetched batches into the records that match a filter. This is the CPU's share of browsing and searching."""

from __future__ import annotations

import json
import time
from collections.abc import Iterator
from contextlib import suppress
from itertools import islice
from typing import Final, Literal, Protocol

from msgspec import Struct

from wire.records.batch import BATCH_HEADER_SIZE, BatchHeader, parse_header
from wire.records.encoding import Record, iterate_records
from wire.schemas.json_view import Decoded, JsonView
from wire.schemas.registry import Registry, schema_id_of
from wire.schemas.settings import RegistrySettings

MAX_PAGE_BYTES: Final = 8 << 20
"""A page ends early once its keys and values are this large."""
MAX_DECOMPRESSED_BYTES: Final = 64 << 20
MAX_BATCHES: Final = 5_000
"""Per scan, because a leader lists a limited number of aborted transactions."""
MAX_SCAN_S: Final = 1.0
"""A scan returns what it has after this time, so that a search shows progress and other users get their turn."""
NO_REGISTRY: Final = "no schema registry is configured"

Outcome = Literal["plain", "committed", "aborted", "undecided"]


class Message(Struct, frozen=True, kw_only=True):
    """A record. `outcome` is "plain" if it was written outside a transaction."""

    partition: int
    offset: int
    timestamp_ms: int
    key: bytes | None
    value: bytes | None
    headers: list[tuple[str, bytes | None]]
    producer_id: int
    outcome: Outcome
    decoded_key: Decoded | None = None
    """Set if the key names a schema. Likewise `decoded_value`."""
    decoded_value: Decoded | None = None


class Filter(Struct, frozen=True, kw_only=True):
    """The conditions that a record must all meet. See docs/operations/console.md, "Search a topic"."""

    key: str | None = None
    header: str | None = None
    text: str | None = None
    since_ms: int | None = None
    until_ms: int | None = None
    """Exclusive."""


EVERYTHING: Final = Filter()


class Scan(Struct, frozen=True, kw_only=True):
    """Asks for up to `limit` matching records of `batches`, with start <= offset < end."""

    partition: int
    batches: bytes
    start: int
    end: int
    limit: int
    filter: Filter = EVERYTHING
    max_headers: int | None = None
    """Return only this many headers of a record. The filter sees all of them."""
    decoder_failure: str | None = None
    """Report this error in place of decoding with a schema."""


class Scanned(Struct, kw_only=True):
    """The result of a `Scan`. Every transactional record is "undecided", because only its leader knows more."""

    messages: list[Message]
    next_offset: int
    undecoded: int = 0
    """Records that were passed over, but might have matched if they could have been decoded."""
    decode_error: str | None = None
    """Why the last of those could not."""


class Scanner(Protocol):
    """Where scans run."""

    async def scan(self, request: Scan) -> Scanned:
        """Raises KafkaError if a batch is corrupt or too large."""


class LocalScanner:
    """A `Scanner` that blocks its caller. Without `registry`, nothing is decoded."""

    def __init__(self, registry: RegistrySettings | None = None) -> None:
        self._schemas = JsonView(Registry(registry)) if registry is not None else None

    async def scan(self, request: Scan) -> Scanned:
        result = Scanned(messages=[], next_offset=request.start)
        deadline, size = time.monotonic() + MAX_SCAN_S, 0
        for header, batch in islice(_batches(request.batches), MAX_BATCHES):
            for record in (
                () if header.is_control else iterate_records(batch, max_bytes=MAX_DECOMPRESSED_BYTES)
            ):
                if not request.start <= record.offset < request.end:
                    continue
                if (message := self._examine(request, header, record, result)) is not None:
                    result.messages.append(message)
                    size += size_of(message)
                if (
                    len(result.messages) == request.limit
                    or size >= MAX_PAGE_BYTES
                    or time.monotonic() > deadline
                ):
                    result.next_offset = record.offset + 1
                    return result
            result.next_offset = min(max(result.next_offset, header.last_offset + 1), request.end)
            if result.next_offset == request.end:
                break
        return result

    def _examine(self, request: Scan, header: BatchHeader, record: Record, result: Scanned) -> Message | None:
        """Return the record if it matches. The cheap conditions come first, to save decoding."""
        wanted = request.filter
        if (
            (wanted.since_ms is not None and record.timestamp < wanted.since_ms)
            or (wanted.until_ms is not None and record.timestamp >= wanted.until_ms)
            or (wanted.header is not None and not _has_header(record, wanted.header))
        ):
            return None
        key = self._decode(request, record.key)
        if wanted.key is not None and not _has_key(record, key, wanted.key):
            _count_undecoded(result, key)
            return None
        value = self._decode(request, record.value)
        if wanted.text is not None and not _has_text(record, key, value, wanted.text):
            _count_undecoded(result, key, value)
            return None
        return Message(
            partition=request.partition,
            offset=record.offset,
            timestamp_ms=record.timestamp,
            key=record.key,
            value=record.value,
            headers=list(record.headers[: request.max_headers]),
            producer_id=header.producer_id,
            outcome="undecided" if header.is_transactional else "plain",
            decoded_key=key,
            decoded_value=value,
        )

    def _decode(self, request: Scan, data: bytes | None) -> Decoded | None:
        if data is None or not (schema_id := schema_id_of(data)):
            return None
        if self._schemas is None or request.decoder_failure is not None:
            return Decoded(schema_id, error=request.decoder_failure or NO_REGISTRY)
        return self._schemas.decode(data)


def size_of(message: Message) -> int:
    """Roughly the bytes of memory that a message's contents take."""
    headers = sum(len(name) + len(value or b"") + 64 for name, value in message.headers)
    decoded = sum(len(one.json or "") for one in (message.decoded_key, message.decoded_value) if one)
    return len(message.key or b"") + len(message.value or b"") + headers + decoded


def readable(data: bytes | None, decoded: Decoded | None = None) -> str | None:
    """A key or value as text: JSON if it was decoded, otherwise UTF-8 with escapes for other bytes."""
    if decoded is not None and decoded.json is not None:
        return decoded.json
    return None if data is None else data.decode(errors="backslashreplace")


def _batches(data: bytes) -> Iterator[tuple[BatchHeader, memoryview]]:
    view = memoryview(data)
    while len(view) >= BATCH_HEADER_SIZE and (header := parse_header(view)).size_bytes <= len(view):
        yield header, view[: header.size_bytes]
        view = view[header.size_bytes :]


def _count_undecoded(result: Scanned, *parts: Decoded | None) -> None:
    if errors := [one.error for one in parts if one is not None and one.error is not None]:
        result.undecoded += 1
        result.decode_error = errors[0]


def _has_header(record: Record, wanted: str) -> bool:
    return any(wanted in (name, f"{name}={readable(value or b'')}") for name, value in record.headers)


def _has_key(record: Record, decoded: Decoded | None, wanted: str) -> bool:
    if record.key is None:
        return False
    if readable(record.key) == wanted or (wanted.startswith("0x") and wanted[2:].lower() == record.key.hex()):
        return True
    if decoded is None or decoded.json is None:
        return False
    key = json.loads(decoded.json)
    candidates = [key, *key.values()] if isinstance(key, dict) else [key]
    if wanted in candidates:
        return True
    with suppress(ValueError, RecursionError):  # Then `wanted` is plain text, which has been compared.
        parsed = json.loads(wanted)
        return any(type(one) is type(parsed) and one == parsed for one in candidates)
    return False


def _has_text(record: Record, key: Decoded | None, value: Decoded | None, wanted: str) -> bool:
    texts = (
        readable(record.value, value),
        readable(record.key, key),
        *(readable(one) for _, one in record.headers),
    )
    folded = wanted.casefold()
    return any(text is not None and folded in text.casefold() for text in texts)
