"""Compiles regular expressions supplied by clients.

RE2 guarantees matching in linear time for any pattern, and the memory of a compiled pattern is capped.
"""

from __future__ import annotations

from functools import lru_cache
from importlib import import_module
from typing import Any, Final

from wire.errors import ErrorCode, KafkaError

MAX_PATTERN_CHARS: Final = 4_096

_MEMORY_BYTES: Final = 1 << 20
_KEPT: Final = 64


@lru_cache(maxsize=_KEPT)
def compile_pattern(pattern: str) -> Any:
    """Compile a pattern and return an object with a `fullmatch(text)` method.

    Raises:
        KafkaError: INVALID_REGULAR_EXPRESSION if the pattern is invalid or too long.
    """
    if len(pattern) > MAX_PATTERN_CHARS:
        raise KafkaError(
            ErrorCode.invalid_regular_expression,
            f"the pattern has {len(pattern)} characters; the limit is {MAX_PATTERN_CHARS}",
        )
    # Import lazily, because most brokers never receive a pattern.
    re2: Any = import_module("re2")
    options = re2.Options()
    options.max_mem = _MEMORY_BYTES
    options.log_errors = False
    try:
        return re2.compile(pattern, options)
    except re2.error as error:
        reason = error.args[0]
        text = reason.decode(errors="replace") if isinstance(reason, bytes) else str(reason)
        raise KafkaError(
            ErrorCode.invalid_regular_expression, f"pattern {pattern!r} is not valid: {text}"
        ) from None
