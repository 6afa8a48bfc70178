"""Takes snapshots, on the controller. See docs/internals/snapshots-and-backups.md, "Taking a snapshot"."""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Sequence
from functools import partial
from itertools import count
from typing import Any, Final, TypeVar
from uuid import UUID

from msgspec.structs import replace

from broker.peers.snapshots import (
    RangeEnds,
    RangeEndsRequest,
    ShardState,
    ShardStateRequest,
    Unwatch,
    Watching,
    WatchRequest,
)
from broker.replicas.topics import ReplicatedTopic
from broker.snapshots.calls import ControllerTerm, random_id, unavailable
from broker.snapshots.pauses import Charge, ClusterPauses
from raftish.tasks import Signal, completion, gather, next_iteration, sleep
from storage.tiered.backups import OwnedOffset
from txn.ledger import Resource
from txn.store import StoreFailed
from wire.admin.snapshots import Response, TakeSnapshot, TopicSnapshot
from wire.errors import ErrorCode, KafkaError

T = TypeVar("T")

FIRST_BACKOFF_MS: Final = 50
MAX_BACKOFF_MS: Final = 2_000

Select = Callable[[], Sequence[ReplicatedTopic]]
"""Returns the topics that a snapshot would cover now. It may raise KafkaError."""


async def with_retries(
    term: ControllerTerm, attempt: Callable[[], Awaitable[T]], timeout_ms: int, *also: ErrorCode
) -> T:
    """Repeat `attempt` with backoff while it fails because a leader or a node is unavailable, or with `also`.

    Raises:
        KafkaError: REQUEST_TIMED_OUT with the last cause, or any other error of `attempt`.
    """
    deadline_ms, backoff_ms = term.scheduler.monotonic_ms() + timeout_ms, FIRST_BACKOFF_MS
    while True:
        try:
            return await attempt()
        except KafkaError as error:
            if error.code not in (ErrorCode.leader_not_available, ErrorCode.not_leader_or_follower, *also):
                raise
            if term.scheduler.monotonic_ms() + backoff_ms > deadline_ms:
                raise KafkaError(ErrorCode.request_timed_out, error.message) from None
        await sleep(term.scheduler, backoff_ms)
        backoff_ms = min(2 * backoff_ms, MAX_BACKOFF_MS)


class Snapshot:
    """One attempt at a snapshot. The nodes watch its ranges from `take` until `close`.

    Attributes:
        layout: The Raft groups of each (topic, topic id), in partition order.
        ranges: The Raft groups, by the node that watches them.
    """

    def __init__(self, term: ControllerTerm, select: Select, groups: list[str] | None) -> None:
        """Plan the attempt. Raises KafkaError."""
        self.id = random_id(term.new_uuid)
        self.topics: list[TopicSnapshot] = []
        self.offsets: list[OwnedOffset] = []
        self.sinks: dict[str, Any] = {}
        self._term = term
        self._select = select
        self._groups = groups
        self.layout = self._current_layout()
        self._shards = term.shards_by_leader()
        self.ranges: dict[int, list[int]] = {node: [] for node in self._shards}
        for ranges in self.layout.values():
            for group in ranges:
                self.ranges.setdefault(term.leader(group), []).append(group)

    def _current_layout(self) -> dict[tuple[str, UUID], list[int]]:
        topics = self._select()
        for topic in topics:
            if topic.restoring:
                raise unavailable(f"topic {topic.name} is being restored")
        return {(topic.name, topic.id): [group for group, _ in topic.groups] for topic in topics}

    def close(self) -> None:
        for node in self.ranges:
            self._term.rpc.send(node, Unwatch(self.id))

    async def take(self, pauses: ClusterPauses, charge: Charge, *, is_long: bool) -> None:
        """Fill in `topics`, `offsets` and `sinks`. Raises KafkaError."""
        term, wants_state = self._term, self._groups != []
        watching: list[Watching] = await gather(
            term.ask(node, WatchRequest(self.id, ranges, self._shards.get(node, []), self._groups))
            for node, ranges in self.ranges.items()
        )
        cut = await pauses.cut(self._shards, self.id if wants_state else None, charge, is_long=is_long)
        if self._groups is None and cut.in_doubt:
            raise unavailable(
                "a transaction is in doubt until all its participants answer; see `sealog txn list`"
            )
        await self._check_layout()
        ends: list[RangeEnds] = await gather(
            term.ask(node, RangeEndsRequest(self.id, one.token, cut))
            for node, one in zip(self.ranges, watching, strict=True)
        )
        by_range = {group: partitions for one in ends for group, partitions in one.partitions.items()}
        self.topics = [
            TopicSnapshot(*identity, tuple(partition for group in ranges for partition in by_range[group]))
            for identity, ranges in self.layout.items()
        ]
        if wants_state:
            await gather(map(self._read_shard_state, self._shards))

    async def _check_layout(self) -> None:
        """An included transaction may have written to a partition or a topic that was added after the planning."""
        try:
            await completion(self._term.store.when_replicated)
        except StoreFailed:
            raise unavailable("the controller is changing") from None
        await next_iteration(self._term.scheduler)  # The watches deliver the last commits to `topics`.
        if self._current_layout() != self.layout:
            raise unavailable("topics or ranges were added or removed")

    async def _read_shard_state(self, node: int) -> None:
        partitions = {topic.topic_id: topic.partitions for topic in self.topics}
        latest: dict[tuple[str, UUID, int], OwnedOffset] = {}
        for page in count():
            state: ShardState = await self._term.ask(node, ShardStateRequest(self.id, page))
            self.sinks |= state.sinks
            for one in state.offsets:
                if one.partition < len(partitions.get(one.topic_id, ())):
                    # A client may commit any number (N3).
                    end = partitions[one.topic_id][one.partition].end
                    latest[one.group, one.topic_id, one.partition] = replace(one, offset=min(one.offset, end))
            if not state.has_more:
                break
        self.offsets += latest.values()


