"""What is fetched from another node over notes: what they share."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any, Final

PART_BYTES: Final = 1 << 20

Send = Callable[[int, list[Any]], None]
"""(peer, note): sends it, or loses it."""


class FetchFailed(Exception):
    """Nothing was changed here."""
