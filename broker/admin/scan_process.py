"""Runs scans in a child process.

A thread would compete with a broker's event loop for the interpreter lock. Nor could it be contained: ten bytes of
Avro can describe an array of 2^60 nulls, and a deeply nested value overflows the decoder's C stack.

The processes exchange msgpack messages with a length prefix. The first holds the registry's settings. The child exits
when its standard input closes, so it does not outlive its parent.
"""

from __future__ import annotations

import asyncio
import logging
import os
import resource
import sys
from asyncio.subprocess import PIPE, Process
from contextlib import AbstractAsyncContextManager, aclosing, nullcontext, suppress
from typing import Final

from msgspec import msgpack
from msgspec.structs import replace

from broker.admin.scan import LocalScanner, Scan, Scanned, Scanner
from wire.client.routing import Unavailable
from wire.errors import ErrorCode, KafkaError
from wire.schemas.settings import RegistrySettings

log = logging.getLogger("sealog")

MAX_MEMORY_BYTES: Final = 512 << 20
TIMEOUT_S: Final = 30.0
IDLE_S: Final = 60.0
"""An unused process is stopped after this time."""
_PREFIX_BYTES: Final = 4

_Reply = Scanned | tuple[int, str | None]
"""The result, or the code and message of a KafkaError."""


class ScanProcess:
    """A `Scanner` whose scans take turns in one process, which is started on demand."""

    def __init__(self, registry: RegistrySettings | None) -> None:
        self._registry = registry
        self._lock = asyncio.Lock()
        self._process: Process | None = None
        self._idle_timer: asyncio.TimerHandle | None = None

    async def scan(self, request: Scan) -> Scanned:
        async with self._lock:
            try:
                reply = await self._exchange(request)
            except Unavailable as error:
                # The operator is probably looking for this very record, so show it as it is.
                log.warning("%s; these records are shown without their schemas", error)
                failure = "a record in this part of the log crashes or stalls the decoder"
                reply = await self._exchange(replace(request, decoder_failure=failure))
        if isinstance(reply, tuple):
            raise KafkaError(ErrorCode(reply[0]), reply[1])
        return reply

    async def _exchange(self, request: Scan) -> _Reply:
        if self._idle_timer is not None:
            self._idle_timer.cancel()
        try:
            async with asyncio.timeout(TIMEOUT_S):
                if self._process is None or self._process.returncode is not None:
                    self._process = await self._start()
                requests, replies = self._process.stdin, self._process.stdout
                assert requests is not None
                assert replies is not None
                requests.write(_frame(request))
                body = await replies.readexactly(int.from_bytes(await replies.readexactly(_PREFIX_BYTES)))
        except BaseException as error:
            await self.aclose()  # A late reply must not reach the next caller.
            if isinstance(error, OSError | EOFError):
                raise Unavailable(f"the process that decodes records failed ({error!r})") from error
            raise
        self._idle_timer = asyncio.get_running_loop().call_later(IDLE_S, self.close)
        reply: _Reply = msgpack.decode(body, type=_Reply)
        return reply

    async def _start(self) -> Process:
        process = await asyncio.create_subprocess_exec(
            *(sys.executable, "-P", "-m", __name__),
            stdin=PIPE,
            stdout=PIPE,
            env=os.environ | {"PYTHONPATH": os.pathsep.join(filter(None, sys.path))},
            start_new_session=True,  # Ctrl-C is for the parent.
        )
        assert process.stdin is not None
        process.stdin.write(_frame(self._registry))
        return process

    async def aclose(self) -> None:
        """Like `close`, and wait until the process has exited."""
        process = self._process
        self.close()
        if process is not None:
            await process.communicate()

    def close(self) -> None:
        """Stop the process. The next scan starts another."""
        if self._process is not None:
            with suppress(ProcessLookupError):
                self._process.kill()
            self._process = None


def command_scanner(registry: RegistrySettings | None) -> AbstractAsyncContextManager[Scanner]:
    """The scanner of a command, which needs a child process only to contain the decoders."""
    return nullcontext(LocalScanner()) if registry is None else aclosing(ScanProcess(registry))


def _frame(message: object) -> bytes:
    body = msgpack.encode(message)
    return len(body).to_bytes(_PREFIX_BYTES) + body


def _read() -> bytes:
    return sys.stdin.buffer.read(int.from_bytes(sys.stdin.buffer.read(_PREFIX_BYTES)))


async def _serve() -> None:
    with suppress(ValueError):  # The limit is lower already, or the system has none.
        resource.setrlimit(resource.RLIMIT_DATA, (MAX_MEMORY_BYTES, MAX_MEMORY_BYTES))
    resource.setrlimit(resource.RLIMIT_CORE, (0, 0))
    scanner = LocalScanner(msgpack.decode(_read(), type=RegistrySettings | None))
    while body := _read():
        reply: _Reply
        try:
            reply = await scanner.scan(msgpack.decode(body, type=Scan))
        except KafkaError as error:
            reply = int(error.code), error.message
        sys.stdout.buffer.write(_frame(reply))
        sys.stdout.buffer.flush()


if __name__ == "__main__":
    asyncio.run(_serve())
