"""Runs a broker that acts as if AddOffsetsToTxn had succeeded before a power cut.

TxnOffsetCommit is then the first request to get the error. Clients send the two back to back, so a test cannot cut
the
power between them.
"""

from typing import Any

from broker.api.table import HANDLERS
from broker.cli.main import main
from wire.apis import ApiKey
from wire.errors import ErrorCode

_handle = HANDLERS[ApiKey.ADD_OFFSETS_TO_TXN]


def _added(node: Any, call: Any, request: Any) -> None:
    held = node.coordinator.get(request.transactional_id)
    if held is not None and held.lost:
        call.answer(error_code=ErrorCode.none)
    else:
        _handle(node, call, request)


if __name__ == "__main__":
    HANDLERS[ApiKey.ADD_OFFSETS_TO_TXN] = _added
    main(prog_name="sealog-offsets-added")
