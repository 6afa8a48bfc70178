"""The retry loop for requests to brokers and to the object store."""

from __future__ import annotations

import time
from collections.abc import Callable
from typing import Final, TypeVar

from pyspark_sealog.errors import SealogError

T = TypeVar("T")

_FIRST_BACKOFF_S: Final = 0.05
_MAX_BACKOFF_S: Final = 1.0


def retry(action: str, call: Callable[[], T], timeout_s: float, recover: Callable[[Exception], bool]) -> T:
    """Repeat `call` with exponential backoff until it succeeds.

    Args:
        action: Describes the call in the error message.
        call: Must be idempotent.
        timeout_s: The value of `kafka.default.api.timeout.ms`.
        recover: Receives each error, and returns whether to try again. Otherwise the error is raised.

    Raises:
        SealogError: The timeout has passed.
    """
    deadline = time.monotonic() + timeout_s
    backoff_s = _FIRST_BACKOFF_S
    while True:
        try:
            return call()
        except Exception as error:
            if not recover(error):
                raise
            if time.monotonic() + backoff_s > deadline:
                raise SealogError(
                    f"{action} did not succeed within {timeout_s:g} s (kafka.default.api.timeout.ms): {error}"
                ) from error
        time.sleep(backoff_s)
        backoff_s = min(backoff_s * 2, _MAX_BACKOFF_S)
