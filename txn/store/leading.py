"""Journals of a replicated store. Appending proposes a batch to Raft, and durable means committed.

A `LeaderJournal` serves a single term, so an lsn from one term is never confused with another term's batch. The
waiters of uncommitted batches get `OutcomeUnknown` when the term ends.
"""

from __future__ import annotations

import contextlib
from collections import deque
from typing import Protocol

from storage.io.clock import Scheduler
from txn.store.core.errors import NotLeading, OutcomeUnknown, StoreFailed
from txn.store.core.state import Batch
from txn.store.core.waiters import Callback, Waiters


class Proposer(Protocol):
    """Proposes a leader's batches to the Raft group during one term."""

    def next_lsn(self) -> int:
        """Return the lsn of the next proposal. Raises `NotLeading` or `TryAgain`."""
        ...

    def propose(self, payload: bytes) -> int:
        """Propose a batch and return its lsn. Raises `NotLeading` or `TryAgain`."""
        ...

    def barrier(self, done: Callback) -> None:
        """Call `done(None)` when a majority has written all that was proposed, or `done(NotLeading)`."""
        ...


class LeaderJournal:
    """The `Journal` of a leader. `lsn` is the last lsn before its first batch and must be committed."""

    def __init__(self, scheduler: Scheduler, proposer: Proposer, lsn: int) -> None:
        self.failure: StoreFailed | None = None
        """Set when the term has ended."""
        self.uncommitted: deque[Batch] = deque()
        """Proposed and applied batches. `Replicated` pops them as they commit and rolls back the rest."""
        self._scheduler = scheduler
        self._proposer = proposer
        self.durable_lsn = self._assigned_lsn = lsn
        self._run_scheduled = False
        self._durable_waiters = Waiters(scheduler)

    # Called by the store.

    def begin(self) -> int:
        if self.failure is not None:
            raise self.failure
        return self._proposer.next_lsn()

    def append(self, batch: Batch, payload: bytes) -> None:
        lsn = self._proposer.propose(payload)
        if lsn != batch.lsn:
            raise AssertionError(f"batch {batch.lsn} was proposed as {lsn}")
        self._assigned_lsn = lsn
        self.uncommitted.append(batch)

    def flush_now(self) -> None:
        """Do nothing, because every batch is proposed and flushed at once."""

    def when_replicated(self, callback: Callback) -> None:
        self._proposer.barrier(callback)

    def when_durable(self, lsn: int, callback: Callback) -> None:
        """Call back when `lsn` is committed. Raises ValueError if it has not been assigned yet."""
        if lsn > self._assigned_lsn:
            raise ValueError(f"lsn {lsn} has not been given yet, the last is {self._assigned_lsn}")
        self._durable_waiters.add(lsn, callback)
        if lsn <= self.durable_lsn or self.failure is not None:
            self._wake()

    # Called by the Raft group.

    def committed(self, lsn: int) -> None:
        """Record that all entries up to `lsn` are committed."""
        self.durable_lsn = lsn
        self._wake()

    def end(self, failure: StoreFailed) -> None:
        """End the term. Waiters are notified in a later iteration, after the owner has finished stepping down."""
        if self.failure is None:
            self.failure = failure
            self._wake()

    def _wake(self) -> None:
        if not self._run_scheduled:
            self._run_scheduled = True
            self._scheduler.call_soon(self._run_callbacks)

    def _run_callbacks(self) -> None:
        self._run_scheduled = False
        # ExitStack runs callbacks in reverse order and continues if one raises.
        with contextlib.ExitStack() as calls:
            if self.failure is not None:
                unknown = OutcomeUnknown(f"the batch may or may not have been committed: {self.failure}")
                unknown.__cause__ = self.failure
                calls.callback(self._durable_waiters.fire_all, unknown)
            calls.callback(self._durable_waiters.fire, self.durable_lsn)


class FollowerJournal:
    """The read-only `Journal` of a node's view. It rejects appends and tracks the committed lsn."""

    failure: StoreFailed | None = None

    def __init__(self, scheduler: Scheduler, lsn: int) -> None:
        self.leader: int | None = None
        self.durable_lsn = lsn
        """The last committed lsn that is applied on this node."""
        self._waiters = Waiters(scheduler)
        self._scheduler = scheduler

    def begin(self) -> int:
        raise self.failure or NotLeading(self.leader)

    def append(self, batch: Batch, payload: bytes) -> None:
        raise self.failure or NotLeading(self.leader)

    def flush_now(self) -> None:
        """Do nothing, because this journal accepts no batches."""

    def when_replicated(self, callback: Callback) -> None:
        self.when_durable(self.durable_lsn, callback)

    def when_durable(self, lsn: int, callback: Callback) -> None:
        """Call back when `lsn` is committed and applied here. The lsn may come from another node."""
        if self.failure is not None and lsn > self.durable_lsn:
            self._scheduler.call_soon(callback, self.failure)
            return
        self._waiters.add(lsn, callback)
        if lsn <= self.durable_lsn:
            self._scheduler.call_soon(self._waiters.fire, self.durable_lsn)

    def applied(self, lsn: int) -> None:
        self.durable_lsn = lsn
        if self._waiters:
            self._scheduler.call_soon(self._waiters.fire, lsn)

    def end(self, failure: StoreFailed) -> None:
        """Fail all waiters, because this node no longer participates in the Raft group."""
        if self.failure is None:
            self.failure = failure
            self._scheduler.call_soon(self._waiters.fire_all, failure)
