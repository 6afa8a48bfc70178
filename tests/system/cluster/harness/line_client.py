"""A client for the JSON-lines protocol of `tests.system.cluster.raft_service`."""

from __future__ import annotations

import contextlib
import json
import socket
from typing import Any

from tests.system.cluster.harness.links import Address

ASK_TIMEOUT_S = 0.7


class LineClient:
    """A connection to one node that reconnects after a failure."""

    def __init__(self, address: Address) -> None:
        self._address = address
        self._stream: Any = None
        self._socket: socket.socket | None = None

    def ask(self, timeout_s: float = ASK_TIMEOUT_S, **request: object) -> dict[str, Any] | None:
        """Send a request and return the response, or None on a timeout, in which case it may still have taken
        effect.
        """
        try:
            if self._socket is None:
                self._socket = socket.create_connection(self._address, timeout_s)
                self._stream = self._socket.makefile("rwb")
            self._socket.settimeout(timeout_s)
            self._stream.write(json.dumps(request).encode() + b"\n")
            self._stream.flush()
            line = self._stream.readline()
            if line:
                answer: dict[str, Any] = json.loads(line)
                return answer
        except (OSError, ValueError):
            pass
        self.close()
        return None

    def close(self) -> None:
        if self._socket is not None:
            with contextlib.suppress(OSError):
                self._stream.close()
            self._socket.close()
        self._socket = None
