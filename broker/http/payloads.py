"""Records as the admin API shows them."""

from __future__ import annotations

import base64
from typing import Final, Literal

from msgspec import Struct
from msgspec.structs import asdict

from broker.admin.scan import Message
from wire.schemas.json_view import Decoded

PREVIEW_BYTES: Final = 16 << 10
"""Longer keys, values and header values are cut."""
FULL_BYTES: Final = 2 << 20
"""The limit for the key and the value if a single record is requested."""
MAX_HEADERS: Final = 100


class Payload(Struct):
    """A key or value as JSON can carry it. `size` is the full length in bytes, also when `data` was cut."""

    encoding: Literal["text", "base64"]
    data: str
    size: int
    truncated: bool
    schema_id: int | None = None
    format: str | None = None
    """Of the schema. Unless there is an `error`, `data` is the decoded value as JSON text."""
    error: str | None = None


def payload(
    data: bytes | None, decoded: Decoded | None = None, max_bytes: int = PREVIEW_BYTES
) -> Payload | None:
    """Represent bytes as text if they were decoded or are UTF-8 without NUL, and otherwise in Base64."""
    if data is None:
        return None
    content = data if decoded is None or decoded.json is None else decoded.json.encode()
    head, truncated = content[:max_bytes], len(content) > max_bytes
    try:
        text = head.decode()
    except UnicodeDecodeError as error:
        cut_inside_character = truncated and error.reason == "unexpected end of data"
        text = head[: error.start].decode() if cut_inside_character else "\0"
    schema = (decoded.schema_id, decoded.format, decoded.error) if decoded else (None, None, None)
    if "\0" in text:
        return Payload("base64", base64.b64encode(head).decode(), len(data), truncated, *schema)
    return Payload("text", text, len(data), truncated, *schema)


def shown(message: Message, max_bytes: int = PREVIEW_BYTES) -> dict[str, object]:
    """A message with a `Payload` for its key, its value and each header value."""
    fields = asdict(message)
    for name in ("key", "value"):
        fields[name] = payload(fields[name], fields.pop(f"decoded_{name}"), max_bytes)
    fields["headers"] = [
        (name[:PREVIEW_BYTES], payload(value)) for name, value in message.headers[:MAX_HEADERS]
    ]
    return fields
