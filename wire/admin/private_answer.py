"""The fields that all responses of sealog's own APIs share."""

from __future__ import annotations

from msgspec import Struct

from wire.errors import ErrorCode


class Answer(Struct, frozen=True, kw_only=True):
    """Base class of responses. `error` is a Kafka error code (0 for success); `message` explains it.

    Every field of a subclass has a default, so that an error can be sent as an instance of this class.
    """

    error: int = 0
    message: str | None = None

    @property
    def error_code(self) -> ErrorCode:
        return ErrorCode(self.error)
