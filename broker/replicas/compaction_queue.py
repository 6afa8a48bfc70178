"""Compactions, one at a time: of a broker on its own and of the replicas of a node alike.

every `interval_ms`, and at once where one has ended, the next one is looked for. What failed is left alone until
the next interval, so that the others have their turn
"""

from __future__ import annotations

from collections.abc import Callable, Hashable
from functools import partial
from typing import NamedTuple, Protocol

from storage.cleanup.compaction_job import Job, JobDone, Outcome
from storage.io.clock import Periodic, Scheduler


class Worker(Protocol):
    """Where jobs are done; one at a time."""

    def run(self, job: Job, done: JobDone) -> None: ...


class Turn(NamedTuple):
    """What is to be done next, of whom, and who is told of it: `worked(outcome)`, of whom `over` follows."""

    of: Hashable
    job: Job
    worked: JobDone


class CompactionTurns:
    """`find` gives the next turn, if there is one: of nobody who `is_left_alone`."""

    def __init__(
        self,
        scheduler: Scheduler,
        worker: Worker,
        find: Callable[[], Turn | None],
        *,
        interval_ms: int,
        before_sweep: Callable[[], None] = lambda: None,
    ) -> None:
        self.is_closed = False
        self._scheduler = scheduler
        self._worker = worker
        self._find = find
        self._before_sweep = before_sweep
        self._is_running = False
        self._failed: set[Hashable] = set()
        self._sweeps = Periodic(scheduler, interval_ms, self._sweep)

    def close(self) -> None:
        self.is_closed = True
        self._sweeps.close()

    def _sweep(self) -> None:
        self._failed.clear()
        self._before_sweep()
        self.run()

    def is_left_alone(self, of: Hashable) -> bool:
        return of in self._failed

    def run(self) -> None:
        """Begin the next one, if there is one to do and none is under way."""
        if self._is_running or self.is_closed:
            return
        turn = self._find()
        if turn is not None:
            self._is_running = True
            self._worker.run(turn.job, partial(self._worked, turn))

    def _worked(self, turn: Turn, outcome: Outcome | None) -> None:
        if not self.is_closed:
            turn.worked(outcome)

    def over(self, of: Hashable, *, failed: bool) -> None:
        """It has ended."""
        self._is_running = False
        if failed:
            self._failed.add(of)
        self._scheduler.call_soon(self.run)
