"""Sets `throttle_time_ms` in a response that is already encoded."""

from __future__ import annotations

import struct
from collections.abc import Sequence
from dataclasses import replace
from datetime import timedelta
from typing import Final

from typing_extensions import Buffer

from wire import codec
from wire.apis import APIS
from wire.codec.schema import fields_of, message_class

_INT32: Final = struct.Struct(">i")
_MAX_MS: Final = (1 << 31) - 1


def with_throttle_time(
    api_key: int, version: int, buffers: Sequence[Buffer], time_ms: int
) -> Sequence[Buffer]:
    """The response frame with this throttle time. A response without the field is returned unchanged."""
    spec = APIS[api_key]
    if spec.is_private:
        return buffers
    names = [field.name for field in fields_of(message_class(api_key, version, "response"))]
    time_ms = min(time_ms, _MAX_MS)
    if names[0] == "throttle_time":
        # Patch it in place, so that the records of a Fetch response are not copied.
        head = bytearray(buffers[0])
        _INT32.pack_into(head, 9 if spec.response_header_is_flexible(version) else 8, time_ms)
        return [head, *buffers[1:]]
    if "throttle_time" not in names:
        return buffers
    correlation_id, response = codec.decode_response(api_key, version, b"".join(buffers)[4:])
    response = replace(response, throttle_time=timedelta(milliseconds=time_ms))
    return [codec.encode_response(api_key, version, correlation_id, response)]
