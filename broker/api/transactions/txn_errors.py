"""Translates transaction errors into codes that a request's version supports. See docs/reference/compatibility.md.

Versions without PRODUCER_FENCED get INVALID_PRODUCER_EPOCH. Versions without TRANSACTION_ABORTABLE get an error on
which clients abort and keep their producer: INVALID_PRODUCER_ID_MAPPING. librdkafka and kafka-python treat that as
fatal in TxnOffsetCommit, which therefore returns ILLEGAL_GENERATION. aiokafka treats every TxnOffsetCommit error as
fatal (tests/system/crash/test_client_power_cut.py).
"""

from __future__ import annotations

from broker.net.call import Call
from wire.errors import ErrorCode

ADD_PARTITIONS, ADD_OFFSETS, END, OFFSET_COMMIT = 24, 25, 26, 28

_FENCED_FROM = {ADD_PARTITIONS: 2, ADD_OFFSETS: 2, END: 2, OFFSET_COMMIT: 1 << 15}
"""TxnOffsetCommit returns INVALID_PRODUCER_EPOCH in every version."""
_ABORTABLE_FROM = 4


def code_for(call: Call, code: ErrorCode) -> ErrorCode:
    """Return the error code to use for this call's API and version."""
    if code is ErrorCode.producer_fenced and call.version < _FENCED_FROM[call.api_key]:
        return ErrorCode.invalid_producer_epoch
    if code is ErrorCode.transaction_abortable and call.version < _ABORTABLE_FROM:
        is_offsets = call.api_key == OFFSET_COMMIT
        return ErrorCode.illegal_generation if is_offsets else ErrorCode.invalid_producer_id_mapping
    if (
        call.api_key == OFFSET_COMMIT
        and code is ErrorCode.invalid_txn_state
        and call.version >= _ABORTABLE_FROM
    ):
        return ErrorCode.transaction_abortable
    return code