class SnapshotTaker:
    """Takes the snapshots of one controller term."""

    def __init__(self, term: ControllerTerm) -> None:
        self._term = term
        self._pauses = ClusterPauses(term)
        self._charges = term.charges
        self._busy_tenants: set[str] = set()
        self._turn_ended = Signal()

    async def for_client(self, request: TakeSnapshot, owner: str, charge: Charge) -> Response:
        """Answer SealogSnapshot. Raises KafkaError."""
        self._charges.ledger.check(Resource.SNAPSHOTS, owner, 1, ErrorCode.throttling_quota_exceeded)
        groups = list(dict.fromkeys(request.groups))
        attempt = partial(self._attempt, partial(self._named, request.topics), groups, charge)
        if self._charges.ledger.is_tenant(owner):
            attempt = partial(self._in_turn, owner, attempt)
        self._charges.add(Resource.SNAPSHOTS, owner, 1)
        try:
            snapshot = await with_retries(self._term, attempt, request.timeout_ms)
        finally:
            self._charges.add(Resource.SNAPSHOTS, owner, -1)
        snapshot.close()
        offsets = tuple(one.without_owner() for one in snapshot.offsets)
        return Response(topics=tuple(snapshot.topics), offsets=offsets)

    async def for_backup(self, timeout_ms: int) -> Snapshot:
        """Take a snapshot of everything, whose files stay pinned until the caller closes it. Raises KafkaError."""
        attempts = count()

        def attempt() -> Awaitable[Snapshot]:
            return self._attempt(partial(list, self._term.topics), None, None, is_long=next(attempts) > 0)

        return await with_retries(self._term, attempt, timeout_ms)

    async def _in_turn(self, tenant: str, attempt: Callable[[], Awaitable[Snapshot]]) -> Snapshot:
        """Run a tenant's attempts one by one. Those that share a pause do their work in the same iterations."""
        while tenant in self._busy_tenants:
            await self._turn_ended.wait()
        self._busy_tenants.add(tenant)
        try:
            return await attempt()
        finally:
            self._term.scheduler.call_soon(self._end_turn, tenant)

    def _end_turn(self, tenant: str) -> None:
        self._busy_tenants.remove(tenant)
        self._turn_ended.notify()

    async def _attempt(
        self, select: Select, groups: list[str] | None, charge: Charge, *, is_long: bool = False
    ) -> Snapshot:
        snapshot = Snapshot(self._term, select, groups)
        try:
            await snapshot.take(self._pauses, charge, is_long=is_long)
        except KafkaError:
            snapshot.close()
            raise
        return snapshot

    def _named(self, names: Sequence[str]) -> list[ReplicatedTopic]:
        topics = []
        for name in dict.fromkeys(names):
            topic = self._term.topics.get(name)
            if topic is None:
                raise KafkaError(ErrorCode.unknown_topic_or_partition, f"topic {name!r} does not exist")
            topics.append(topic)
        return topics
