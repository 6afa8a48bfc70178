"""Forwards requests to the controller through tunnels to its peer port, and gives up when it loses its leadership.

A client whose request is given up is disconnected and asks another node, which finds the new controller sooner than
waiting here would.
"""

from __future__ import annotations

import asyncio
import logging
import time
from collections.abc import Awaitable, Callable
from typing import Final, TypeVar

log = logging.getLogger("sealog")

NO_CONTROLLER_WAIT_S: Final = 0.5
"""How long a request waits while no controller is known."""
CONNECT_TIMEOUT_S: Final = 2.0
POLL_S: Final = 0.05
"""The back-off between connection attempts, and between checks of the route, which a peer's silence can change."""
MAX_IDLE_TUNNELS: Final = 16
MAX_ANSWER_BYTES: Final = 256 << 20

Tunnel = tuple[asyncio.StreamReader, asyncio.StreamWriter]
T = TypeVar("T")


class _GivenUp(Exception):
    """There is no controller, or it is another node now."""


class LeaderRelay:
    """A `broker.api.forwarding.Relay` that has one request at a time in each of its tunnels.

    Args:
        leader: Returns the controller's node id, or that of a node that forwards to it; None if there is neither.
        connect: Opens a tunnel to a node. Raises OSError.
    """

    def __init__(self, leader: Callable[[], int | None], connect: Callable[[int], Awaitable[Tunnel]]) -> None:
        self._leader = leader
        self._open_tunnel = connect
        self._idle: list[tuple[int, asyncio.StreamReader, asyncio.StreamWriter]] = []
        self._tasks: set[asyncio.Task[None]] = set()

    def ask(self, frame: bytes, done: Callable[[bytes | None], None]) -> None:
        task = asyncio.get_running_loop().create_task(self._ask(frame, done))
        self._tasks.add(task)
        task.add_done_callback(self._tasks.discard)

    async def _ask(self, frame: bytes, done: Callable[[bytes | None], None]) -> None:
        answer = None
        try:
            node, reader, writer = await self._connect()
            try:
                writer.write(frame)
                answer = await self._while_it_leads(node, _read_answer(reader))
            finally:
                if answer is not None and len(self._idle) < MAX_IDLE_TUNNELS:
                    self._idle.append((node, reader, writer))
                else:
                    writer.close()
        except (OSError, EOFError, _GivenUp) as error:
            log.debug("a request could not be forwarded to the controller: %s", error)
        done(answer)

    async def _connect(self) -> tuple[int, asyncio.StreamReader, asyncio.StreamWriter]:
        """Raises `_GivenUp`."""
        ends = time.monotonic() + NO_CONTROLLER_WAIT_S
        while time.monotonic() < ends:
            node = self._leader()
            while self._idle:
                kept = self._idle.pop()
                if kept[0] == node and not kept[1].at_eof() and not kept[2].is_closing():
                    return kept
                kept[2].close()
            if node is not None:
                try:
                    opening = asyncio.wait_for(self._open_tunnel(node), CONNECT_TIMEOUT_S)
                    return node, *await self._while_it_leads(node, opening)
                except OSError as error:
                    log.debug("no tunnel to node %d: %r", node, error)
            await asyncio.sleep(POLL_S)
        raise _GivenUp("no controller is reachable")

    async def _while_it_leads(self, node: int, work: Awaitable[T]) -> T:
        """Raises `_GivenUp`. A controller that hangs or is cut off neither responds nor closes the tunnel."""
        task = asyncio.ensure_future(work)
        led = time.monotonic()
        try:
            while not task.done():
                await asyncio.wait({task}, timeout=POLL_S)
                now = self._leader()
                if now == node:
                    led = time.monotonic()
                elif now is not None or time.monotonic() - led > NO_CONTROLLER_WAIT_S:
                    break
            if not task.done():
                raise _GivenUp(f"node {node} is no longer the controller")
            return task.result()
        finally:
            task.cancel()

    def close(self) -> None:
        for task in self._tasks:
            task.cancel()
        for _, _, writer in self._idle:
            writer.close()


async def ask_node(connect: Callable[[int], Awaitable[Tunnel]], node: int, frame: bytes) -> bytes:
    """Send one frame from `broker.net.forwarded` to any node, and return the response frame with its length prefix.

    Raises:
        OSError: The node is unreachable, or it closed the tunnel.
    """
    reader, writer = await connect(node)
    try:
        writer.write(frame)
        answer = await _read_answer(reader)
    except EOFError as error:
        raise ConnectionError(f"node {node} closed the tunnel") from error
    finally:
        writer.close()
    if answer is None:
        raise ConnectionError(f"the response of node {node} is too large")
    return answer


async def _read_answer(reader: asyncio.StreamReader) -> bytes | None:
    """Read one response frame. Returns None if it is too large."""
    head = await reader.readexactly(4)
    size = int.from_bytes(head, "big")
    return head + await reader.readexactly(size) if size <= MAX_ANSWER_BYTES else None
