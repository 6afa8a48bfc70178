"""Long work that its caller polls, and the store jobs that it consists of."""

from __future__ import annotations

import contextlib
from collections.abc import Awaitable, Callable
from functools import partial
from typing import Any, Concatenate, Final, Generic, ParamSpec, TypeVar

from broker.tiering.interfaces import JobFailed, Workers, run_job
from raftish.tasks import Signal, TimedOut, timeout
from storage.io.clock import Scheduler
from storage.tiered import jobs
from storage.tiered.store import ObjectStore
from wire.errors import ErrorCode, KafkaError

T = TypeVar("T")
S = TypeVar("S")
P = ParamSpec("P")

POLL_MS: Final = 500
"""How long a poll waits for the result before it is answered with the progress."""


class Operation(Generic[S, T]):
    """Work with a progress of type S and a result of type T. Its owner spawns `run`."""

    def __init__(self, scheduler: Scheduler, progress: S) -> None:
        self.progress = progress
        self.result: T | KafkaError | None = None
        self._scheduler = scheduler
        self._finished = Signal()

    def report(self, progress: S) -> None:
        self.progress = progress

    async def run(self, work: Callable[[Callable[[S], None]], Awaitable[T]]) -> None:
        """Run `work`, which gets `report` and may raise KafkaError."""
        try:
            self.result = await work(self.report)
        except KafkaError as error:
            self.result = error
        self._finished.notify()

    async def poll(self) -> S | T:
        """Return the result, or after `POLL_MS` the progress. Raises the work's KafkaError."""
        if self.result is None:
            with contextlib.suppress(TimedOut):
                await timeout(self._scheduler, POLL_MS, self._finished.wait())
        if isinstance(self.result, KafkaError):
            raise self.result
        return self.progress if self.result is None else self.result


class StoreJobs:
    """Calls blocking functions of an `ObjectStore` off the event loop. A failure raises KAFKA_STORAGE_ERROR.

    Args:
        is_own: False selects the store at `remote_storage.restore_url`, if that is set.
    """

    def __init__(self, workers: Workers, *, is_own: bool = True) -> None:
        self.is_own = is_own
        self._workers = workers

    async def read(
        self, function: Callable[Concatenate[ObjectStore, P], T], *args: P.args, **kwargs: P.kwargs
    ) -> T:
        """Run `function` in a thread."""
        return await self._run(self._workers.read, function, args, kwargs)

    async def run(
        self, function: Callable[Concatenate[ObjectStore, P], T], *args: P.args, **kwargs: P.kwargs
    ) -> T:
        """Run `function` in the upload process, after the jobs that are queued there."""
        return await self._run(self._workers.write, function, args, kwargs)

    async def _run(
        self, start: Callable[[Any, Any], None], function: Callable[..., T], args: Any, kwargs: Any
    ) -> T:
        try:
            return await run_job(
                start, partial(jobs.on_store, partial(function, **kwargs), args, self.is_own)
            )
        except JobFailed as failed:
            raise KafkaError(ErrorCode.kafka_storage_error, str(failed)) from None
