"""Waits until this node has applied all metadata that was committed when the wait began (Raft's ReadIndex).

A node's topics can lag behind what a client has seen on another node. Code that concludes from them that a topic does
not exist waits for this barrier first. So does a starting node: it cannot tell from its own log what was committed,
and a Raft heartbeat carries the commit index only as far as the follower has acknowledged.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Final, Protocol

from broker.peers.membership import CommitIndexRequest, CommitIndexResponse
from broker.replicas.raft.metadata_group import MetadataGroup, Role
from raftish.net.rpc import Respond, Retry, RpcEndpoint, RpcFailed
from raftish.tasks import Future, TaskScope, TimedOut, next_iteration, sleep, timeout
from storage.io.clock import Scheduler

MAX_APPLY_MS: Final = 2_000
"""How long to wait for committed entries to arrive."""
_RETRY: Final = Retry(first_ms=50, max_ms=200, max_attempts=12)

Done = Callable[[bool], None]


class Members(Protocol):
    def controller_id(self) -> int | None: ...


class MetadataBarrier:
    """All waits of a node share one request in flight. On the leader, it also answers those requests."""

    def __init__(
        self,
        scheduler: Scheduler,
        rpc: RpcEndpoint,
        metadata: MetadataGroup,
        members: Members,
    ) -> None:
        self._scheduler = scheduler
        self._rpc = rpc
        self._metadata = metadata
        self._leader = members.controller_id
        self._tasks = TaskScope()
        self._current: list[Done] = []
        self._next: list[Done] = []
        """The waits that began after the current request was sent, so its response may be too old for them."""
        rpc.serve(CommitIndexRequest, self._answer)

    def wait(self, done: Done) -> None:
        """Call `done(True)` once the node has caught up, or `done(False)` after a few seconds without a controller."""
        self._next.append(done)
        self._start()

    async def catch_up(self) -> None:
        """Like `wait`, but never gives up. The node must have joined the metadata group."""
        while True:
            # This can change: a node that is being rebuilt replays the time before its cluster grew.
            is_sole_member = set(self._metadata.group.raft.membership) == {self._rpc.node_id}
            if is_sole_member and self._metadata.role is Role.LEADING:
                # It has every entry, and applied them all when it began to lead. Only the watches may be behind.
                await next_iteration(self._scheduler)
                return
            if not is_sole_member and self._leader() is not None:
                has_caught_up: Future[bool] = Future()
                self.wait(has_caught_up.set_result)
                if await has_caught_up:
                    return
                await sleep(self._scheduler, _RETRY.first_ms)
            else:
                await self._metadata.group.changed()

    def _answer(self, peer: int, request: CommitIndexRequest, respond: Respond[CommitIndexResponse]) -> None:
        def confirmed(error: Exception | None) -> None:
            respond(CommitIndexResponse(self._metadata.group.raft.commit) if error is None else None)

        if self._leader() == self._rpc.node_id:
            self._metadata.confirm(confirmed)
        else:
            respond(None)

    def _start(self) -> None:
        if self._next and not self._current:
            self._current, self._next = self._next, []
            self._tasks.spawn(self._run())

    async def _run(self) -> None:
        try:
            response = await self._rpc.call(self._leader, CommitIndexRequest(), _RETRY)
            await timeout(self._scheduler, MAX_APPLY_MS, self._wait_until_applied(response.index))
        except (RpcFailed, TimedOut):
            self._finish(False)
        else:
            self._finish(True)

    async def _wait_until_applied(self, index: int) -> None:
        while self._metadata.replicated.applied_lsn < index:
            await self._metadata.group.changed()
        await next_iteration(self._scheduler)  # The watches first deliver the records that were just applied.

    def _finish(self, has_caught_up: bool) -> None:
        waiting, self._current = self._current, []
        self._start()
        for done in waiting:
            done(has_caught_up)
