"""Compiles regular expressions supplied by clients.

RE2 matches in time proportional to the text's length times the size of the compiled pattern, which is capped. Compiling
holds the GIL, so a worker thread would not help. The constructs that RE2 expands before it applies its cap are
therefore limited beforehand, which keeps the slowest compilation near 20 ms.
"""

from __future__ import annotations

import re
from functools import lru_cache
from importlib import import_module
from typing import Any, Final

from wire.errors import ErrorCode, KafkaError

MAX_PATTERN_CHARS: Final = 4_096
MAX_REPETITIONS: Final = 4_000
"""The sum of the upper bounds of all counted repetitions, such as 249 for `{1,249}`."""
MAX_UNICODE_CLASSES: Final = 8
"""Classes such as `\\pL`, and character ranges that end beyond ASCII."""
MAX_COMPILED_BYTES: Final = 64 << 10
"""About 5,000 instructions, which is enough for any list of literal names within `MAX_PATTERN_CHARS`."""

_KEPT: Final = 64
_REPETITION: Final = re.compile(r"\{(?:[0-9]+,)?([0-9]+),?\}")
_UNICODE_CLASS: Final = re.compile(r"\\[pP]|-\\x\{|-[^\x00-\x7f]")
_STEPS_PER_US: Final = 32


class Pattern:
    """A compiled pattern. It may be used from any thread."""

    def __init__(self, compiled: Any) -> None:
        self._compiled = compiled
        self._instructions: int = compiled.programsize

    def matches(self, name: str) -> bool:
        """Return whether the whole name matches."""
        return self._compiled.fullmatch(name.encode()) is not None

    def cost_us(self, name: str) -> int:
        """Return how long `matches` takes at worst."""
        return 3 + len(name) * self._instructions // _STEPS_PER_US


@lru_cache(maxsize=_KEPT)
def compile_pattern(pattern: str) -> Pattern:
    """Raises KafkaError with INVALID_REGULAR_EXPRESSION if the pattern is invalid or too large."""
    _check(len(pattern), MAX_PATTERN_CHARS, "characters")
    _check(sum(map(int, _REPETITION.findall(pattern))), MAX_REPETITIONS, "counted repetitions")
    _check(len(_UNICODE_CLASS.findall(pattern)), MAX_UNICODE_CLASSES, "Unicode classes")
    # Import lazily, because most brokers never receive a pattern.
    re2: Any = import_module("re2")
    options = re2.Options()
    options.max_mem = MAX_COMPILED_BYTES
    options.never_capture = True
    options.log_errors = False
    try:
        return Pattern(re2.compile(pattern.encode(), options))
    except re2.error as error:
        reason = error.args[0]
        text = reason.decode(errors="replace") if isinstance(reason, bytes) else str(reason)
        raise KafkaError(
            ErrorCode.invalid_regular_expression, f"pattern {pattern!r} is not valid: {text}"
        ) from None


def _check(count: int, limit: int, what: str) -> None:
    if count > limit:
        raise KafkaError(
            ErrorCode.invalid_regular_expression, f"the pattern has {count} {what}; the limit is {limit}"
        )
