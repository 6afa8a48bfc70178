"""Commits the consumer offsets that the Commit request of a multi-producer transaction carries (T10).

Their groups may be on any shard. The sink's coordinator therefore adds a member of its own, which does what a producer
would: it enlists, commits the offsets in its transaction and votes. The groups' shards are then prepared before the
deciding write, and a failure at any step leaves nothing but an ordinary member that is aborted with the others.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from functools import partial
from typing import Final, TypeVar

from broker.groups.offsets import OFFSET_BYTES
from broker.groups.pending_offsets import Offsets
from broker.peers.shards import SinkOffset, SinkOffsetsRequest
from broker.peers.transactions import Refused
from broker.replicas.raft.term_tasks import TermTasks
from raftish.net.rpc import Retry, RpcEndpoint, RpcFailed
from raftish.tasks import Future, Signal, gather
from txn.coordinator.coordinator import Coordinator
from txn.core.identities import InitRequest
from txn.ledger import Resource
from txn.multi_producer.state import OFFSETS_MEMBER, GroupOutcome, OutcomeReply, Winner
from txn.transaction import Identity
from wire.errors import ErrorCode, KafkaError

T = TypeVar("T")

TIMEOUT_MS: Final = 60_000
"""Of the member's transaction, and of a batch that has no other member."""
OFFSETS_PER_REQUEST: Final = 500
_RETRY: Final = Retry(first_ms=100, max_ms=800, max_attempts=15)
_INTERRUPTED: Final = (
    ErrorCode.producer_fenced,
    ErrorCode.invalid_txn_state,
    ErrorCode.transaction_abortable,
    ErrorCode.invalid_producer_id_mapping,
)


class SinkOffsets:
    """Serves the Commit requests with offsets for the sinks of one shard.

    Args:
        shard_of: Returns the shard of a consumer group.
        shard_leader: Returns the node that leads a shard, or None while none is known.
    """

    def __init__(
        self,
        coordinator: Coordinator,
        scheduler: TermTasks,
        rpc: RpcEndpoint,
        shard_of: Callable[[str], int],
        shard_leader: Callable[[int], int | None],
    ) -> None:
        self._coordinator = coordinator
        self._charges = coordinator.charges
        self._scheduler = scheduler
        self._rpc = rpc
        self._shard_of = shard_of
        self._shard_leader = shard_leader
        self._busy: set[str] = set()
        """A sink's commits share one transactional id, so they run one at a time."""
        self._freed = Signal()

    def commit(
        self,
        sink: str,
        batch: int,
        attempt: str,
        winners: Sequence[Winner],
        offsets: Mapping[str, Offsets],
        reply: OutcomeReply,
        fingerprint: str,
        *,
        max_timeout_ms: int,
        owner: str,
    ) -> None:
        """Like `MultiProducerTransactions.commit`, together with `offsets` by consumer group.

        The added member counts towards the limits of the principal `owner`.
        """
        batches = self._coordinator.multi_producer

        async def run() -> None:
            while sink in self._busy:
                await self._freed.wait()
            self._busy.add(sink)
            try:
                chosen = list(winners)
                generation = await result_future(partial(batches.check_commit, sink, batch, attempt, winners))
                if generation is not None:
                    init = InitRequest(sink + OFFSETS_MEMBER, min(TIMEOUT_MS, max_timeout_ms), owner=owner)
                    chosen.append(await self._vote(sink, batch, attempt, generation, init, offsets))
                outcome: GroupOutcome = await result_future(
                    lambda done: batches.commit(sink, batch, attempt, chosen, done, fingerprint, owner)
                )
            except KafkaError as refused:
                reply(refused)
            else:
                reply(outcome)
            finally:
                self._charges.add(Resource.TRANSACTION_MEMORY_BYTES, owner, -size_bytes)
                self._busy.discard(sink)
                self._scheduler.call_soon(self._freed.notify)

        # The offsets stay in memory while the commit waits for its turn, even if its client disconnects.
        size_bytes = sum(
            OFFSET_BYTES + len(one.metadata) for of_group in offsets.values() for one in of_group.values()
        )
        size_bytes += sum(OFFSET_BYTES + len(name) for name in [*offsets, *(winner[0] for winner in winners)])
        if reason := self._charges.ledger.refusal(Resource.TRANSACTION_MEMORY_BYTES, owner, size_bytes):
            reply(KafkaError(ErrorCode.policy_violation, reason))
        else:
            self._charges.add(Resource.TRANSACTION_MEMORY_BYTES, owner, size_bytes)
            self._scheduler.spawn(run())

    async def _vote(
        self,
        sink: str,
        batch: int,
        attempt: str,
        generation: int,
        init: InitRequest,
        offsets: Mapping[str, Offsets],
    ) -> Winner:
        """Run the member's transaction up to its vote. Raises a KafkaError for the client."""
        coordinator, timeout_ms = self._coordinator, init.timeout_ms
        identity: Identity = await result_future(partial(coordinator.ids.init_producer, init))
        member = init.name, identity.producer_id, identity.epoch
        try:
            enlist = coordinator.multi_producer.enlist
            enlisted = await result_future(
                partial(enlist, sink, batch, attempt, generation, timeout_ms, member)
            )
            if not enlisted.repeated:
                await gather(
                    self._hold(member, group_id, of_group, init.owner)
                    for group_id, of_group in offsets.items()
                )
                await result_future(partial(coordinator.end, *member, True, bump=True))
        except KafkaError as error:
            if error.code not in _INTERRUPTED:
                raise
            # The client's own members are not at fault. If its attempt is over, the retry tells it so.
            message = f"the offsets of sink {sink!r} were not prepared: {error.message}"
            raise KafkaError(ErrorCode.coordinator_not_available, message) from error
        return member

    async def _hold(self, member: Winner, group_id: str, offsets: Offsets, owner: str) -> None:
        shard = self._shard_of(group_id)
        every = [
            SinkOffset(topic_id.bytes, index, one.offset, one.leader_epoch, one.metadata)
            for (topic_id, index), one in offsets.items()
        ]
        for start in range(0, len(every), OFFSETS_PER_REQUEST):
            request = SinkOffsetsRequest(
                shard, *member, group_id, every[start : start + OFFSETS_PER_REQUEST], owner
            )
            try:
                answer = await self._rpc.call(partial(self._shard_leader, shard), request, _RETRY)
            except RpcFailed as error:
                message = f"the coordinator of group {group_id!r} does not answer"
                raise KafkaError(ErrorCode.coordinator_not_available, message) from error
            if isinstance(answer, Refused):
                raise KafkaError(answer.code, answer.message)


def result_future(start: Callable[[Callable[[T | KafkaError], None]], None]) -> Future[T]:
    """Return a future of what `start` passes to its callback. It fails if that is a KafkaError."""
    future: Future[T] = Future()
    start(
        lambda result: (
            future.set_exception(result) if isinstance(result, KafkaError) else future.set_result(result)
        )
    )
    return future
