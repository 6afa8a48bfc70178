"""Network addresses in the form HOST:PORT."""

from __future__ import annotations

import re
from typing import Final

_ADDRESS: Final = re.compile(r"(?:\[([^\]\s]+)\]|([^\s/,\[\]]+)):([0-9]{1,5})")


def split_address(address: str) -> tuple[str, int]:
    """Split HOST:PORT. An IPv6 host is written in brackets. Raises ValueError."""
    match = _ADDRESS.fullmatch(address)
    if match is None or int(match[3]) > 65_535:
        raise ValueError(f"{address!r} is not HOST:PORT")
    return match[1] or match[2], int(match[3])


def join_address(host: str, port: int) -> str:
    """The inverse of `split_address`."""
    return f"[{host}]:{port}" if ":" in host else f"{host}:{port}"
