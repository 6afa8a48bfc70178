"""RPCs whose handlers are coroutines, and whose failures reach the caller as a `KafkaError`."""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Iterable
from dataclasses import dataclass
from functools import partial
from typing import Any, Final, TypeVar
from uuid import UUID

from broker.peers.transactions import Refused
from broker.replicas.raft.term_tasks import TermTasks
from broker.replicas.topics import RangeTopics
from broker.replicas.view import RangesView
from raftish.net.envelope import PeerMessage, Request
from raftish.net.rpc import Respond, Retry, RpcEndpoint, RpcFailed
from raftish.tasks import TaskScope, completion, next_iteration, sleep
from txn.ledger import Charges
from txn.store import MetaStore, MetaStoreError, Op
from wire.errors import ErrorCode, KafkaError

Q = TypeVar("Q", bound=Request[Any])

STORE_POLL_MS: Final = 10
"""No event reports that the store accepts writes again."""
_RETRY: Final = Retry(first_ms=200, max_ms=1_600, max_attempts=5)


def unavailable(reason: str) -> KafkaError:
    """Return the error of a step that another attempt may get past."""
    return KafkaError(ErrorCode.leader_not_available, reason)


def random_id(new_uuid: Callable[[], UUID]) -> int:
    return new_uuid().int % (1 << 62)


def serve(
    rpc: RpcEndpoint, tasks: TaskScope, request_type: type[Q], handle: Callable[[Q], Awaitable[PeerMessage]]
) -> None:
    """Answer a request with the result of `handle`, or with `Refused` if that raises KafkaError or MetaStoreError."""

    async def answer(request: Q, respond: Respond[PeerMessage]) -> None:
        try:
            response = await handle(request)
        except KafkaError as error:
            response = Refused(error.code, error.message)
        except MetaStoreError as error:
            response = Refused(
                ErrorCode.leader_not_available, f"a coordinator shard takes no writes: {error}"
            )
        respond(response)

    rpc.serve(request_type, lambda _, request, respond: tasks.spawn(answer(request, respond)))


@dataclass(frozen=True, slots=True)
class ControllerTerm:
    """What snapshots, backups and restores use of the controller. `scheduler` ends with the term."""

    store: MetaStore
    scheduler: TermTasks
    topics: RangeTopics
    view: RangesView
    rpc: RpcEndpoint
    charges: Charges
    new_uuid: Callable[[], UUID]

    async def commit(self, ops: Callable[[], Iterable[Op]]) -> None:
        """Commit the batch that `ops` returns once the store takes writes. Raises KafkaError."""
        while not self.store.takes():
            await sleep(self.scheduler, STORE_POLL_MS)
        try:
            if batch := list(ops()):
                self.store.apply(batch)
            await completion(partial(self.store.when_durable, self.store.lsn))
        except MetaStoreError as error:
            raise KafkaError(ErrorCode.not_controller, f"cannot write the metadata: {error}") from None
        await next_iteration(self.scheduler)  # The watches deliver the batch to `topics`.

    async def ask(self, node: int, request: Request[Any], retry: Retry = _RETRY) -> Any:
        """Return a node's response. Raises KafkaError if it refuses or does not answer."""
        try:
            response = await self.rpc.call(node, request, retry)
        except RpcFailed:
            raise unavailable(f"node {node} does not answer") from None
        if isinstance(response, Refused):
            raise KafkaError(response.code, f"node {node}: {response.message}")
        return response

    def is_leaderless(self, group: int) -> bool:
        """A range's last leader stays in the view if no other replica is left to succeed it."""
        leader = self.view.leader_of(group)
        return leader is None or leader in self.view.down_nodes()

    def leader(self, group: int) -> int:
        """Return the leader of a range. Raises KafkaError if it has none."""
        leader = self.view.leader_of(group)
        if leader is None or leader in self.view.down_nodes():
            record = self.topics.ranges.get(group)
            raise unavailable(
                f"{record.name} has no leader" if record is not None else "a range was replaced"
            )
        return leader

    def shards_by_leader(self) -> dict[int, list[int]]:
        """Return all coordinator shards. Raises KafkaError if one has no leader."""
        if not self.topics.shard_groups:
            raise unavailable("the coordinator shards have not been created yet")
        found: dict[int, list[int]] = {}
        for shard, group in enumerate(self.topics.shard_groups):
            found.setdefault(self.leader(group), []).append(shard)
        return found
