"""State machines do no I/O (docs/design.md, "Layers"). The import layers are checked by `lint-imports`."""

from __future__ import annotations

import ast
from collections.abc import Iterator
from functools import lru_cache
from pathlib import Path

import pytest

ROOT = Path(__file__).resolve().parents[2]

PACKAGES = ("broker", "raftish", "storage", "txn", "wire")

STATE_MACHINES_AVOID = {"time", "random", "socket", "threading", "asyncio", "os", "secrets", "subprocess"}
"""Clock, disk, network and randomness are passed in. Only the edge modules below may use them directly."""

EDGE = {
    "raftish/net/pending_connections.py",
    "raftish/net/transport.py",
    "storage/cleanup/compaction_worker.py",
    "storage/io/histogram.py",
    "storage/io/kernel_flush.py",
    "storage/io/real_disk.py",
    "storage/io/real_file.py",
    "storage/io/shared_memory.py",
    "storage/io/threads.py",
    "storage/io/write_behind.py",
    "storage/tiered/store.py",
    "storage/tiered/worker.py",
    "broker/app/remote_workers.py",
    "broker/app/compaction_process.py",
    "broker/cli/main.py",
    "broker/cli/settings.py",
    "broker/cli/cluster_progress.py",
    "broker/app/own_addresses.py",
    "broker/app/peer_network.py",
    "broker/net/forwarding_client.py",
    "broker/cli/connect.py",
    "broker/testing/ports.py",
    "broker/app/event_loop.py",
    "broker/app/serve.py",
    "broker/app/security.py",
    "broker/cli/security/init.py",
    "broker/cli/security/files.py",
    "broker/cli/security/users.py",
    "broker/security/oauth.py",
    "wire/native.py",
    "broker/net/server.py",
    "broker/net/workers.py",
}
EDGE_PACKAGES = ("broker/admin/", "broker/http/", "broker/cli/admin/", "wire/client/", "wire/schemas/")
"""Clients of the broker's state machines, and of schema registries."""


def modules(package: str) -> Iterator[Path]:
    return (ROOT / package).rglob("*.py")


@lru_cache(maxsize=1)
def syntax_nodes(path: Path) -> list[ast.AST]:
    return list(ast.walk(ast.parse(path.read_text(encoding="utf-8"))))


def imported_modules(path: Path) -> set[str]:
    found: set[str] = set()
    for node in syntax_nodes(path):
        if isinstance(node, ast.Import):
            found |= {alias.name for alias in node.names}
        elif isinstance(node, ast.ImportFrom) and node.level == 0 and node.module:
            found.add(node.module)
    return found


def imported_roots(path: Path) -> set[str]:
    return {name.split(".")[0] for name in imported_modules(path)}


def calls_open(path: Path) -> bool:
    return any(
        isinstance(node, ast.Call) and isinstance(node.func, ast.Name) and node.func.id == "open"
        for node in syntax_nodes(path)
    )


@pytest.mark.parametrize("package", PACKAGES)
def test_only_edge_modules_use_clock_disk_network_or_randomness(package: str) -> None:
    for path in modules(package):
        name = str(path.relative_to(ROOT))
        if name in EDGE or name.startswith(EDGE_PACKAGES):
            continue
        touched = imported_roots(path) & STATE_MACHINES_AVOID
        assert not touched, f"{name} imports {sorted(touched)}: pass it in as an argument instead"
        assert not calls_open(path), f"{name} opens a file by itself: use the Disk it is given"


def test_the_metadata_store_is_a_library_of_its_own() -> None:
    """The store knows nothing about Kafka. It is a general ordered, durable, watchable map."""
    for path in (ROOT / "txn" / "store").rglob("*.py"):
        text = path.read_text(encoding="utf-8").lower()
        for word in ("kafka", "topic", "producer", "consumer", "coordinator"):
            assert word not in text, f"{path.relative_to(ROOT)} speaks of {word!r}"
