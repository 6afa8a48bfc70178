"""Encoding of sealog's own APIs, which use private API keys and tagged msgpack maps as messages.

Kafka clients are not affected, because they ignore API keys that they do not know. Requests are decoded into the
message types of this package and validated against them.
"""

from __future__ import annotations

import struct
from typing import Any, Final

import msgspec

from wire.admin import cluster, inspection, layouts, multi_producer, restore
from wire.apis import ApiKey
from wire.errors import MalformedRequest

Request = multi_producer.Request | layouts.Request | cluster.Request | inspection.Request | restore.Request
Response = (
    multi_producer.Response | layouts.Response | cluster.Response | inspection.Response | restore.Response
)

_REQUESTS: Final[dict[int, msgspec.msgpack.Decoder[Any]]] = {
    ApiKey.SEALOG_MULTI_PRODUCER: msgspec.msgpack.Decoder(multi_producer.Request),
    ApiKey.SEALOG_LAYOUT: msgspec.msgpack.Decoder(layouts.Request),
    ApiKey.SEALOG_CLUSTER: msgspec.msgpack.Decoder(cluster.Request),
    ApiKey.SEALOG_INSPECT: msgspec.msgpack.Decoder(inspection.Request),
    ApiKey.SEALOG_RESTORE: msgspec.msgpack.Decoder(restore.Request),
}
_RESPONSES: Final[dict[int, msgspec.msgpack.Decoder[Any]]] = {
    ApiKey.SEALOG_MULTI_PRODUCER: msgspec.msgpack.Decoder(multi_producer.Response),
    ApiKey.SEALOG_LAYOUT: msgspec.msgpack.Decoder(layouts.Response),
    ApiKey.SEALOG_CLUSTER: msgspec.msgpack.Decoder(cluster.Response),
    ApiKey.SEALOG_INSPECT: msgspec.msgpack.Decoder(inspection.Response),
    ApiKey.SEALOG_RESTORE: msgspec.msgpack.Decoder(restore.Response),
}
_ENCODER: Final = msgspec.msgpack.Encoder()
_REQUEST_HEADER: Final = struct.Struct(">ihhih")
_RESPONSE_HEADER: Final = struct.Struct(">ii")


def decode_request(api_key: int, body: bytes | memoryview) -> Any:
    """Decode and validate a request body.

    Raises:
        MalformedRequest: The body is not a valid request of this API. The message says why.
    """
    try:
        return _REQUESTS[api_key].decode(body)
    except (msgspec.MsgspecError, UnicodeDecodeError, RecursionError) as error:
        raise MalformedRequest(str(error)) from None


def encode_response(correlation_id: int, response: Response) -> bytes:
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
