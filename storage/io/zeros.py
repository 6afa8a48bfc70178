"""Finds where zero-filled preallocated space begins. Startup scans a lot of it, so this must be fast."""

from __future__ import annotations

from typing import Final

_BLOCK_BYTES: Final = 64 << 10
_ZEROS: Final = bytes(_BLOCK_BYTES)


def used_bytes(data: bytes) -> int:
    """Return the length of `data` without trailing zeros. Compares whole blocks, which is faster than `rstrip`."""
    end = len(data)
    while end:
        start = max(0, end - _BLOCK_BYTES)
        block = data[start:end]
        if block != _ZEROS:
            stripped = len(block.rstrip(b"\0"))
            if stripped:
                return start + stripped
        end = start
    return 0
