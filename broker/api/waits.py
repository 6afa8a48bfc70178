"""How handlers wait. While one waits in a step, the connection's later requests wait with it."""

from __future__ import annotations

from collections.abc import Callable, Iterable
from functools import partial
from typing import Any, Final, TypeVar
from uuid import UUID

from broker.coordinator.shard import CoordinatorShard
from broker.net.call import Steps, Wait
from broker.net.pacing import Step
from broker.replicas.view import RangesView
from raftish.tasks import Future
from storage.io.clock import Scheduler
from txn.core.journal import STALL_RETRY_MS

MAX_HELD_MS: Final = 10_000
"""How long a request waits for a split or merge to finish, or for this node to catch up."""

T = TypeVar("T")


class Countdown:
    """Calls `done` when a handler's loop and all the operations that it has started have arrived."""

    def __init__(self, done: Callable[[], None]) -> None:
        self._done = done
        self._left = 1

    def expect(self) -> None:
        """Count an operation before starting it, because it may arrive at once."""
        self._left += 1

    def arrive(self) -> None:
        self._left -= 1
        if not self._left:
            self._done()


def result_of(start: Callable[[Callable[[T], None]], None]) -> Steps[T]:
    """Return what `start` passes to its callback, which it may call at once."""
    results: list[T] = []
    waiting: list[Step] = []

    def done(result: T) -> None:
        results.append(result)
        if waiting:
            waiting.pop()()

    start(done)
    if not results:
        yield waiting.append
    return results.pop()


def outcome_of(future: Future[T]) -> Steps[T]:
    """Return the result of a future or a task, or raise its exception."""
    yield from result_of(future.add_done_callback)
    return future.result()


def wait_if(start: Callable[[Step], bool]) -> Steps[bool]:
    """Call `start`, which returns whether it will call back, and wait for that if so. Returns its result."""

    def begin(done: Callable[[bool], None]) -> None:
        if not start(partial(done, True)):
            done(False)

    return result_of(begin)


def catch_up_on_topics(node: CoordinatorShard, topics: Iterable[tuple[Any, int]]) -> Steps[None]:
    """Catch up with the metadata if any (topic name or id, partition) is unknown here, because it may be new.

    If the controller does not answer, the request goes on and reports the partition as unknown, which clients retry.
    """
    for key, index in topics:
        topic = node.topics.get_by_id(key) if isinstance(key, UUID) else node.topics.get(key or "")
        if topic is None or index >= len(topic.partitions):
            yield from result_of(node.metadata_barrier.wait)
            return
        yield 3


def await_deletions(node: CoordinatorShard) -> Steps[None]:
    """Wait while this node is known to have missed a deletion. A topic's name may belong to a new topic by now."""
    while node.lacks_deletion():
        yield next_change(node.scheduler, node.cluster)


def next_change(scheduler: Scheduler, view: RangesView, deadline_ms: float | None = None) -> Wait:
    """Return a step that resumes when `view` may have changed, or when the monotonic clock has passed `deadline_ms`.

    It resumes through `scheduler`, so a handler of a controller or a shard does not outlive its term.
    """
    return lambda resume: view.changed(deadline_ms).add_done_callback(lambda _: scheduler.call_soon(resume))


def pause(scheduler: Scheduler) -> Wait:
    """Return a step that resumes a little later. Prefer `next_change`.

    This is the back-off for a store that refuses writes. That has several causes, such as a leadership transfer or
    too many uncommitted entries, and no event reports that all of them are over.
    """
    return partial(scheduler.call_later, STALL_RETRY_MS)
