"""Successful EndTxn responses equal the generic encoding in every version."""

from __future__ import annotations

import pytest

from wire.apis import APIS, ApiKey
from wire.codec import respond
from wire.codec.end_txn_codec import encode_end_txn_success


@pytest.mark.parametrize("version", range(APIS[ApiKey.END_TXN].max_version + 1))
def test_the_response_equals_the_generic_one(version: int) -> None:
    expected = respond(ApiKey.END_TXN, version, -7, producer_id=2**40 + 1, producer_epoch=258)
    assert encode_end_txn_success(version, -7, 2**40 + 1, 258) == expected
