"""The server side of TLS for one connection, without I/O.

The event loop's own TLS transport is not used because it reports a connection only after the handshake, which would
exempt handshakes from the connection limits, and because it hides how much of a response is still unsent.
"""

from __future__ import annotations

import ssl
from collections.abc import Iterator, Sequence
from typing import Final

from typing_extensions import Buffer

_RECORD_BYTES: Final = 16 << 10
_PIECE_BYTES: Final = 4 * _RECORD_BYTES
"""A `MemoryBIO` never shrinks, so an idle connection would keep the memory of its largest message."""


def _pieces(data: bytes | memoryview) -> Iterator[memoryview]:
    view = memoryview(data)
    return (view[start : start + _PIECE_BYTES] for start in range(0, len(view), _PIECE_BYTES))


class TlsStream:
    """Ciphertext in, plaintext out, and the reverse. Methods raise `ssl.SSLError` when the connection must end."""

    def __init__(self, context: ssl.SSLContext) -> None:
        self.is_established = False
        self.has_ended = False
        """The client has sent its close_notify alert."""
        self._incoming = ssl.MemoryBIO()
        self._outgoing = ssl.MemoryBIO()
        self._tls = context.wrap_bio(self._incoming, self._outgoing, server_side=True)

    def client_certificate(self) -> bytes | None:
        """The verified certificate in DER form; None if the client sent none."""
        return self._tls.getpeercert(binary_form=True)

    def decrypt(self, ciphertext: bytes | memoryview) -> bytes:
        """The plaintext that is complete so far. Afterwards, send `take_output()` to the client."""
        if len(ciphertext) > _PIECE_BYTES:
            return b"".join(map(self.decrypt, _pieces(ciphertext)))
        self._incoming.write(ciphertext)
        records = []
        try:
            if not self.is_established:
                self._tls.do_handshake()
                self.is_established = True
            while record := self._tls.read(_RECORD_BYTES):
                records.append(record)
        except ssl.SSLWantReadError:
            return b"".join(records)
        if self._incoming.pending:
            raise ssl.SSLError("data after the end of the TLS session")
        self.has_ended = True
        return b"".join(records)

    def encrypt(self, buffers: Sequence[Buffer]) -> bytes:
        """The ciphertext to send."""
        # Joined first, since each write would make at least one TLS record of its own.
        plaintext = b"".join(buffers)
        if len(plaintext) > _PIECE_BYTES:
            return b"".join(map(self._encrypt_piece, _pieces(plaintext)))
        self._tls.write(plaintext)
        return self._outgoing.read()

    def _encrypt_piece(self, plaintext: memoryview) -> bytes:
        self._tls.write(plaintext)
        return self._outgoing.read()

    def shut_down(self) -> bytes:
        """Return the close_notify alert that answers the client's. Call this once, after `has_ended` is set."""
        self._tls.unwrap()
        return self._outgoing.read()

    def take_output(self) -> bytes:
        """Handshake messages and alerts that are due to the client."""
        return self._outgoing.read()
