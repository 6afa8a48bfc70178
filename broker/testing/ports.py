"""Allocates ports on 127.0.0.1 for servers that are stopped and restarted on the same port.

The ports lie below the kernel's ephemeral range, so an outgoing connection cannot take one while its server is
down. Each process reserves whole blocks of ports by holding the first port of the block, so processes that use this
module do not collide.
"""

from __future__ import annotations

import random
import socket
from pathlib import Path
from typing import Final

LOWEST: Final = 20_000
EPHEMERAL_RANGE: Final = Path("/proc/sys/net/ipv4/ip_local_port_range")
USUAL_EPHEMERAL: Final = 32_768
TRIES: Final = 1_000
BLOCK: Final = 32

_held: list[socket.socket] = []
_left: list[int] = []
_random = random.Random()  # Not the global one: two programs with the same seed would try the same ports.


def free_port() -> int:
    """Return a port that was just free for TCP and UDP, and that no running process has been given.

    Raises:
        OSError: No free port was found.
    """
    for _ in range(TRIES):
        if not _left:
            _try_a_block()
        elif _is_free(port := _left.pop()):
            return port
    raise OSError(f"no free port found from {LOWEST} on")


def _try_a_block() -> None:
    high = _lowest_ephemeral()
    if high <= LOWEST + BLOCK:
        high = USUAL_EPHEMERAL  # The ephemeral range covers all candidates on this machine.
    first = _random.randrange(LOWEST, high - BLOCK, BLOCK)
    holder = socket.socket(socket.AF_INET, socket.SOCK_DGRAM)
    try:
        holder.bind(("127.0.0.1", first))
    except OSError:
        holder.close()
    else:
        _held.append(holder)
        _left.extend(range(first + 1, first + BLOCK))


def _lowest_ephemeral() -> int:
    try:
        return int(EPHEMERAL_RANGE.read_text().split()[0])
    except (OSError, ValueError, IndexError):
        return USUAL_EPHEMERAL


def _is_free(port: int) -> bool:
    for kind in (socket.SOCK_STREAM, socket.SOCK_DGRAM):
        with socket.socket(socket.AF_INET, kind) as probe:
            try:
                probe.bind(("127.0.0.1", port))
            except OSError:
                return False
    return True
