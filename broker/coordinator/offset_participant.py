"""A shard as the participant of the transactions that commit offsets for its consumer groups.

The protocol is that of a range (`txn.participant.participant`), over `PendingOffsets` instead of a range's log. See
docs/design.md, "Offsets in transactions".
"""

from __future__ import annotations

from collections.abc import Callable, Collection
from typing import Final
from uuid import UUID

from broker.groups.pending_offsets import Offset, Offsets, PendingOffsets
from broker.peers.shards import SinkOffsetsRequest
from broker.peers.transactions import Ack, Refused
from broker.queues.shard_queues import ShardQueues
from raftish.net.rpc import Respond
from storage.io.clock import Scheduler
from txn import keys
from txn.core.identities import MAX_NAME_BYTES, unavailable, wrong_producer
from txn.core.stats import TransactionStats
from txn.keys import TxnKey
from txn.messages import Scope, SendToCoordinator
from txn.participant.participant import Participant, Producer, Writer
from txn.store import InvalidOperation, MetaStore, StoreFailed
from txn.transaction import Reply
from wire.errors import ErrorCode, KafkaError

SETTLE_MS: Final = 2_000
"""How long a request waits for another shard to tell the outcome of a transaction."""


def group_id_too_long() -> KafkaError:
    """Return the error for a transactional offset commit whose group id is longer than `MAX_NAME_BYTES`."""
    return KafkaError(
        ErrorCode.invalid_commit_offset_size, f"the group id is longer than {MAX_NAME_BYTES} bytes"
    )


class OffsetParticipant:
    """Joins transactions, records their offsets and asks for their outcomes, during one term of the shard's leader.

    Args:
        shard_of: Returns the coordinator shard of a transactional id.
    """

    def __init__(
        self,
        store: MetaStore,
        scheduler: Scheduler,
        pending: PendingOffsets,
        queues: ShardQueues,
        *,
        number: int,
        term: int,
        shard_of: Callable[[str], int],
        send: SendToCoordinator,
        stats: TransactionStats,
    ) -> None:
        self._store = store
        self._scheduler = scheduler
        self._pending = pending
        self._queues = queues
        self._stats = stats
        self._shard_of = shard_of
        self.protocol = Participant(
            Scope(keys.shard_participant(number), b"", 0, 0, term), pending, scheduler, send
        )

    def writer(self, producer: Producer, group_id: str) -> Writer | None:
        """Return the producer's transaction if it has joined for this group and is not closed."""
        writer = self.protocol.writers.get(producer)
        return writer if writer is not None and group_id in writer.joined else None

    def join(
        self, transactional_id: str, producer: Producer, group_id: str, done: Reply, *, implicit: bool
    ) -> None:
        """Ask the coordinator to let the producer's transaction commit offsets for this consumer group.

        Args:
            done: Gets None once `writer` returns the transaction, or the coordinator's refusal, or a retriable error.
            implicit: The Join itself adds the group to the transaction (transactions v2, KIP-890). Otherwise
                AddOffsetsToTxn must have added it.
        """

        def joined(error: KafkaError | None) -> None:
            if error is not None and error.code is ErrorCode.not_leader_or_follower:
                error = KafkaError(ErrorCode.coordinator_load_in_progress, error.message)
            done(error)

        # Neither name could be stored, and a Join would carry them over the stream that Raft uses.
        if len(transactional_id) > MAX_NAME_BYTES:
            done(wrong_producer(transactional_id, producer[0]))
        elif len(group_id) > MAX_NAME_BYTES:
            done(group_id_too_long())
        else:
            shard = self._shard_of(transactional_id)
            self.protocol.join(shard, transactional_id, producer, group_id, [], implicit, joined)

    # fault point: offset-participant.hold
    def hold(self, writer: Writer, group_id: str, offsets: Offsets, done: Reply) -> None:
        """Store offsets as pending. They take effect if the writer's transaction commits.

        `done` gets None when they are replicated, or committed in Raft if the transaction is durable (D2). It gets
        INVALID_COMMIT_OFFSET_SIZE if the store refuses them, and a retriable error if the store fails.

        The offsets of a share group list the records to acknowledge. If those are refused, `done` gets
        ILLEGAL_GENERATION when the veto is as safe as the offsets would have been (Q1, Q6).
        """
        conflict: KafkaError | None = None

        def recorded(error: Exception | None) -> None:
            done(unavailable(error) if error is not None else conflict)

        try:
            if not self._queues.takes(group_id):
                self._pending.hold(writer.key, group_id, offsets)
            else:
                self._store.check()
                if reason := self._queues.hold(writer.key, group_id, offsets):
                    conflict = KafkaError(ErrorCode.illegal_generation, reason)
        except InvalidOperation as refused:
            done(KafkaError(ErrorCode.invalid_commit_offset_size, str(refused)))
        except StoreFailed as failure:
            recorded(failure)
        else:
            self._stats.operation_records += len(offsets)
            if writer.durable:
                self._store.when_durable(self._store.lsn, recorded)
            else:
                self._store.when_replicated(recorded)

    def hold_for_sink(self, request: SinkOffsetsRequest, respond: Respond[Ack | Refused]) -> None:
        """Store the consumer offsets of a sink's batch as pending, joining their transaction first if necessary.

        `respond` gets None after a retriable error.
        """
        producer, group_id = (request.producer_id, request.epoch), request.group_id

        def done(error: KafkaError | None) -> None:
            if error is None:
                respond(Ack())
            else:
                respond(None if error.retriable else Refused(error.code, error.message))

        def joined(error: KafkaError | None) -> None:
            if error is None:
                self.hold_for_sink(request, respond)
            else:
                done(error)

        writer = self.writer(producer, group_id)
        if writer is None:
            self.join(request.transactional_id, producer, group_id, joined, implicit=True)
            return
        offsets = {
            (UUID(bytes=one.topic_id), one.partition): Offset(
                one.offset, one.leader_epoch, one.metadata, request.owner
            )
            for one in request.offsets
        }
        self.hold(writer, group_id, offsets, done)

    # fault point: offset-participant.settle
    def settle(self, transactions: Collection[TxnKey], done: Callable[[Collection[TxnKey]], None]) -> None:
        """Ask whether any of these transactions, of which there must be at least one, has finished.

        `done` gets those about which no coordinator has answered in `SETTLE_MS`. Each of the others has its outcome
        here, or was undecided after this call.
        """
        is_done = False

        def finish() -> None:
            nonlocal is_done
            if not is_done:
                is_done = True
                timer.cancel()
                self.protocol.cancel(inquiry)
                done(inquiry.in_doubt)

        timer = self._scheduler.call_later(SETTLE_MS, finish)
        inquiry = self.protocol.settle(transactions, finish)
