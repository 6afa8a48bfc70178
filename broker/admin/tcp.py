"""The `Transport` of the `sealog` command: a TCP connection per request."""

from __future__ import annotations

import asyncio
from typing import Final

from broker.config.broker_config import parse_address

MAX_RESPONSE_BYTES: Final = 256 << 20


class TcpTransport:
    """See `broker.admin.client.Transport`."""

    async def exchange(self, address: str, frame: bytes) -> bytes:
        reader, writer = await asyncio.open_connection(*parse_address(address))
        try:
            writer.write(frame)
            size = int.from_bytes(await reader.readexactly(4), "big")
            if size > MAX_RESPONSE_BYTES:
                raise OSError("the response is not Kafka's protocol")
            return await reader.readexactly(size)
        except EOFError:
            raise ConnectionError("the broker closed the connection") from None
        finally:
            writer.close()
