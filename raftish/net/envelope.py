"""The encoding of typed messages between nodes.

    payload    version u8 | kind u8 | call id u64 | body          big-endian
    body       a MessagePack array: the message's tag, then its fields in declaration order

This package defines no messages. The application declares them as subclasses of `PeerMessage` and lists them in a
`MessageCodec`. See docs/internals/peer-protocol.md, "Encoding".
"""

from __future__ import annotations

import functools
import operator
import struct
from collections.abc import Iterable
from enum import IntEnum
from typing import Any, Final, Generic, TypeVar, get_args, get_origin

import msgspec

OLDEST_PROTOCOL_VERSION: Final = 4
"""The handshake refuses a node that speaks nothing from this version to `PROTOCOL_VERSION`."""
PROTOCOL_VERSION: Final = 4
"""Raise this only for a change that the rules under "Changing the protocol" cannot express."""

_HEADER: Final = struct.Struct(">BBQ")


class PeerMessage(msgspec.Struct, frozen=True, array_like=True):
    """Base class of messages between nodes. Every concrete subclass sets a unique integer `tag`.

    Fields are encoded by position. A decoder ignores extra trailing fields and fills in missing ones that have
    defaults.
    """


R = TypeVar("R", bound=PeerMessage)


class Request(PeerMessage, Generic[R], frozen=True):
    """Base class of messages that expect a response of type `R`, which may be a union."""


class Kind(IntEnum):
    ONE_WAY = 0
    REQUEST = 1
    RESPONSE = 2


class Envelope(msgspec.Struct):
    kind: Kind
    call_id: int
    """Pairs a response with its request; 0 in a one-way message."""
    message: PeerMessage


class InvalidPeerMessage(ValueError):
    """A payload that is malformed, or has a version or tag that this node does not know."""


class MessageCodec:
    """Encodes and validates a fixed set of message types.

    Args:
        types: All one-way messages and requests. The response types are taken from the requests.

    Raises:
        TypeError: A type has no tag, or two types share one.
    """

    def __init__(self, types: Iterable[type[PeerMessage]]) -> None:
        self.responses: dict[type[PeerMessage], tuple[type[PeerMessage], ...]] = {}
        """The allowed response types of each request type."""
        self.kinds: dict[type[PeerMessage], Kind] = {}
        for message_type in types:
            if issubclass(message_type, Request):
                self.kinds[message_type] = Kind.REQUEST
                self.responses[message_type] = _response_types(message_type)
                self.kinds |= dict.fromkeys(self.responses[message_type], Kind.RESPONSE)
            else:
                self.kinds[message_type] = Kind.ONE_WAY
        for message_type in self.kinds:
            if not isinstance(message_type.__struct_config__.tag, int):
                raise TypeError(f"{message_type.__name__} needs an integer tag")
        self._encode = msgspec.msgpack.Encoder().encode
        self._decode = msgspec.msgpack.Decoder(functools.reduce(operator.or_, self.kinds)).decode

    def encode(self, message: PeerMessage, call_id: int = 0) -> bytes:
        """Return the payload of `message`. Raises KeyError if its type is not listed in this codec."""
        return _HEADER.pack(PROTOCOL_VERSION, self.kinds[type(message)], call_id) + self._encode(message)

    def decode(self, payload: bytes) -> Envelope:
        """Parse a payload and check the type and range of every field.

        Raises:
            InvalidPeerMessage: For every input that is not a valid message.
        """
        if payload and payload[0] != PROTOCOL_VERSION:
            raise InvalidPeerMessage(
                f"peer protocol version {payload[0]} is not supported; this node speaks version {PROTOCOL_VERSION}"
            )
        try:
            _, kind, call_id = _HEADER.unpack_from(payload)
            message: PeerMessage = self._decode(memoryview(payload)[_HEADER.size :])
        except (struct.error, msgspec.DecodeError, ValueError, RecursionError) as error:
            raise InvalidPeerMessage(f"malformed or unknown message: {error}") from error
        expected = self.kinds[type(message)]
        if kind != expected:
            raise InvalidPeerMessage(f"{type(message).__name__} cannot be sent as message kind {kind}")
        return Envelope(expected, call_id, message)


def _response_types(request_type: Any) -> tuple[type[PeerMessage], ...]:
    """Return the `R` of `class X(Request[R])`, with a union split into its members."""
    (response,) = next(get_args(base) for base in request_type.__orig_bases__ if get_origin(base) is Request)
    return get_args(response) or (response,)
