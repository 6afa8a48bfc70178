"""What all connections of one tenant share, so that more connections do not get it more of the node.

A tenant has one work budget per event-loop iteration, one job at a time in the worker threads, a few tunnels to the
controller, and its share of `Resource.BUFFERED_BYTES`. See docs/internals/request-fairness.md, "Tenants".
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Hashable
from functools import partial
from typing import Any, Final, TypeVar

from broker.security.access import AccessControl
from broker.security.caller import user_of
from broker.security.quotas import QuotaKind
from storage.io.clock import Scheduler
from txn.ledger import Resource
from wire.connection import Connection
from wire.records.cost import BUDGET_US, Meter

FORWARDED_REQUESTS: Final = 8
"""Each takes a tunnel, and with it a file descriptor of the controller."""
FREE_BYTES: Final = 32 << 10
"""What a connection may hold without a charge, so that small requests need no accounting."""
ONE_READ_BYTES: Final = 288 << 10
"""What may have arrived of a request before its socket can be paused: one read and an unfinished TLS record."""
RETRY_MS: Final = 5
"""How often the first connection that waits for memory checks the ledger."""
_MIN_PURGE_SIZE: Final = 1_000
_BYTES: Final = Resource.BUFFERED_BYTES

T = TypeVar("T")
Done = Callable[[Any], None]


class Slots:
    """Runs at most `count` jobs at a time. Connections take turns."""

    def __init__(self, scheduler: Scheduler, count: int) -> None:
        self.running = 0
        self._scheduler = scheduler
        self._count = count
        self._waiting: dict[Hashable, deque[tuple[Callable[[Done], None], Done]]] = {}

    def run(self, connection: Hashable, start: Callable[[Done], None], done: Done) -> None:
        """Call `start(finished)` when a slot is free. `finished(result)` frees it and calls `done(result)`."""
        self._waiting.setdefault(connection, deque()).append((start, done))
        self._start_next()

    def cancel(self, connection: Hashable) -> None:
        """Drop a connection's waiting jobs. A running job keeps its slot, or reconnecting would evade the limit."""
        self._waiting.pop(connection, None)

    def _start_next(self) -> None:
        if self._waiting and self.running < self._count:
            connection = next(iter(self._waiting))
            jobs = self._waiting.pop(connection)
            start, done = jobs.popleft()
            if jobs:
                self._waiting[connection] = jobs
            self.running += 1
            start(partial(self._finished, done))

    def _finished(self, done: Done, result: object) -> None:
        self.running -= 1
        self._scheduler.call_soon(self._start_next)
        done(result)


class Tenant:
    """One tenant on this node.

    Attributes:
        meter: The work of all its connections since the budget was renewed.
        waiting_for_memory: The connections whose arriving request has no room yet, oldest first.
    """

    def __init__(self, owner: str, scheduler: Scheduler, access: AccessControl) -> None:
        self.owner = owner
        self.access = access
        self.meter = Meter()
        self.workers = Slots(scheduler, 1)
        self.tunnels = Slots(scheduler, FORWARDED_REQUESTS)
        self.connections: dict[Buffers, None] = {}
        self.waiting_for_memory: dict[Buffers, None] = {}
        self._scheduler = scheduler
        self._ready: deque[Callable[[], None]] = deque()
        self._is_scheduled = self._is_retrying = False

    def call_soon(self, callback: Callable[[], None]) -> None:
        """Call back in a later event-loop iteration in which the tenant has budget left, first in, first out."""
        self._ready.append(callback)
        self._schedule()

    def _schedule(self) -> None:
        if self._ready and not self._is_scheduled:
            self._is_scheduled = True
            self._scheduler.call_soon(self._continue)

    def _continue(self) -> None:
        self._is_scheduled = False
        self.meter.spent_us = 0
        try:
            for _ in range(len(self._ready)):
                if self.meter.spent_us >= BUDGET_US:
                    break
                self._ready.popleft()()
        finally:
            self._schedule()

    def timed(self, client_id: str, work: Callable[[], T], done: Done) -> tuple[Callable[[], T], Done]:
        """Wrap a worker thread's job and its callback, so that the job counts against the request time quota."""
        took_ms = 0.0

        def timed_work() -> T:
            nonlocal took_ms
            started_ms = self.access.stopwatch_ms()
            try:
                return work()
            finally:
                took_ms = self.access.stopwatch_ms() - started_ms

        def charge(result: object) -> None:
            user, now_ms = user_of(self.owner), self._scheduler.monotonic_ms()
            self.access.quotas.charge(QuotaKind.REQUEST_TIME, user, client_id, took_ms, now_ms)
            done(result)

        return timed_work, charge

    def spare_bytes(self) -> int:
        """Return what is left of the half of the share that requests may plan with. The rest absorbs responses."""
        ledger = self.access.ledger
        planned = ledger.share(_BYTES, self.owner) // 2 - ledger.held(_BYTES, self.owner)
        return min(planned, ledger.room(_BYTES, self.owner))

    def wait_for_memory(self, buffers: Buffers) -> None:
        self.waiting_for_memory[buffers] = None
        if not self._is_retrying:
            self._is_retrying = True
            self._scheduler.call_later(RETRY_MS, self._retry)

    def _retry(self) -> None:
        self._is_retrying = False
        while self.waiting_for_memory and not self._is_retrying:
            next(iter(self.waiting_for_memory)).update()


