"""Limits how much of one event-loop iteration a connection, or all connections of a tenant, may use.

Work is accounted in estimated microseconds (`wire.records.cost.Meter`), not measured with a clock, so the same
requests are cut into the same steps in every run. See docs/internals/request-fairness.md.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Hashable
from typing import Any

from broker.net.tenants import Tenant
from storage.io.clock import Scheduler
from wire.records.cost import BUDGET_US, Meter

Step = Callable[[], None]
Offload = Callable[[Callable[[], Any], Callable[[Callable[[], Any]], None]], None]
"""`offload(work, done)` runs `work` in a worker thread. Later, on the event loop, it calls `done` with a function that
returns the result of `work` or raises its exception."""


class Pacer:
    """The paused requests of one connection. While there are any, the connection starts no new request.

    Args:
        scheduler: The event loop.
        offload: The worker threads. Without them, offloaded work runs on the loop in a later iteration.
        run_step: Runs a step of a request and handles its failure.
        on_progress: Called when the connection may be able to start its next request.
    """

    def __init__(
        self,
        scheduler: Scheduler,
        offload: Offload | None,
        run_step: Callable[[Any, Step], None],
        on_progress: Callable[[], None],
    ) -> None:
        self.meter = Meter()
        self.offload: Offload = offload or (lambda work, done: scheduler.call_soon(done, work))
        self.held: set[Hashable] = set()
        """The requests that are paused."""
        self._scheduler = scheduler
        self._run_step = run_step
        self._on_progress: Callable[[], None] | None = on_progress
        self._ready: deque[tuple[Hashable, Step]] = deque()
        self._is_scheduled = False
        self.tenant: Tenant | None = None
        self.retain: Callable[[Any, int], None] = lambda _request, _size_bytes: None
        """See `Call.retain`."""

    def set_tenant(self, tenant: Tenant | None) -> None:
        """Use a tenant's budget from now on, or with None a budget of this connection's own."""
        self.tenant = tenant
        self.meter = Meter() if tenant is None else tenant.meter

    def release(self, request: Hashable, step: Step) -> None:
        """Continue a paused request with `step`, in a later iteration."""
        if self._on_progress is not None:
            self._ready.append((request, step))
            self.continue_soon()

    def continue_soon(self) -> None:
        """Renew the budget in the next iteration and continue the connection's work."""
        if not self._is_scheduled:
            self._is_scheduled = True
            (self.tenant or self._scheduler).call_soon(self._continue)

    def close(self) -> None:
        """Drop the paused requests: the connection is gone."""
        self._on_progress = None
        self._ready.clear()
        self.held.clear()
        if self.tenant is not None:
            self.tenant.workers.cancel(self)
            self.tenant.tunnels.cancel(self)

    def _continue(self) -> None:
        self._is_scheduled = False
        if self.tenant is None:
            self.meter.spent_us = 0
        for _ in range(len(self._ready)):
            if not self._ready or self.meter.spent_us >= BUDGET_US:
                break
            request, step = self._ready.popleft()
            self.held.discard(request)
            self._run_step(request, step)
        if self._ready:
            self.continue_soon()
        elif self._on_progress is not None:
            self._on_progress()


CREATE_TOPIC_COST_US = 1_000
