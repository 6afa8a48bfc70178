"""How far a log has been written and flushed, kept outside its files so that recovery can tell what they lack."""

from __future__ import annotations

from collections.abc import Callable
from typing import Final

WRITTEN: Final = 0
DURABLE: Final = 1
_LOW_HALF: Final = (1 << 32) - 1


def log_position(segment_id: int, byte: int) -> int:
    """Return a 64-bit number that grows along a log. The segment ids of one log differ only in their low half."""
    return (segment_id & _LOW_HALF) << 32 | byte


class LogEnds:
    """Two values of `log_position`, or 0 if nothing is known.

    Attributes:
        words: Each is changed by one store, so a killed process leaves no partial value in shared memory. No entry
            beyond `words[WRITTEN]` has been reported as written. Every entry up to `words[DURABLE]` has been flushed.
        on_loss: Called by recovery if the log ends before `words[WRITTEN]`. It must record that durably, or raise
            OSError.
    """

    __slots__ = ("on_loss", "words")

    def __init__(self, words: memoryview | None = None, on_loss: Callable[[], None] = lambda: None) -> None:
        self.words = memoryview(bytearray(16)).cast("Q") if words is None else words
        self.on_loss = on_loss

    def clear(self) -> None:
        """Forget both ends, before the log is replaced."""
        self.words[DURABLE] = self.words[WRITTEN] = 0

    def durable_bytes(self, segment_id: int) -> int:
        """Return how much of a segment is flushed. That is more than its size if a later segment is flushed too."""
        return max(0, self.words[DURABLE] - log_position(segment_id, 0))
