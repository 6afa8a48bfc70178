"""The coroutine runner, on a simulated scheduler."""

from __future__ import annotations

import asyncio
import gc

import pytest

from raftish.tasks import (
    Cancelled,
    Future,
    Signal,
    Task,
    TaskScope,
    TimedOut,
    any_of,
    completion,
    gather,
    next_iteration,
    sleep,
    timeout,
)
from tests.support.sim.loop import SimScheduler


@pytest.fixture
def scheduler():
    return SimScheduler(start_ms=0)


async def after(scheduler, delay_ms, result, log=None):
    try:
        await sleep(scheduler, delay_ms)
    finally:
        if log is not None:
            log.append((result, scheduler.monotonic_ms()))
    if isinstance(result, Exception):
        raise result
    return result


def test_a_task_starts_at_once_and_resumes_inside_the_call_that_completes_its_future():
    future, log = Future(), []

    async def flow():
        log.append("started")
        log.append(await future)

    task = Task(flow())
    assert log == ["started"]
    future.set_result("first")
    future.set_result("second")
    assert log == ["started", "first"]
    assert task.is_done


def test_awaiting_many_completed_futures_does_not_recurse():
    async def flow():
        for _ in range(5_000):
            await completion(lambda done: done())
        return "end"

    assert Task(flow()).result() == "end"


def test_sleep_and_next_iteration_follow_the_scheduler(scheduler):
    log = []

    async def flow():
        await next_iteration(scheduler)
        log.append(scheduler.monotonic_ms())
        await sleep(scheduler, 30)
        log.append(scheduler.monotonic_ms())

    Task(flow())
    assert not log
    scheduler.run_until_idle()
    assert log == [0, 30]


def test_completion_raises_the_error_of_the_callback():
    async def flow():
        await completion(lambda done: done(OSError("disk")))

    with pytest.raises(OSError, match="disk"):
        Task(flow()).result()


def test_closing_a_scope_runs_cleanup_in_order_and_cancels_timers(scheduler):
    scope, log = TaskScope(), []
    for name in "abc":
        scope.spawn(after(scheduler, 100, name, log))
    scope.close()
    scope.spawn(after(scheduler, 100, "never started", log))
    scheduler.run_until_idle()
    assert log == [("a", 0), ("b", 0), ("c", 0)]
    assert scheduler.monotonic_ms() == 0


def test_cancellation_cannot_be_caught_as_an_exception(scheduler):
    log = []

    async def flow():
        try:
            await sleep(scheduler, 1)
        except Exception as error:  # noqa: BLE001 - the point of the test
            log.append(error)

    Task(flow()).cancel()
    scheduler.run_until_idle()
    assert not log


@pytest.mark.parametrize("is_ready", [False, True])
def test_a_task_that_closes_its_own_scope_stops_at_its_next_await(is_ready):
    scope, future, log = TaskScope(), Future(), []
    if is_ready:
        future.set_result(None)

    async def flow():
        try:
            scope.close()
            log.append("still running")
            await future
            log.append("resumed")
        finally:
            log.append("cleanup")

    scope.spawn(flow())
    future.set_result(None)
    assert log == ["still running", "cleanup"]


@pytest.mark.parametrize(("reason", "raised"), [(None, Cancelled), (KeyError("why"), KeyError)])
def test_the_waiter_of_a_cancelled_task_gets_the_reason(scheduler, reason, raised):
    inner = Task(after(scheduler, 10, "result"))

    async def outer():
        await inner

    task = Task(outer())
    inner.cancel(reason)
    with pytest.raises(raised):
        task.result()


@pytest.mark.parametrize("closes_itself", [False, True])
def test_the_exception_of_a_background_task_reaches_the_event_loop(scheduler, closes_itself):
    scope = TaskScope()

    async def flow():
        await sleep(scheduler, 1)
        if closes_itself:
            scope.close()
        raise KeyError("bug")

    scope.spawn(flow())
    with pytest.raises(KeyError):
        scheduler.run_until_idle()


def test_timeout_returns_a_result_in_time_and_leaves_no_timer(scheduler):
    task = Task(timeout(scheduler, 100, after(scheduler, 10, "result")))
    scheduler.run_until_idle()
    assert (task.result(), scheduler.monotonic_ms()) == ("result", 10)


def test_timeout_cancels_what_is_late(scheduler):
    log = []
    task = Task(timeout(scheduler, 100, after(scheduler, 500, "late", log)))
    scheduler.run_until_idle()
    assert log == [("late", 100)]
    with pytest.raises(TimedOut):
        task.result()


def test_gather_runs_concurrently_and_keeps_the_order(scheduler):
    task = Task(gather([after(scheduler, 30, "slow"), after(scheduler, 10, "fast")]))
    scheduler.run_until_idle()
    assert (task.result(), scheduler.monotonic_ms()) == (["slow", "fast"], 30)
    assert Task(gather([])).result() == []


def test_the_first_failure_in_gather_cancels_the_rest(scheduler):
    log = []
    task = Task(gather([after(scheduler, 30, "slow", log), after(scheduler, 10, KeyError())]))
    scheduler.run_until_idle()
    assert log == [("slow", 10)]
    with pytest.raises(KeyError):
        task.result()


def test_cancellation_reaches_through_timeout_and_gather(scheduler):
    log = []
    both = gather([after(scheduler, 30, "a", log), after(scheduler, 40, "b", log)])
    Task(timeout(scheduler, 100, both)).cancel()
    scheduler.run_until_idle()
    assert log == [("a", 0), ("b", 0)]
    assert scheduler.monotonic_ms() == 0


def test_collecting_an_abandoned_task_resumes_and_cancels_nothing():
    cancelled = []

    def abandon():
        future = Future()
        future.on_cancel = lambda: cancelled.append(True)
        TaskScope().spawn(timeout(SimScheduler(), 100, gather([future])))

    abandon()
    gc.collect()
    assert not cancelled


def test_a_signal_wakes_each_waiter_once_in_order():
    signal, log = Signal(), []

    async def flow(name):
        while True:
            await signal.wait()
            log.append(name)

    tasks = [Task(flow(name)) for name in "abc"]
    signal.notify()
    tasks[1].cancel()
    signal.notify()
    assert log == ["a", "b", "c", "a", "c"]


def test_awaiting_asyncio_is_an_error():
    async def flow():
        await asyncio.sleep(0)

    with pytest.raises(TypeError, match="can only await"):
        Task(flow()).result()


@pytest.mark.parametrize("is_cancelled", [False, True])
def test_any_of_leaves_no_waiter_behind(is_cancelled):
    one, other = Signal(), Signal()
    first = any_of(one.wait(), other.wait())
    assert not first.is_done
    if is_cancelled:
        first.cancel()
    one.notify()
    assert (first.is_done, first.is_cancelled) == (True, is_cancelled)
    assert not other.waiters
