"""Kafka's error codes, and the exception that carries one to the request handler."""

from __future__ import annotations

from typing import Final

from kio.schema.errors import ErrorCode

__all__ = ("NO_ERROR", "ErrorCode", "KafkaError")

NO_ERROR: Final = ErrorCode.none


class KafkaError(Exception):
    """A failure that has a Kafka error code.

    `message` is sent to the client if the response has a field for it. It is None if the code says enough.
    """

    def __init__(self, code: ErrorCode, message: str | None = None) -> None:
        super().__init__(code, message)
        self.code: Final = code
        self.message: Final = message

    @property
    def retriable(self) -> bool:
        """Whether clients retry automatically after this error."""
        return self.code.retriable

    def __str__(self) -> str:
        return self.code.name if self.message is None else f"{self.code.name}: {self.message}"


class MalformedRequest(Exception):
    """The bytes are not a valid message. The connection that they came from must be closed."""
