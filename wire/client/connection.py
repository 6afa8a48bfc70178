"""One blocking, authenticated connection to a broker."""

from __future__ import annotations

import contextlib
import itertools
import math
import socket
import ssl
import time
from collections.abc import Callable, Sequence
from typing import Any, Final, Self

from typing_extensions import Buffer

from wire import codec
from wire.addresses import join_address
from wire.admin import private_api
from wire.apis import ApiKey
from wire.client import sasl
from wire.client.settings import PLAINTEXT, AuthenticationError, ClientSecurity
from wire.errors import ErrorCode

MAX_RESPONSE_BYTES: Final = 256 << 20
REAUTHENTICATE_AT: Final = 0.8
"""The fraction of a session's lifetime after which the connection authenticates again (KIP-368)."""
_MAX_PIECES: Final = 512
"""Buffers per `sendmsg` call; Linux allows 1,024."""
_TLS_ALERT: Final = 0x15
_CORRELATION_ID: Final = slice(8, 12)
"""Its position in a request frame."""

_correlation_ids: Final = itertools.count(1)
"""Shared by all connections, so that a request sent on a broken one is never matched with another's response."""


def _zeroed(size_bytes: int) -> memoryview:
    return memoryview(bytearray(size_bytes))


class Connection:
    """A connection on which requests may be pipelined. Not thread-safe.

    Every method raises OSError if the connection breaks or a response takes longer than `timeout_s`. The constructor
    and the methods that send raise `AuthenticationError` if a certificate or a login is refused.

    Args:
        allocate: Returns writable memory for a response of the given size.
    """

    def __init__(
        self,
        host: str,
        port: int,
        *,
        security: ClientSecurity = PLAINTEXT,
        timeout_s: float = 60.0,
        client_id: str = "sealog",
        allocate: Callable[[int], memoryview] = _zeroed,
    ) -> None:
        self.address = join_address(host, port)
        self.client_id = client_id
        self._security = security
        self._allocate = allocate
        self._pending: set[int] = set()
        self._received: dict[int, memoryview] = {}
        self._reauthenticate_at = math.inf
        self._socket = socket.create_connection((host, port), timeout_s)
        try:
            self._socket.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
            if security.uses_tls:
                self._start_tls(host)
            if security.uses_sasl:
                self._authenticate()
        except BaseException:
            self.close()
            raise

    def close(self) -> None:
        with contextlib.suppress(OSError):
            self._socket.close()

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self.close()

    def call(self, key: int, version: int, /, **fields: Any) -> Any:
        """Send a Kafka request with these fields and return its decoded response."""
        return self.receive(key, version, self.send(key, version, **fields))

    def send(self, key: int, version: int, /, **fields: Any) -> int:
        """Send a Kafka request without waiting. Returns the correlation id to pass to `receive`."""
        return self._send(key, version, fields)

    def receive(self, key: int, version: int, correlation_id: int) -> Any:
        """Wait for the response to a request, and decode it."""
        return codec.decode_response(key, version, self.receive_frame(correlation_id))[1]

    def ask(self, key: int, request: private_api.Request) -> Any:
        """Call one of sealog's own APIs. The caller checks the response's `error`."""
        correlation_id = self.next_correlation_id()
        frame = private_api.encode_request(key, correlation_id, self.client_id, request)
        self.send_frame(correlation_id, [frame])
        return private_api.decode_response(key, self.receive_frame(correlation_id))[1]

    def exchange(self, frame: bytes) -> bytes:
        """Send an encoded request, and return the response without its length prefix."""
        correlation_id = int.from_bytes(frame[_CORRELATION_ID], "big")
        self.send_frame(correlation_id, [frame])
        return bytes(self.receive_frame(correlation_id))

    @staticmethod
    def next_correlation_id() -> int:
        return next(_correlation_ids) & 0x7FFFFFFF

    def send_frame(self, correlation_id: int, pieces: Sequence[Buffer]) -> None:
        """Send a request that the caller has encoded, length prefix included, in any number of pieces."""
        if time.monotonic() >= self._reauthenticate_at:
            self._authenticate()
        if len(pieces) == 1 or self._security.uses_tls:
            self._socket.sendall(b"".join(pieces))
        else:
            self._send_pieces(pieces)
        self._pending.add(correlation_id)

    def receive_frame(self, correlation_id: int) -> memoryview:
        """Wait for the response to a request. Returns it undecoded, without its length prefix."""
        if correlation_id not in self._pending:
            raise OSError(f"request {correlation_id} was sent on a connection that broke")
        while correlation_id not in self._received:
            prefix = self._read(4)
            size = int.from_bytes(prefix, "big")
            if not 4 <= size <= MAX_RESPONSE_BYTES:
                hint = "; it expects TLS, so set security.protocol" if prefix[0] == _TLS_ALERT else ""
                raise OSError(f"{self.address} did not send a Kafka response{hint}")
            frame = self._read(size).toreadonly()
            answered = int.from_bytes(frame[:4], "big")
            if answered not in self._pending:
                raise OSError(f"{self.address} answered request {answered}, which was not sent")
            self._received[answered] = frame
        self._pending.remove(correlation_id)
        return self._received.pop(correlation_id)

    def _send(self, key: int, version: int, fields: dict[str, Any]) -> int:
        correlation_id = self.next_correlation_id()
        entity = codec.build_request(key, version, None, **fields)
        frame = codec.encode_request(key, version, correlation_id, self.client_id, entity)
        self.send_frame(correlation_id, [frame])
        return correlation_id

    def _send_pieces(self, pieces: Sequence[Buffer]) -> None:
        left = [memoryview(piece).cast("B") for piece in pieces]
        first = 0
        while first < len(left):
            sent = self._socket.sendmsg(left[first : first + _MAX_PIECES])
            while first < len(left) and sent >= len(left[first]):
                sent -= len(left[first])
                first += 1
            if sent:
                left[first] = left[first][sent:]

    def _read(self, size_bytes: int) -> memoryview:
        buffer = self._allocate(size_bytes)
        position = 0
        while position < size_bytes:
            received = self._socket.recv_into(buffer[position:])
            if not received:
                raise ConnectionError("the broker closed the connection")
            position += received
        return buffer

    def _start_tls(self, host: str) -> None:
        try:
            self._socket = self._security.tls_context().wrap_socket(self._socket, server_hostname=host)
        except ssl.SSLCertVerificationError as error:
            raise AuthenticationError(
                f"the certificate of {self.address} is not valid: {error.verify_message}"
            ) from error

    def _authenticate(self) -> None:
        started = time.monotonic()
        self._reauthenticate_at = math.inf
        lifetime_s = 0.0

        # These bypass `call` and `send`, which subclasses may wrap.
        def request(key: int, version: int, **fields: Any) -> Any:
            frame = self.receive_frame(self._send(key, version, fields))
            return codec.decode_response(key, version, frame)[1]

        def exchange(message: bytes) -> bytes:
            nonlocal lifetime_s
            response = request(ApiKey.SASL_AUTHENTICATE, 2, auth_bytes=message)
            if response.error_code is ErrorCode.sasl_authentication_failed:
                raise AuthenticationError(f"{self.address}: {response.error_message}")
            if response.error_code is not ErrorCode.none:
                raise ConnectionError(f"{self.address}: {response.error_code.name}")
            lifetime_s = response.session_lifetime.total_seconds()
            return bytes(response.auth_bytes)

        mechanism = self._security.mechanism
        handshake = request(ApiKey.SASL_HANDSHAKE, 1, mechanism=mechanism)
        if handshake.error_code is not ErrorCode.none:
            enabled = ", ".join(handshake.mechanisms) or "no SASL mechanism"
            raise AuthenticationError(f"{self.address} does not accept {mechanism}; it offers {enabled}")
        sasl.authenticate(self._security, exchange)
        if lifetime_s > 0:
            self._reauthenticate_at = started + REAUTHENTICATE_AT * lifetime_s
