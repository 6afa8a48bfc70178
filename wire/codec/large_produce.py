"""Decodes Produce requests that are too large to copy.

The result equals that of the ordinary decoder, except that each partition's records are a view of the request.
"""

from __future__ import annotations

from dataclasses import replace
from functools import cache
from typing import Any

from kio.serial import entity_reader

from wire.apis import ApiKey
from wire.codec.guard import Body, lifting_guard_for
from wire.codec.schema import message_class
from wire.errors import MalformedRequest
from wire.framing import LARGE_FRAME_BYTES


def decode(version: int, body: Body, max_items: int) -> Any:
    """Decode the body of a Produce request without copying its records.

    Raises MalformedRequest, and kio's errors for invalid values.
    """
    entity = message_class(ApiKey.PRODUCE, version, "request")
    safe, lifted = lifting_guard_for(entity, max_items)(body)
    if len(safe) > LARGE_FRAME_BYTES:
        raise MalformedRequest(f"{len(safe)} bytes of a Produce request beside its records")
    message, _ = _reader(version)(safe, 0)
    views = iter(lifted)
    return replace(
        message,
        topic_data=tuple(
            replace(
                topic,
                partition_data=tuple(
                    part if part.records is None else replace(part, records=next(views))
                    for part in topic.partition_data
                ),
            )
            for topic in message.topic_data
        ),
    )


@cache
def _reader(version: int) -> Any:
    return entity_reader(message_class(ApiKey.PRODUCE, version, "request"))
