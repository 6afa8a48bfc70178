"""A server that makes the system calls of a transaction and nothing else: `python -m bench.systems.floor`.

It runs on the broker's event loop and disk layer. The requests of one event-loop iteration go to a data file in one
write, and a short record for each goes to a metadata file. A commit waits for a flush of both files. Responses are
fixed bytes. No broker that uses this event loop and flushes every commit can spend less CPU time.
"""

from __future__ import annotations

import asyncio
import signal
import socket
import sys
from collections.abc import Sequence
from pathlib import Path
from typing import cast

import uvloop

from bench.systems.server_process import ServerProcess
from storage.io.real_disk import RealDisk

RECORD = bytes(400)
"""About the size of the metadata that the broker writes for a request."""
PRODUCED = (150).to_bytes(4, "big") + bytes(150)
ENDED = (22).to_bytes(4, "big") + bytes(22)
"""An EndTxn v5 response without an error."""


class FloorProcess(ServerProcess):
    """The server of this module as a subprocess."""

    def command(self) -> Sequence[str]:
        return [sys.executable, "-m", "bench.systems.floor", str(self.data), self.address]

    def is_ready(self) -> bool:
        with socket.socket() as probe:
            return probe.connect_ex(("127.0.0.1", self.port)) == 0


class _Files:
    """Writes once per event-loop iteration, and runs one flush round at a time."""

    def __init__(self, folder: Path) -> None:
        self._loop = asyncio.get_running_loop()
        self._disk = RealDisk(str(folder), self._loop.call_soon_threadsafe, readers=self._loop)
        self._data, self._metadata = (self._disk.open(name, create=True) for name in ("data", "metadata"))
        self._data.allocate(0, 256 << 20)
        self._metadata.allocate(0, 64 << 20)
        self._data_end = self._metadata_end = self._unfinished_flushes = 0
        self._requests: list[tuple[asyncio.Transport, bytes]] = []
        self._commits: list[asyncio.Transport] = []
        self._flushing: list[asyncio.Transport] = []

    def add(self, transport: asyncio.Transport, request: bytes) -> None:
        if not self._requests:
            self._loop.call_soon(self._write)
        self._requests.append((transport, request))

    def _write(self) -> None:
        requests, self._requests = self._requests, []
        records = RECORD * len(requests)
        self._metadata.pwritev([records], self._metadata_end)
        self._metadata_end += len(records)
        if batches := b"".join([request for _, request in requests if request[5] == 0]):
            self._data.pwritev([batches], self._data_end)
            self._data_end += len(batches)
        for transport, request in requests:
            if request[5] == 0:  # the API key of Produce
                transport.write(PRODUCED)
            else:
                self._commits.append(transport)
        self._flush()

    def _flush(self) -> None:
        if self._commits and not self._unfinished_flushes:
            self._flushing, self._commits = self._commits, []
            self._unfinished_flushes = 2
            self._disk.start_flush(self._data, self._flushed)
            self._disk.start_flush(self._metadata, self._flushed)

    def _flushed(self, error: OSError | None) -> None:
        if error is not None:
            sys.exit(f"a flush failed: {error}")
        self._unfinished_flushes -= 1
        if not self._unfinished_flushes:
            for transport in self._flushing:
                transport.write(ENDED)
            self._flush()


class _Client(asyncio.Protocol):
    """A connection with one request in flight."""

    def __init__(self, files: _Files) -> None:
        self._files = files
        self._received = b""

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self._transport = cast(asyncio.Transport, transport)

    def data_received(self, data: bytes) -> None:
        self._received += data
        if len(self._received) == 4 + int.from_bytes(self._received[:4], "big"):
            self._files.add(self._transport, self._received)
            self._received = b""


async def _serve(folder: Path, address: str) -> None:
    folder.mkdir(parents=True, exist_ok=True)
    loop, files, stop = asyncio.get_running_loop(), _Files(folder), asyncio.Event()
    loop.add_signal_handler(signal.SIGTERM, stop.set)
    host, _, port = address.rpartition(":")
    await loop.create_server(lambda: _Client(files), host, int(port))
    await stop.wait()


if __name__ == "__main__":
    uvloop.run(_serve(Path(sys.argv[1]), sys.argv[2]))