class Buffers:
    """Charges a tenant for what one connection holds.

    Above half of the tenant's share the connection is not read, and above the whole share it is closed. An arriving
    request is charged in full or waits, because many half-read requests could otherwise block each other for ever.

    Args:
        close: Closes the connection with a reason, and calls `release`.
        resume: Reads on if the connection's `may_resume` allows it.
    """

    def __init__(
        self, tenant: Tenant, connection: Connection, close: Callable[[str], None], resume: Callable[[], None]
    ) -> None:
        self.close = close
        self._tenant = tenant
        self._connection = connection
        self._resume = resume
        self._charged = 0
        self._admitted = -1
        """The position on the connection of the last request that was charged while it arrived."""
        tenant.connections[self] = None
        connection.watch_memory(FREE_BYTES, self.update)

    def update(self) -> None:
        tenant, connection, ledger = self._tenant, self._connection, self._tenant.access.ledger
        arriving = connection.announced_bytes
        must_wait = arriving > FREE_BYTES and not self._admit()
        if must_wait:
            arriving = max(0, connection.buffered_bytes - ONE_READ_BYTES)
        change = max(0, connection.held_bytes + arriving - FREE_BYTES) - self._charged
        if reason := ledger.refusal(_BYTES, tenant.owner, change):
            self.close(reason)
            return
        ledger.charge(_BYTES, tenant.owner, change)
        self._charged += change
        if must_wait:
            tenant.wait_for_memory(self)
        else:
            tenant.waiting_for_memory.pop(self, None)
        connection.set_blocked(
            must_wait or (connection.held_bytes > FREE_BYTES and tenant.spare_bytes() <= 0)
        )
        self._resume()

    def _admit(self) -> bool:
        tenant, position = self._tenant, self._connection.received_requests
        is_next = next(iter(tenant.waiting_for_memory), self) is self
        if self._admitted != position and is_next and tenant.spare_bytes() > 0:
            self._admitted = position
        return self._admitted == position

    def release(self) -> None:
        """Give everything back, because the connection has ended or has another owner now."""
        tenant = self._tenant
        tenant.access.ledger.charge(_BYTES, tenant.owner, -self._charged)
        tenant.waiting_for_memory.pop(self, None)
        del tenant.connections[self]
        self._connection.watch_memory(0, None)


class Tenants:
    """The tenants that have connections to this node, or jobs that still run."""

    def __init__(self, scheduler: Scheduler, access: AccessControl) -> None:
        self._scheduler = scheduler
        self._access = access
        self._tenants: dict[str, Tenant] = {}
        self._purge_size = _MIN_PURGE_SIZE

    def get(self, owner: str) -> Tenant:
        if len(self._tenants) > self._purge_size:
            self._tenants = {
                name: one
                for name, one in self._tenants.items()
                if one.connections or one.workers.running or one.tunnels.running
            }
            self._purge_size = max(_MIN_PURGE_SIZE, 2 * len(self._tenants))
        if owner not in self._tenants:
            self._tenants[owner] = Tenant(owner, self._scheduler, self._access)
        return self._tenants[owner]

    def disconnect(self, owner: str, reason: str) -> int:
        """Close all connections of a tenant, and return their number."""
        connections = list(self.get(owner).connections)
        for one in connections:
            one.close(reason)
        return len(connections)
