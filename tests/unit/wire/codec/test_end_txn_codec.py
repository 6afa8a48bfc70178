"""The hand-written EndTxn codec agrees with the generic one in every version."""

from __future__ import annotations

import pytest
from kio.serial import entity_reader

from tests.support.compiled import interpreted
from wire.apis import APIS, ApiKey
from wire.codec import build_request, produce_codec, respond
from wire.codec.end_txn_codec import encode_end_txn_success
from wire.codec.guard import guard_for
from wire.codec.writer import writer_for


@pytest.mark.parametrize("version", range(APIS[ApiKey.END_TXN].max_version + 1))
def test_the_response_equals_the_generic_one(version: int) -> None:
    expected = respond(ApiKey.END_TXN, version, -7, producer_id=2**40 + 1, producer_epoch=258)
    assert encode_end_txn_success(version, -7, 2**40 + 1, 258) == expected


@pytest.mark.parametrize("version", range(APIS[ApiKey.END_TXN].max_version + 1))
def test_a_request_is_decoded_as_by_the_generic_decoder_or_left_to_it(version: int) -> None:
    fields = {"transactional_id": "zwölf", "producer_id": -(2**63), "producer_epoch": 258, "committed": True}
    request, out = build_request(ApiKey.END_TXN, version, None, **fields), bytearray()
    writer_for(type(request))(out, request)
    body = bytes(out)
    damaged = [body + b"\0", *(body[:at] for at in range(len(body)))]
    damaged += [
        body[:at] + bytes([byte]) + body[at + 1 :] for at in range(len(body)) for byte in (0, 2, 127, 255)
    ]
    for form in produce_codec, interpreted(produce_codec.__name__):
        decode = form.EndTxnDecoder(version).decode
        assert decode(body) == request
        for other in damaged:
            if (decoded := decode(other)) is not None:
                assert guard_for(type(request), 10)(other) == other
                assert entity_reader(type(request))(other, 0) == (decoded, len(other))
