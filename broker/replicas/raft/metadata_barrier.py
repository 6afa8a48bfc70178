"""Waits until this node has applied all metadata that was committed when the wait began (Raft's ReadIndex).

A node's topics can lag behind what a client has seen on another node. Code that concludes from them that a topic does
not exist waits for this barrier first. So does a starting node: it cannot tell from its own log what was committed,
and a Raft heartbeat carries the commit index only as far as the follower has acknowledged.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Final

from broker.peers.membership import CommitIndexRequest, CommitIndexResponse
from broker.replicas.raft.metadata_group import MetadataGroup, Role
from raftish.net.rpc import Respond, Retry, RpcEndpoint
from raftish.tasks import Future, next_iteration, sleep
from storage.io.clock import Scheduler

POLL_MS: Final = 2
LEADER_POLL_MS: Final = 50
SOLE_MEMBER_POLL_MS: Final = 1
MAX_APPLY_MS: Final = 2_000
"""How long to wait for committed entries to arrive."""
_RETRY: Final = Retry(first_ms=50, max_ms=200, max_attempts=12)

Done = Callable[[bool], None]


class MetadataBarrier:
    """All waits of a node share one request in flight. On the leader, it also answers those requests."""

    def __init__(
        self,
        scheduler: Scheduler,
        rpc: RpcEndpoint,
        metadata: MetadataGroup,
        leader: Callable[[], int | None],
    ) -> None:
        self._scheduler = scheduler
        self._rpc = rpc
        self._metadata = metadata
        self._leader = leader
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
            await sleep(self._scheduler, SOLE_MEMBER_POLL_MS if is_sole_member else LEADER_POLL_MS)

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
            self._rpc.start_call(self._leader, CommitIndexRequest(), self._on_index, _RETRY)

    def _on_index(self, response: CommitIndexResponse | None) -> None:
        if response is None:
            self._finish(False)
        else:
            self._await_applied(response.index, self._scheduler.monotonic_ms() + MAX_APPLY_MS)

    def _await_applied(self, index: int, deadline_ms: int) -> None:
        if self._metadata.replicated.applied_lsn >= index:
            # Deferred, so that the watches first deliver the records that were just applied.
            self._scheduler.call_soon(self._finish, True)
        elif self._scheduler.monotonic_ms() > deadline_ms:
            self._finish(False)
        else:
            self._scheduler.call_later(POLL_MS, self._await_applied, index, deadline_ms)

    def _finish(self, has_caught_up: bool) -> None:
        waiting, self._current = self._current, []
        self._start()
        for done in waiting:
            done(has_caught_up)
