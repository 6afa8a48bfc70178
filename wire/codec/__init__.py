"""Encoding and decoding of the messages of every supported API version.

Decoding raises MalformedRequest for anything that is not a message of the given version. It ignores unknown tagged
fields and never allocates by a number that it has read. Encoding returns whole frames, with length field and header.

The most frequent messages have faster codecs in `wire.codec.produce_codec`, `fetch_codec` and `end_txn_codec`.
"""

from __future__ import annotations

import struct
from collections.abc import Callable
from functools import cache
from typing import Any, Final

from kio.serial import entity_reader
from kio.serial.errors import SerialError

from wire.admin import private_api
from wire.apis import APIS, MAX_ITEMS, ApiKey
from wire.codec import large_produce
from wire.codec.building import build, build_request, timestamp_ms, to_ms
from wire.codec.guard import Body, Guard, TooManyItemsError, guard_for
from wire.codec.produce_codec import EndTxnDecoder, ProduceDecoder
from wire.codec.schema import Kind, UnknownMessage, message_class
from wire.codec.writer import writer_for
from wire.errors import ErrorCode, MalformedRequest
from wire.framing import LARGE_FRAME_BYTES
from wire.packing import pack_string

__all__ = (
    "MalformedRequest",
    "UnknownMessage",
    "build",
    "build_request",
    "decode_request",
    "decode_response",
    "encode_request",
    "encode_response",
    "respond",
    "timestamp_ms",
    "to_ms",
    "unsupported_api_versions",
)

INLINE_ITEMS: Final = 2_000
"""A request with this many array items decodes in a few milliseconds. The broker decodes larger ones in a thread."""

_RESPONSE_HEADER: Final = struct.Struct(">ii")
_FLEXIBLE_RESPONSE_HEADER: Final = struct.Struct(">iib")
_LENGTH: Final = struct.Struct(">i")
_REQUEST_HEADER: Final = struct.Struct(">ihhi")
_UNSUPPORTED_API_VERSIONS: Final = struct.Struct(">iihihhh")

# What kio raises for values that the guard lets pass: nulls, UTF-8, booleans, durations out of range.
_DECODE_ERRORS: Final = (SerialError, ValueError, OverflowError)

_PRODUCE: Final = ApiKey.PRODUCE
_END_TXN: Final = ApiKey.END_TXN
_PRIVATE_APIS: Final = frozenset(key for key, spec in APIS.items() if spec.is_private)
_produce_decoder: Final = cache(ProduceDecoder)
_end_txn_decoder: Final = cache(EndTxnDecoder)

_Read = Callable[[Body, int], tuple[Any, int]]


def decode_request(api_key: int, version: int, body: Body, max_items: int = MAX_ITEMS) -> Any:
    """A request's body as kio's dataclass, or as a type of one of sealog's own. `body` must be read-only.

    The records of a large Produce are views of `body`.

    Raises:
        TooManyItemsError: The request has more than `max_items` array items and tagged fields.
        MalformedRequest: The body is not a request of this API and version.
    """
    if api_key == _PRODUCE:
        if len(body) > LARGE_FRAME_BYTES:
            try:
                return large_produce.decode(version, body, max_items)
            except _DECODE_ERRORS as error:
                raise MalformedRequest(f"{type(error).__name__}: {error}") from None
        # A larger request is for a worker thread, in which the generic decoder lets the event loop run in between.
        request = _produce_decoder(version).decode(body, min(max_items, INLINE_ITEMS))
        if request is not None:
            return request
    elif api_key == _END_TXN:
        if (request := _end_txn_decoder(version).decode(body)) is not None:
            return request
    elif api_key in _PRIVATE_APIS:
        if max_items < MAX_ITEMS and len(body) > private_api.INLINE_BYTES:
            raise TooManyItemsError(f"{len(body)} bytes may hold more than {max_items} items")
        return private_api.decode_request(api_key, body)
    return _decode(_decoder(api_key, version, "request", max_items), body)


def decode_response(api_key: int, version: int, frame: Body) -> tuple[int, Any]:
    """Return the correlation id and the response in a frame that has no length field. For clients and tests."""
    if APIS[api_key].is_private:
        return private_api.decode_response(api_key, frame)
    size = 4
    if APIS[api_key].response_header_is_flexible(version):
        if len(frame) < 5 or frame[4]:
            raise MalformedRequest("a response header with tagged fields")
        size = 5
    if len(frame) < size:
        raise MalformedRequest("a response header cut off")
    (correlation_id,) = _LENGTH.unpack_from(frame)
    return correlation_id, _decode(_decoder(api_key, version, "response"), memoryview(frame)[size:])


@cache
def _decoder(api_key: int, version: int, kind: Kind, max_items: int = MAX_ITEMS) -> tuple[Guard, _Read]:
    entity = message_class(api_key, version, kind)
    return guard_for(entity, max_items), entity_reader(entity)


def _decode(decoder: tuple[Guard, _Read], body: Body) -> Any:
    guard, read = decoder
    safe = guard(body)
    try:
        message, size = read(safe, 0)
    except _DECODE_ERRORS as error:
        raise MalformedRequest(f"{type(error).__name__}: {error}") from None
    if size != len(safe):
        raise MalformedRequest(f"{size} bytes read of {len(safe)}")
    return message


def encode_response(api_key: int, version: int, correlation_id: int, entity: Any) -> bytes:
    """A whole response frame. Values that do not fit their field raise struct.error, TypeError or ValueError."""
    if APIS[api_key].response_header_is_flexible(version):
        header = _FLEXIBLE_RESPONSE_HEADER.pack(0, correlation_id, 0)
    else:
        header = _RESPONSE_HEADER.pack(0, correlation_id)
    return _frame(header, entity)


def respond(api_key: int, version: int, correlation_id: int, /, **fields: Any) -> bytes:
    """Build and encode a response at once; nested messages may be dicts (see `build`)."""
    return encode_response(api_key, version, correlation_id, build(api_key, version, None, **fields))


def encode_request(
    api_key: int, version: int, correlation_id: int, client_id: str | None, entity: Any
) -> bytes:
    """Return a whole request frame."""
    header = _REQUEST_HEADER.pack(0, api_key, version, correlation_id) + pack_string(client_id, False)
    return _frame(header + b"\0" if APIS[api_key].is_flexible(version) else header, entity)


def _frame(header: bytes, entity: Any) -> bytes:
    out = bytearray(header)
    writer_for(entity.__class__)(out, entity)
    _LENGTH.pack_into(out, 0, len(out) - _LENGTH.size)
    return bytes(out)


def unsupported_api_versions(correlation_id: int) -> bytes:
    """Return the response frame for an ApiVersions request of an unsupported version.

    It is a version 0 response with UNSUPPORTED_VERSION that lists only ApiVersions. Given more keys, some clients
    continue without asking again (KIP-511).
    """
    spec = APIS[ApiKey.API_VERSIONS]
    return _UNSUPPORTED_API_VERSIONS.pack(
        _UNSUPPORTED_API_VERSIONS.size - _LENGTH.size,
        correlation_id,
        ErrorCode.unsupported_version,
        1,
        spec.key,
        spec.min_version,
        spec.max_version,
    )
