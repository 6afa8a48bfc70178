"""Exceptions raised by the connector. Each message says what failed and what to do about it."""

from __future__ import annotations


class SealogError(Exception):
    """Base class of the connector's errors."""


class OptionError(SealogError, ValueError):
    """An option or a column is unknown, has an invalid value, or conflicts with another one."""


class DataLossError(SealogError):
    """Records that the query has to read were deleted, possibly together with their topic."""


class UnknownTopicError(SealogError):
    """The controller confirms that a topic or partition does not exist."""


class TableError(SealogError):
    """A table cannot be continued with this topic or these options."""


class BatchConflictError(SealogError):
    """The batch id is already committed, and the sink cannot prove that it was committed with this batch."""


def timed_out(action: str, timeout_s: float, last: Exception) -> SealogError:
    """The error for an action that was retried for `kafka.default.api.timeout.ms`."""
    return SealogError(
        f"{action} did not succeed within {timeout_s:g} s (kafka.default.api.timeout.ms): {last}"
    )
