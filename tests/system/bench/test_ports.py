"""Port allocation for servers that restart on the same port."""

from __future__ import annotations

import socket
import subprocess
import sys
from pathlib import Path

import pytest

from bench.systems.server_process import CHECKOUT
from broker.testing import ports


def test_no_outgoing_connection_can_take_a_servers_port() -> None:
    lowest = int(Path("/proc/sys/net/ipv4/ip_local_port_range").read_text().split()[0])
    given = [ports.free_port() for _ in range(50)]
    assert len(set(given)) == 50
    assert all(ports.LOWEST <= port < lowest for port in given)


@pytest.mark.parametrize("kind", [socket.SOCK_STREAM, socket.SOCK_DGRAM])
def test_a_port_in_use_is_skipped(monkeypatch: pytest.MonkeyPatch, kind: socket.SocketKind) -> None:
    taken = ports.free_port()
    monkeypatch.setattr(ports, "_left", [])
    monkeypatch.setattr(ports, "_try_a_block", lambda: ports._left.append(taken))
    with socket.socket(socket.AF_INET, kind) as one:
        one.bind(("127.0.0.1", taken))
        with pytest.raises(OSError, match="no free port"):
            ports.free_port()
    assert ports.free_port() == taken


def test_reserved_ports_are_not_given_to_another_process():
    """Otherwise another process could take the port of a stopped node, and two test clusters would connect."""
    mine = {ports.free_port() for _ in range(300)}
    script = "from broker.testing.ports import free_port; print(*(free_port() for _ in range(300)))"
    others = subprocess.check_output([sys.executable, "-c", script], cwd=CHECKOUT).split()
    assert len(others) == 300
    assert mine.isdisjoint(map(int, others))
