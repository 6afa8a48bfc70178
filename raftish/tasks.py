"""A deterministic coroutine runner on an injected scheduler.

Multi-step control flows (a snapshot transfer, a node joining, a split) are written as `async def` and run here instead
of on asyncio, so that the simulator controls their clock and their order. The runner differs from asyncio in three
ways:

- A task starts at once and runs up to its first suspension.
- A task resumes inside the call that completes the future it awaits. An `await` therefore behaves exactly like a
  callback and adds no event-loop iteration.
- Cancellation is immediate and cannot be caught: the coroutine is closed, so `finally` and `with` blocks run but may
  not await. A task that is cancelled while it runs stops at its next `await` of a future.

A task whose scheduler is dropped, as in a simulated power cut, is closed later by the garbage collector. A `finally`
block should therefore only release resources, and never complete or cancel a future.

Only the futures of this module can be awaited. Nothing here is thread-safe. See docs/internals/peer-protocol.md,
"Coroutines".
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Coroutine, Generator, Iterable
from typing import Any, Generic, Protocol, TypeVar, cast

T = TypeVar("T")


class Timer(Protocol):
    def cancel(self) -> None: ...


class Scheduler(Protocol):
    """The monotonic clock and deferred calls of an event loop. `storage`'s `Scheduler` satisfies it."""

    def monotonic_ms(self) -> int: ...

    def call_soon(self, callback: Callable[..., Any], *args: Any) -> None: ...

    def call_later(self, delay_ms: float, callback: Callable[..., Any], *args: Any) -> Timer: ...


class Cancelled(Exception):
    """Raised in a task that awaits a future which other code has cancelled."""


class TimedOut(Exception):
    """Raised by `timeout`. The built-in TimeoutError is an OSError, which callers would take for a disk failure."""


class Future(Generic[T]):
    """A result that arrives later. The first completion counts; later ones are ignored.

    Attributes:
        on_cancel: Called if the future is cancelled, to stop the work behind it.
    """

    __slots__ = ("_callbacks", "_error", "_value", "is_cancelled", "is_done", "on_cancel")

    def __init__(self) -> None:
        self.is_done = False
        self.is_cancelled = False
        self.on_cancel: Callable[[], None] | None = None
        self._value: T | None = None
        self._error: Exception | None = None
        self._callbacks: list[Callable[[Future[T]], None]] = []

    def set_result(self, value: T) -> None:
        self._complete(value, None)

    def set_exception(self, error: Exception) -> None:
        self._complete(None, error)

    def cancel(self, reason: Exception | None = None) -> None:
        """Stop the work behind the future. Tasks that await it get `reason`, or `Cancelled` by default."""
        if self.is_done or self.is_cancelled:
            return
        self.is_cancelled = True
        if self.on_cancel is not None:
            self.on_cancel()
        self._finish(None, reason or Cancelled())

    def result(self) -> T:
        """Return the value of a completed future, or raise its exception."""
        if not self.is_done:
            raise AssertionError("the future has not completed")
        if self._error is not None:
            raise self._error
        return cast(T, self._value)

    def add_done_callback(self, callback: Callable[[Future[T]], None]) -> None:
        """Call `callback(self)` on completion, or at once if the future has completed already."""
        if self.is_done:
            callback(self)
        else:
            self._callbacks.append(callback)

    def _complete(self, value: T | None, error: Exception | None) -> None:
        if not (self.is_done or self.is_cancelled):
            self._finish(value, error)

    def _finish(self, value: T | None, error: Exception | None) -> None:
        self.is_done = True
        self._value, self._error, self.on_cancel = value, error, None
        callbacks, self._callbacks = self._callbacks, []
        for callback in callbacks:
            callback(self)

    def __await__(self) -> Generator[Future[T], None, T]:
        # Yield even when done, so that a task which was cancelled while it ran cannot get past this point.
        yield self
        return self.result()


class Task(Future[T]):
    """A running coroutine. Cancelling the task also cancels the future that it awaits.

    The task stores its exception for the code that awaits it. Use `TaskScope.spawn` for a task that nothing awaits.
    """

    __slots__ = ("_awaited", "_coroutine", "_is_running")

    def __init__(self, coroutine: Coroutine[Any, Any, T], *, start: bool = True) -> None:
        super().__init__()
        self._coroutine = coroutine
        self._awaited: Future[Any] | None = None
        self._is_running = False
        self.on_cancel = self._close
        if start:
            self._resume()

    def _resume(self, _: Future[Any] | None = None) -> None:
        while not self.is_cancelled:
            self._is_running = True
            try:
                awaited = self._coroutine.send(None)
            except StopIteration as stop:
                self.set_result(stop.value)
                return
            except Exception as error:
                if self.is_cancelled:
                    raise  # the task's result is already set, so the error would be lost
                self.set_exception(error)
                return
            finally:
                self._is_running = False
            if not isinstance(awaited, Future):
                self._coroutine.close()
                self.set_exception(
                    TypeError(f"a task can only await a raftish.tasks.Future, not {awaited!r}")
                )
                return
            self._awaited = awaited
            if self.is_cancelled:
                self._close()
            elif not awaited.is_done:
                awaited.add_done_callback(self._resume)
                return

    def _close(self) -> None:
        if self._is_running:
            return  # `_resume` closes the coroutine at its next suspension
        if self._awaited is not None:
            self._awaited.cancel()
        self._coroutine.close()


