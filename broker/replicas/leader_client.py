"""RPCs from the controller to the current leader of a range."""

from __future__ import annotations

from collections.abc import Callable
from functools import partial
from typing import TypeVar

from raftish.net.envelope import PeerMessage, Request
from raftish.net.rpc import Retry, RpcEndpoint
from raftish.tasks import Future
from storage.io.clock import Scheduler

R = TypeVar("R", bound=PeerMessage)

FAILOVER_RETRY = Retry(first_ms=100, max_ms=200)
"""A client waits for these calls, so they must find a new leader soon after its election."""


class LeaderClient:
    """Retries each request at the range's leader of the moment, until it is answered or the range no longer exists.

    Args:
        scheduler: The scheduler of the controller's term, so that the retries stop when the term ends.
        leader_of: Returns the leader of a Raft group, or None while none is known.
        exists: Returns whether the metadata still has the range.
    """

    def __init__(
        self,
        rpc: RpcEndpoint,
        scheduler: Scheduler,
        leader_of: Callable[[int], int | None],
        exists: Callable[[int], bool],
    ) -> None:
        self._rpc = rpc
        self._scheduler = scheduler
        self._leader_of = leader_of
        self._exists = exists

    def start_call(
        self, group: int, request: Callable[[], Request[R]], done: Callable[[R | None], None]
    ) -> Callable[[], None]:
        """As `RpcEndpoint.start_call`. `done` gets None if the range no longer exists."""
        return self._rpc.start_call(
            request,
            done,
            target=partial(self._leader_of, group),
            wanted=partial(self._exists, group),
            scheduler=self._scheduler,
            retry=FAILOVER_RETRY,
        )

    def call(self, group: int, request: Request[R]) -> Future[R | None]:
        """Return a future of the response, or of None if the range no longer exists."""
        future: Future[R | None] = Future()
        future.on_cancel = self.start_call(group, lambda: request, future.set_result)
        return future
