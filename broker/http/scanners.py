"""Divides a node's scan processes among the callers of the admin API."""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from weakref import WeakValueDictionary

from msgspec.structs import replace

from broker.admin.scan import Scan, Scanned, Scanner
from broker.admin.scan_process import ScanProcess
from broker.http.payloads import MAX_HEADERS
from wire.schemas.settings import RegistrySettings


class Scanners:
    """One process in which the tenants take turns, and one for super users, because a record can stall a process."""

    def __init__(self, registry: RegistrySettings | None, is_tenant: Callable[[str], bool]) -> None:
        self._shared, self._reserved = ScanProcess(registry), ScanProcess(registry)
        self._is_tenant = is_tenant
        self._in_use: WeakValueDictionary[str, _OwnersScanner] = WeakValueDictionary()

    def of(self, owner: str) -> Scanner:
        """Return the scanner that all requests of this owner share."""
        process = self._shared if self._is_tenant(owner) else self._reserved
        return self._in_use.setdefault(owner, _OwnersScanner(process))

    def close(self) -> None:
        self._shared.close()
        self._reserved.close()


class _OwnersScanner:
    """Keeps at most one scan in the queue of the process."""

    def __init__(self, process: ScanProcess) -> None:
        self._process = process
        self._lock = asyncio.Lock()

    async def scan(self, request: Scan) -> Scanned:
        async with self._lock:
            # A few compressed kilobytes can hold a million headers, which the event loop would have to decode.
            return await self._process.scan(replace(request, max_headers=MAX_HEADERS))
