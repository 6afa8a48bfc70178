"""A TCP proxy in front of the object store, which stops a chosen request so that a test can kill a process there."""

from __future__ import annotations

import contextlib
import re
import socket
import threading
from typing import Self

TIMEOUT_S = 120.0
_REQUEST_LINE = re.compile(rb"(?:GET|PUT|POST|DELETE|HEAD) /\S* HTTP/1\.1(?=\r\n)")


class Gate:
    """Forwards connections to `port` on 127.0.0.1. `requests` lists the request lines that have arrived."""

    def __init__(self, port: int) -> None:
        self.requests: list[str] = []
        self._target = ("127.0.0.1", port)
        self._listener = socket.create_server(("127.0.0.1", 0))
        self.endpoint = f"http://127.0.0.1:{self._listener.getsockname()[1]}"
        self._pattern: str | None = None
        self._reached = threading.Event()
        self._released = threading.Event()

    def __enter__(self) -> Self:
        threading.Thread(target=self._accept, daemon=True).start()
        return self

    def __exit__(self, *_: object) -> None:
        self.release()
        self._listener.shutdown(socket.SHUT_RDWR)
        self._listener.close()

    def hold(self, pattern: str) -> None:
        """Hold back every request whose first line matches the regular expression, until `release`."""
        self._reached, self._released = threading.Event(), threading.Event()
        self._pattern = pattern

    def wait_until_reached(self) -> None:
        assert self._reached.wait(TIMEOUT_S), f"no request matched {self._pattern}: {self.requests[-10:]}"

    def release(self) -> None:
        """Forward the held requests, also those whose senders have died meanwhile."""
        self._pattern = None
        self._released.set()

    def _accept(self) -> None:
        while True:
            try:
                client, _ = self._listener.accept()
            except OSError:
                return
            threading.Thread(target=self._serve, args=(client,), daemon=True).start()

    def _serve(self, client: socket.socket) -> None:
        # A broken connection on one side is passed on by closing the other.
        with client, contextlib.suppress(OSError), socket.create_connection(self._target) as server:
            for side in (client, server):
                side.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
            responses = threading.Thread(target=_forward_responses, args=(server, client), daemon=True)
            responses.start()
            with contextlib.suppress(OSError):
                while data := client.recv(1 << 20):
                    self._inspect(data)
                    server.sendall(data)
            server.shutdown(socket.SHUT_WR)
            responses.join()

    def _inspect(self, data: bytes) -> None:
        # A client sends a request only after the previous response, so a request line starts a read.
        if (line := _REQUEST_LINE.match(data)) is None:
            return
        self.requests.append(line[0].decode())
        reached, released, pattern = self._reached, self._released, self._pattern
        if pattern is not None and re.search(pattern, line[0].decode()):
            reached.set()
            released.wait()


def _forward_responses(server: socket.socket, client: socket.socket) -> None:
    with contextlib.suppress(OSError):
        while data := server.recv(1 << 20):
            client.sendall(data)
    with contextlib.suppress(OSError):
        client.shutdown(socket.SHUT_RDWR)
