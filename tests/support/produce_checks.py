"""A property of the Produce decoder, shared by the unit tests and the fuzzer."""

from __future__ import annotations

from functools import cache
from typing import Any

from kio.serial import entity_reader

from tests.support.compiled import interpreted
from wire.apis import ApiKey
from wire.codec import produce_codec
from wire.codec.guard import guard_for
from wire.codec.schema import message_class

MAX_ITEMS = 100


@cache
def _decoders(version: int) -> tuple[Any, ...]:
    entity = message_class(ApiKey.PRODUCE, version, "request")
    forms = produce_codec, interpreted(produce_codec.__name__)
    return (
        guard_for(entity, MAX_ITEMS),
        entity_reader(entity),
        *(one.ProduceDecoder(version) for one in forms),
    )


def check_produce_decoder(version: int, body: bytes) -> bool:
    """Both forms of `ProduceDecoder` decline the body, or both return what the generic decoder returns.

    Returns:
        Whether they decoded it.
    """
    guard, read, usual_form, interpreted_form = _decoders(version)
    request = usual_form.decode(memoryview(body), MAX_ITEMS)
    assert request == interpreted_form.decode(body, MAX_ITEMS)
    if request is not None:
        assert guard(body) == body
        assert read(body, 0) == (request, len(body))
    return request is not None
