"""Encoding of sealog's own APIs, which use private API keys and tagged msgpack maps as messages.

Kafka clients are not affected, because they ignore API keys that they do not know. Requests are decoded into the
message types of this package and validated against them.
"""

from __future__ import annotations

import struct
from typing import Any, Final

import msgspec

from wire.admin import backups, cluster, inspection, layouts, multi_producer, snapshots, tenants
from wire.admin.private_answer import Answer
from wire.apis import ApiKey
from wire.errors import MalformedRequest

Request = (
    multi_producer.Request
    | layouts.Request
    | cluster.Request
    | inspection.Request
    | backups.Request
    | snapshots.Request
    | tenants.Request
)

MAX_REQUEST_BYTES: Final = 8 << 20
"""The decoder holds the interpreter lock, so a worker thread does not shield the event loop from a larger request."""
INLINE_BYTES: Final = 16 << 10
"""A larger request is treated like a Kafka request with many items. Counting its items would mean decoding it."""

_MESSAGES: Final[dict[int, Any]] = {
    ApiKey.SEALOG_MULTI_PRODUCER: multi_producer,
    ApiKey.SEALOG_LAYOUT: layouts,
    ApiKey.SEALOG_CLUSTER: cluster,
    ApiKey.SEALOG_TENANTS: tenants,
    ApiKey.SEALOG_INSPECT: inspection,
    ApiKey.SEALOG_BACKUP: backups,
    ApiKey.SEALOG_SNAPSHOT: snapshots,
}
_REQUESTS: Final = {key: msgspec.msgpack.Decoder(one.Request) for key, one in _MESSAGES.items()}
_RESPONSES: Final = {key: msgspec.msgpack.Decoder(one.Response) for key, one in _MESSAGES.items()}
_ENCODER: Final = msgspec.msgpack.Encoder()
_REQUEST_HEADER: Final = struct.Struct(">ihhih")
_RESPONSE_HEADER: Final = struct.Struct(">ii")


def decode_request(api_key: int, body: bytes | memoryview) -> Any:
    """Decode and validate a request body.

    Raises:
        MalformedRequest: The body is not a valid request of this API. The message says why.
    """
    if len(body) > MAX_REQUEST_BYTES:
        raise MalformedRequest(f"the request has {len(body)} bytes, and the limit is {MAX_REQUEST_BYTES}")
    try:
        return _REQUESTS[api_key].decode(body)
    except (msgspec.MsgspecError, UnicodeDecodeError, RecursionError) as error:
        raise MalformedRequest(str(error)) from None


def encode_response(correlation_id: int, response: Answer) -> bytes:
    """Return a complete response frame, including its length prefix."""
    body = _ENCODER.encode(response)
    return _RESPONSE_HEADER.pack(4 + len(body), correlation_id) + body


def encode_request(api_key: int, correlation_id: int, client_id: str, request: Request) -> bytes:
    """Return a complete request frame, including its length prefix."""
    name, body = client_id.encode(), _ENCODER.encode(request)
    size = _REQUEST_HEADER.size - 4 + len(name) + len(body)
    return _REQUEST_HEADER.pack(size, api_key, 0, correlation_id, len(name)) + name + body


def decode_response(api_key: int, frame: bytes | memoryview) -> tuple[int, Any]:
    """Decode a response frame without its length prefix. Returns (correlation id, response)."""
    (correlation_id,) = struct.unpack_from(">i", frame)
    return correlation_id, _RESPONSES[api_key].decode(memoryview(frame)[4:])
