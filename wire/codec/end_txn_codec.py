"""A hand-written encoder for successful EndTxn responses, versions 0 to 5. Its output equals the generic codec's.

Source: Kafka's EndTxnResponse message; KIP-890 (the next producer id and epoch).
"""

from __future__ import annotations

import struct
from typing import Final

FIRST_FLEXIBLE: Final = 3
FIRST_WITH_IDENTITY: Final = 5

# Length and correlation id. The padding is zeros: no tagged fields, no throttle time and no error.
_V0: Final = struct.Struct(">ii6x")
_V3: Final = struct.Struct(">ii8x")
_V5: Final = struct.Struct(">ii7xqhx")


def encode_end_txn_success(version: int, correlation_id: int, producer_id: int, epoch: int) -> bytes:
    """Return a whole response frame. Versions below 5 do not carry the producer id and epoch."""
    if version >= FIRST_WITH_IDENTITY:
        return _V5.pack(_V5.size - 4, correlation_id, producer_id, epoch)
    layout = _V3 if version >= FIRST_FLEXIBLE else _V0
    return layout.pack(layout.size - 4, correlation_id)