class TaskScope:
    """Owns background tasks and cancels them together, for example when a Raft term ends or a node stops."""

    def __init__(self) -> None:
        self._tasks: dict[Future[None], None] = {}  # a dict, so that cancellation has a deterministic order
        self._is_closed = False

    def spawn(self, coroutine: Coroutine[Any, Any, None]) -> Task[None]:
        """Start `coroutine` now. In a closed scope it never runs.

        An exception that escapes the coroutine is raised in the code that started or resumed it, which is usually the
        event loop. That is where the exception of a callback would go too.
        """
        task = Task(coroutine, start=False)
        if self._is_closed:
            task.cancel()
            return task
        self._tasks[task] = None
        task.add_done_callback(self._finished)
        task._resume()
        return task

    def _finished(self, task: Future[None]) -> None:
        del self._tasks[task]
        if not task.is_cancelled:
            task.result()

    def close(self) -> None:
        """Cancel all tasks, oldest first."""
        self._is_closed = True
        for task in list(self._tasks):
            task.cancel()


class Signal:
    """Wakes tasks that wait for some state to change. A woken task must check the state again.

    Attributes:
        waiters: Empty if no task waits. A hot path tests it to save a call.
    """

    def __init__(self) -> None:
        self.waiters: dict[Future[None], None] = {}

    def wait(self) -> Future[None]:
        """Return a future that the next `notify` completes."""
        future: Future[None] = Future()
        self.waiters[future] = None
        future.on_cancel = lambda: self.waiters.pop(future, None)
        return future

    def notify(self) -> None:
        """Resume the tasks that wait now, in the order in which they began to wait."""
        for future in list(self.waiters):
            self.waiters.pop(future, None)  # a nested `notify` may have woken it
            future.set_result(None)

    def notify_soon(self, scheduler: Scheduler) -> None:
        """Like `notify`, but the tasks resume in the next event-loop iteration, outside the caller's work."""
        for future in self.waiters:
            scheduler.call_soon(future.set_result, None)
        self.waiters.clear()


def sleep(scheduler: Scheduler, delay_ms: float) -> Future[None]:
    """Return a future that completes after `delay_ms` on the monotonic clock."""
    future: Future[None] = Future()
    future.on_cancel = scheduler.call_later(delay_ms, future.set_result, None).cancel
    return future


def next_iteration(scheduler: Scheduler) -> Future[None]:
    """Return a future that completes in the next event-loop iteration, so that other work can run first."""
    future: Future[None] = Future()
    scheduler.call_soon(future.set_result, None)
    return future


def completion(start: Callable[[Callable[..., None]], object]) -> Future[None]:
    """Make a callback-style operation awaitable.

    Args:
        start: Starts the operation. It gets a callback to call with no argument or None on success, or with the
            exception, which the awaiting task then raises.
    """
    future: Future[None] = Future()

    def done(error: Exception | None = None) -> None:
        if error is None:
            future.set_result(None)
        else:
            future.set_exception(error)

    start(done)
    return future


async def timeout(scheduler: Scheduler, limit_ms: float, awaitable: Awaitable[T]) -> T:
    """Await `awaitable` for at most `limit_ms`.

    Raises:
        TimedOut: The limit has passed. The awaitable has been cancelled.
    """
    future = _as_future(awaitable)
    timer = scheduler.call_later(limit_ms, future.cancel, TimedOut(f"no result after {limit_ms} ms"))
    try:
        return await future
    finally:
        timer.cancel()


async def gather(awaitables: Iterable[Awaitable[T]]) -> list[T]:
    """Run all awaitables concurrently and return their results in order.

    The first failure cancels the others and is raised.
    """
    futures = [_as_future(awaitable) for awaitable in awaitables]
    all_done: Future[None] = Future()
    remaining = len(futures)

    def one_done(future: Future[T]) -> None:
        nonlocal remaining
        remaining -= 1
        if future._error is not None:
            all_done.set_exception(future._error)
        elif not remaining:
            all_done.set_result(None)

    def cancel_all() -> None:
        for future in futures:
            future.cancel()

    # Not a `finally` block: the garbage collector runs that for an abandoned task, and must not resume other tasks.
    all_done.on_cancel = cancel_all
    for future in futures:
        future.add_done_callback(one_done)
    if futures:
        try:
            await all_done
        except Exception:
            cancel_all()
            raise
    return [future.result() for future in futures]


def any_of(*events: Future[None]) -> Future[None]:
    """Return a future that completes when the first of `events` ends. The others are then cancelled."""
    first: Future[None] = Future()
    for event in events:
        event.add_done_callback(lambda _: first.set_result(None))

    def cancel_all(_: object) -> None:
        for event in events:
            event.cancel()

    first.add_done_callback(cancel_all)
    return first


def _as_future(awaitable: Awaitable[T]) -> Future[T]:
    if isinstance(awaitable, Future):
        return awaitable
    if isinstance(awaitable, Coroutine):
        return Task(awaitable)
    raise TypeError(f"expected a coroutine or a raftish.tasks.Future, not {awaitable!r}")
