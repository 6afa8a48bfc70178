"""A partition leader's side of share groups: share sessions, where each group reads next, and its calls to the shards.

Nothing here is needed for safety. A wrong cursor costs one read, and a lock that is not released expires.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping
from dataclasses import dataclass, field
from functools import partial
from itertools import count
from typing import Final

from broker.metadata.cluster_view import NO_NODE
from broker.peers.queues import (
    Acknowledgement,
    AcknowledgeRequest,
    AcquireRequest,
    Grants,
    PartitionId,
    RecordsAvailable,
    ReleaseRequest,
)
from broker.queues.logs import LogServer
from raftish.net.rpc import Retry, RpcEndpoint, RpcFailed
from txn.ledger import Ledger, Resource
from wire.apis import MAX_ITEMS
from wire.errors import ErrorCode, KafkaError

SESSION_BYTES: Final = 2_048
PARTITION_BYTES: Final = 600
"""The memory of a session and of each of its partitions. It counts towards `limits.group_memory_bytes`."""
PARTITIONS_PER_REQUEST: Final = 100

_RETRY: Final = Retry(first_ms=100, max_ms=800, max_attempts=10)

SessionKey = tuple[str, str, str]
"""(owner, group id, member id)"""


@dataclass(slots=True, eq=False)
class Cursor:
    """Where a group reads a partition next. The group's sessions on this node share it."""

    next_offset: int | None = None
    start_timestamp: int | None = None
    """These two are those of the last `Grant`."""
    leader_epoch: int = -1
    asked_ms: int = 0
    """In which epoch and when the shard was last asked."""
    is_busy: bool = False
    """A fetch is offering records. Another one would only offer the same."""
    was_moved: bool = False
    """By `RecordsAvailable` during that offer, whose grant may be older."""
    sessions: int = 0
    waiters: dict[Callable[[], None], None] = field(default_factory=dict)

    def wake(self) -> None:
        for waiter in list(self.waiters):
            waiter()


@dataclass(slots=True, eq=False)
class ShareSession:
    """The partitions that one member fetches from this node."""

    owner: str
    group_id: str
    member_id: str
    on_disconnect: dict[object, Callable[[], object]]
    """The callbacks of the connection that opened the session."""
    epoch: int = 1
    """Of the next request."""
    cursors: dict[PartitionId, Cursor] = field(default_factory=dict)
    is_closed: bool = False

    @property
    def key(self) -> SessionKey:
        return self.owner, self.group_id, self.member_id

    @property
    def base_bytes(self) -> int:
        return SESSION_BYTES + len(self.group_id)


class Dispatcher:
    """The share sessions of one node.

    Args:
        coordinator: Returns the node that coordinates a group, or NO_NODE.
        new_id: Returns a random number.
    """

    def __init__(
        self,
        rpc: RpcEndpoint,
        logs: LogServer,
        ledger: Ledger,
        coordinator: Callable[[str], int],
        new_id: Callable[[], int],
    ) -> None:
        self.logs = logs
        self.sessions: dict[SessionKey, ShareSession] = {}
        self._rpc = rpc
        self._ledger = ledger
        self._coordinator = coordinator
        self._new_id = new_id
        self._process = 0
        self._numbers = count()
        self._cursors: dict[tuple[str, PartitionId], Cursor] = {}
        rpc.on(RecordsAvailable, self._on_records_available)

    # Sessions. Opening one and adding to one raise KafkaError(SHARE_SESSION_LIMIT_REACHED).

    def open(self, session: ShareSession) -> None:
        """Register a session. As in Kafka, it inherits the locks of the one that it replaces."""
        self._process = self._process or self._new_id()
        if replaced := self.sessions.get(session.key):
            self._forget(replaced)
        self._charge(session, session.base_bytes)
        self.sessions[session.key] = session
        session.on_disconnect[session] = partial(self.close, session, lambda _: None)

    def add(self, session: ShareSession, partition: PartitionId) -> None:
        if partition not in session.cursors and not session.is_closed:
            if len(session.cursors) >= MAX_ITEMS:
                raise KafkaError(
                    ErrorCode.share_session_limit_reached, f"a session has at most {MAX_ITEMS} partitions"
                )
            self._charge(session, PARTITION_BYTES)
            cursor = session.cursors[partition] = self._cursors.setdefault(
                (session.group_id, partition), Cursor()
            )
            cursor.sessions += 1

    def remove(self, session: ShareSession, partition: PartitionId) -> None:
        if cursor := session.cursors.pop(partition, None):
            self._charge(session, -PARTITION_BYTES)
            cursor.sessions -= 1
            if not cursor.sessions:
                del self._cursors[session.group_id, partition]

    def close(self, session: ShareSession, done: Callable[[object], None]) -> None:
        """End a session, and call `done` when the shard has released its records or has not answered."""
        if session.is_closed:
            done(None)
            return
        self._forget(session)
        request = ReleaseRequest(session.group_id, session.member_id, self._process, next(self._numbers))
        self._rpc.start_call(partial(self._shard_node, session), request, done, _RETRY)

    def _forget(self, session: ShareSession) -> None:
        session.is_closed = True
        for partition, cursor in list(session.cursors.items()):
            self.remove(session, partition)
            cursor.wake()
        self._charge(session, -session.base_bytes)
        del self.sessions[session.key], session.on_disconnect[session]

    def _charge(self, session: ShareSession, size_bytes: int) -> None:
        resource = Resource.GROUP_MEMORY_BYTES
        self._ledger.check(resource, session.owner, size_bytes, ErrorCode.share_session_limit_reached)
        self._ledger.charge(resource, session.owner, size_bytes)

    # Calls to the group's shard.

    def acquire(
        self,
        session: ShareSession,
        build: Callable[[str, str, int, int], AcquireRequest],
        done: Callable[[Grants | None], None],
    ) -> None:
        """Send the request that `build` makes of its first four fields. `done` gets None if there is no answer."""
        request = build(session.group_id, session.member_id, self._process, next(self._numbers))
        self._rpc.start_call(
            lambda: None if session.is_closed else self._shard_node(session), request, done, _RETRY
        )

    async def acknowledge(
        self, session: ShareSession, acknowledgements: Mapping[PartitionId, list[Acknowledgement]]
    ) -> dict[PartitionId, ErrorCode]:
        """Return the result for each partition. After COORDINATOR_NOT_AVAILABLE, they may or may not be stored."""
        errors = dict.fromkeys(acknowledgements, ErrorCode.coordinator_not_available)
        items, number = list(acknowledgements.items()), next(self._numbers)
        for start in range(0, len(items), PARTITIONS_PER_REQUEST):
            some = items[start : start + PARTITIONS_PER_REQUEST]
            request = AcknowledgeRequest(session.group_id, session.member_id, self._process, number, some)
            try:
                response = await self._rpc.call(partial(self._shard_node, session), request, _RETRY)
            except RpcFailed:
                break
            errors.update(zip((partition for partition, _ in some), response.errors, strict=False))
        return errors

    def _shard_node(self, session: ShareSession) -> int | None:
        node = self._coordinator(session.group_id)
        return None if node == NO_NODE else node

    def _on_records_available(self, _peer: int, message: RecordsAvailable) -> None:
        if cursor := self._cursors.get((message.group_id, message.partition)):
            cursor.next_offset, cursor.was_moved = message.next_offset, True
            cursor.wake()
