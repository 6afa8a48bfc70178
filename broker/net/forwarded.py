"""How a forwarded request names its original caller.

The caller travels in the request header's client id, so a forwarded request is an ordinary Kafka frame of any API and
version. Only sessions on a tunnel from another node read the client id this way; a client cannot claim a principal.
"""

from __future__ import annotations

from typing import Final

import msgspec

from broker.security.caller import Caller
from wire.codec.header import ProtocolError

MAX_CLIENT_ID_CHARS: Final = 2_048
"""A longer client id is cut, so that it fits in the header together with the caller."""

_DECODER: Final = msgspec.json.Decoder(tuple[Caller, str])


def pack(caller: Caller, client_id: str) -> str:
    """The client id of the forwarded request."""
    return msgspec.json.encode((caller, client_id[:MAX_CLIENT_ID_CHARS])).decode()


def unpack(client_id: str | None) -> tuple[Caller, str]:
    """The original caller and client id. Raises ProtocolError."""
    try:
        return _DECODER.decode(client_id or "")
    except msgspec.MsgspecError:
        raise ProtocolError("a forwarded request does not name its caller") from None
