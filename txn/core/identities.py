"""Transactional ids: InitProducerId, fencing, and queueing of requests while an id is busy.

Source: KIP-98, KIP-360. The injected metadata store does all I/O.
"""

from __future__ import annotations

from collections import OrderedDict
from collections.abc import Callable, Iterable, Iterator
from dataclasses import dataclass
from functools import partial
from itertools import islice

from msgspec import Struct

from storage.io.clock import Scheduler
from txn import keys
from txn.core.node import NodeTotals, ProducerIdSource, TxnConfig
from txn.retry import apply_with_retry
from txn.store import MetaStore, Op, Put, StoreFailed
from txn.transaction import AbortCause, Transaction, TransactionalId
from wire.errors import ErrorCode, KafkaError

MAX_NAME_BYTES = 4_000
"""The maximum length of a transactional id, which must fit in a metadata store key."""


class Identity(Struct, frozen=True):
    """The result of InitProducerId and EndTxn: the producer id and epoch to use next."""

    producer_id: int
    epoch: int
    ongoing: tuple[int, int] | None = None
    """The (producer id, epoch) of the transaction that InitProducerId kept for the next EndTxn (KIP-939)."""


@dataclass(frozen=True, slots=True)
class InitRequest:
    """An InitProducerId request for the transactional id `name`.

    `producer_id` and `epoch` are -1 unless the caller has an earlier identity.
    """

    name: str
    timeout_ms: int
    producer_id: int = -1
    epoch: int = -1
    two_phase: bool = False
    keep_prepared: bool = False
    owner: str = ""
    """The caller's principal; empty if it did not authenticate."""


IdentityReply = Callable[[Identity | KafkaError], None]
Reply = Callable[[KafkaError | None], None]
Abort = Callable[[TransactionalId, Transaction, Reply], None]


class Identities:
    """The registry of transactional ids.

    Args:
        term: The current coordinator term.
        fence_term: An id whose record is older than this term may have lost an open transaction; see `holder`.
        new_epoch_term: One whose record is older than this term must also change its epoch; see `needs_new_epoch`.
    """

    def __init__(
        self,
        store: MetaStore,
        scheduler: Scheduler,
        *,
        term: int,
        fence_term: int,
        new_epoch_term: int,
        config: TxnConfig,
        totals: NodeTotals,
        producer_ids: ProducerIdSource,
    ) -> None:
        self._totals = totals
        self._store = store
        self._scheduler = scheduler
        self._term = term
        self._fence_term = fence_term
        self._new_epoch_term = new_epoch_term
        self._config = config
        self.max_timeout_ms = config.max_timeout_ms
        """A dynamic setting, which applies to later InitProducerId requests."""
        self._ids: OrderedDict[str, TransactionalId] = OrderedDict()
        """Ordered from least to most recently used."""
        self._producer_ids = producer_ids
        self.fence: Callable[[Transaction, Reply], None] = lambda _, done: done(None)
        """Stops writes to a transaction that is kept for a new producer (KIP-939), then calls `done`.

        Called after the new producer's record is durable.
        """

    def __iter__(self) -> Iterator[TransactionalId]:
        return iter(self._ids.values())

    def __len__(self) -> int:
        return len(self._ids)

    def restore(self, ids: Iterable[TransactionalId]) -> None:
        now_ms = self._scheduler.now_ms()
        found = list(ids)
        for held in found:
            held.used_ms = held.used_ms or now_ms
        found.sort(key=lambda held: held.used_ms)
        self._ids.update((held.name, held) for held in found)

    def get(self, name: str) -> TransactionalId | None:
        return self._ids.get(name)

    # -- last use

    def used(self, held: TransactionalId) -> None:
        """Update the id's last-use time in memory. The next EndTxn or InitProducerId stores it."""
        held.used_ms = self._scheduler.now_ms()
        self._ids.move_to_end(held.name)

    def unused_since(self, time_ms: int, limit: int) -> tuple[int, list[TransactionalId]]:
        """Inspect up to `limit` ids and return (the number inspected, those not used after `time_ms`).

        An id that is busy or has an open transaction counts as in use.
        """
        idle = []
        looked = 0
        for held in list(islice(self._ids.values(), limit)):
            if held.used_ms > time_ms:
                break
            looked += 1
            if held.open is not None or held.busy:
                self.used(held)
            else:
                idle.append(held)
        return looked, idle

    def forget(self, held: TransactionalId) -> None:
        """Remove an id from memory. The caller must delete its record."""
        del self._ids[held.name]

    # -- producer validation

    def may_have_lost(self, held: TransactionalId) -> bool:
        """Return whether a transaction of this id may have been lost since its record was last written.

        A power cut does not affect a durable producer, because everything acknowledged to it is on disk.
        """
        return held.lost or (held.term < self._fence_term and not held.durable)

    def needs_new_epoch(self, held: TransactionalId) -> bool:
        """Return whether the id must change its epoch, because the shard may have lost its open transaction.

        A range leader may have survived the failure and still accept writes of that transaction. No record names
        that leader any more, so only a new epoch keeps the next transaction's writes from joining the lost one.
        """
        return held.term < self._new_epoch_term and not held.durable

    def holder(self, name: str, producer_id: int, epoch: int, *, aborting: bool = False) -> TransactionalId:
        """Return the id's state after checking that the caller is its current producer.

        After a power cut, the first part of an unflushed transaction may be missing (D2). A producer from before
        the cut can therefore only abort, which `aborting` allows, or call InitProducerId.

        Raises:
            KafkaError: INVALID_REQUEST for an empty name, INVALID_PRODUCER_ID_MAPPING, PRODUCER_FENCED or
                TRANSACTION_ABORTABLE.
        """
        if not name:
            raise KafkaError(ErrorCode.invalid_request, "the transactional id must not be empty")
        held = self._ids.get(name)
        if held is None or held.producer_id != producer_id or held.epoch != epoch:
            if held is None or (held.producer_id != producer_id and not held.was(producer_id)):
                raise wrong_producer(name, producer_id)
            raise KafkaError(ErrorCode.producer_fenced, f"{name!r} has a newer producer")
        if not aborting and self.may_have_lost(held):
            if self.needs_new_epoch(held):
                # This may be a delayed request of a transaction that committed, so `last_end` must stay as it is.
                held.was_told_to_abort = True
            else:
                held.note_lost()
            raise KafkaError(
                ErrorCode.transaction_abortable,
                f"unflushed writes may have been lost, so the transaction of {name!r} can only abort",
            )
        return held

    # -- steps that must be durable before they are answered

    def bump(self, held: TransactionalId, by: int = 1, *, previous: tuple[int, int] | None = None) -> None:
        """Advance to the next epoch, or to a new producer id if the epochs are exhausted. The caller stores the
        record.
        """
        held.producer_id, held.epoch = held.next_epoch(by)
        held.previous = previous
        self.touch(held)

    def touch(self, held: TransactionalId) -> None:
        """Mark the id as current in this term and clear any suspected loss. The caller stores the record."""
        held.term = self._term
        held.lost = held.was_told_to_abort = False
        self.used(held)

    def ends(self, held: TransactionalId, *, bump: bool) -> None:
        """Update the id for an EndTxn. `bump` is set for transactions v2. The caller stores the record."""
        if bump:
            self.bump(held)
        elif self.needs_new_epoch(held):
            self.used(held)
        else:
            self.touch(held)

    @staticmethod
    def record_ops(held: TransactionalId) -> list[Op]:
        return [Put(keys.txid(held.name), held.record())]

    def store_and_answer(
        self, held: TransactionalId, reply: IdentityReply, kept: Transaction | None = None
    ) -> None:
        """Store the id's record and reply with its identity once it is durable and `kept`, if given, is fenced.

        Other requests for the id wait meanwhile.
        """
        identity = _identity(held, kept)
        held.busy = True

        def done(refused: KafkaError | None) -> None:
            self.release(held)
            reply(refused or identity)

        def durable(error: Exception | None) -> None:
            if error is None and kept is not None:
                self.fence(kept, done)
            else:
                done(None if error is None else unavailable(error))

        apply_with_retry(
            self._store,
            self._scheduler,
            self.record_ops(held),
            lambda lsn: self._store.when_durable(lsn, durable),
            durable,
        )

    def answer_retry(
        self, held: TransactionalId, reply: IdentityReply, kept: Transaction | None = None
    ) -> None:
        """Answer a retry once the id's record is durable, which the first attempt may have failed to achieve.

        Fences `kept` again, because the first attempt may have been interrupted before that step.
        """
        if kept is not None:
            self.store_and_answer(held, reply, kept)
            return
        identity = _identity(held, None)
        self._store.when_record_durable(
            keys.txid(held.name), lambda error: reply(identity if error is None else unavailable(error))
        )

    @staticmethod
    def release(held: TransactionalId) -> None:
        """Mark the id as no longer busy and resume its waiting requests, which queue again if it becomes busy."""
        held.busy = False
        if held.waiting:
            waiting, held.waiting = held.waiting, []
            for call in waiting:
                call()

    # -- InitProducerId

    def init_producer(self, request: InitRequest, abort: Abort, reply: IdentityReply) -> None:
        """Handle InitProducerId (KIP-98, KIP-360, KIP-939).

        For an existing transactional id, this fences the previous producer and aborts its open transaction before
        replying. With `keep_prepared`, the transaction is kept for the next EndTxn instead. A caller that sends a
        producer id and epoch must be the current producer or be retrying its last request.

        Errors: INVALID_REQUEST, INVALID_TRANSACTION_TIMEOUT, PRODUCER_FENCED, TRANSACTIONAL_ID_AUTHORIZATION_FAILED
        if two-phase commit is disabled, POLICY_VIOLATION at a limit, and COORDINATOR_NOT_AVAILABLE if the store has
        failed.
        """
        with refusals(reply):
            self._check(request)
            held = self._ids.get(request.name)
            if held is None:
                self._register(request, lambda: self.init_producer(request, abort, reply), reply)
                return
            if held.busy:
                held.waiting.append(lambda: self.init_producer(request, abort, reply))
                return
            named = (request.producer_id, request.epoch) if request.producer_id != -1 else None
            if named is not None and named != (held.producer_id, held.epoch):
                if named != held.previous:
                    raise KafkaError(ErrorCode.producer_fenced, f"{request.name!r} has a newer producer")
                self.used(held)
                self.answer_retry(held, reply, held.kept if request.keep_prepared else None)
                return
            self._reinitialize(held, request, named, abort, reply)

    def _check(self, request: InitRequest) -> None:
        check_identity(request.producer_id, request.epoch)
        if not 0 < len(request.name.encode()) <= MAX_NAME_BYTES:
            raise KafkaError(
                ErrorCode.invalid_request, f"a transactional id must have 1 to {MAX_NAME_BYTES} bytes"
            )
        if request.two_phase and not self._config.two_phase_commit:
            raise KafkaError(
                ErrorCode.transactional_id_authorization_failed,
                "two-phase commit is not enabled on this broker",
            )
        if request.keep_prepared and not request.two_phase:
            raise KafkaError(ErrorCode.invalid_request, "keepPreparedTxn requires two-phase commit")
        if not request.two_phase and not 0 < request.timeout_ms <= self.max_timeout_ms:
            raise KafkaError(
                ErrorCode.invalid_transaction_timeout,
                f"transaction timeout {request.timeout_ms} ms is not between 1 and {self.max_timeout_ms} ms",
            )

    def _register(self, request: InitRequest, again: Callable[[], None], reply: IdentityReply) -> None:
        name = request.name
        # Producer ids start at 1, so (0, 0) cannot be a former identity. kafka-go sends it to mean "none".
        if (request.producer_id, request.epoch) not in ((-1, -1), (0, 0)):
            # The id may have expired after this producer was fenced (`txn.coordinator.id_expiry`). librdkafka
            # retries forever on any other error code.
            raise KafkaError(
                ErrorCode.producer_fenced, f"transactional id {name!r} is unknown or has expired"
            )
        if self._totals.transactional_ids() >= self._config.max_transactional_ids:
            raise KafkaError(
                ErrorCode.policy_violation,
                f"this broker has reached its limit of {self._config.max_transactional_ids} transactional ids",
            )
        if not self._producer_ids.is_available:
            # Through the scheduler, which drops the call if this coordinator is deposed meanwhile.
            self._producer_ids.when_available(
                lambda error: self._scheduler.call_soon(again if error is None else partial(reply, error))
            )
            return
        held = TransactionalId(
            name, self._producer_ids.take(request.owner), 0, request.timeout_ms, self._term
        )
        self._configure(held, request)
        self._ids[name] = held
        self.used(held)
        self.store_and_answer(held, reply)

    # fault point: coordinator.configure-id
    def _configure(self, held: TransactionalId, request: InitRequest) -> None:
        """Apply a new producer's settings. They are stored with the id and hold until its next InitProducerId."""
        held.owner = request.owner
        held.timeout_ms = request.timeout_ms
        held.two_phase = request.two_phase
        held.durable = request.two_phase or request.timeout_ms > self._config.durable_threshold_ms

    def _reinitialize(
        self,
        held: TransactionalId,
        request: InitRequest,
        named: tuple[int, int] | None,
        abort: Abort,
        reply: IdentityReply,
    ) -> None:
        transaction = held.open
        kept = transaction if request.keep_prepared and held.two_phase and not held.lost else None
        self._configure(held, request)
        # A fenced producer's EndTxn must not be taken for a retry and receive its successor's identity.
        held.last_end = None
        # As in Kafka, aborting a transaction bumps the epoch twice: once to fence and once for the new producer. A
        # producer that reinitializes itself has no other producer to fence, so one bump is enough.
        fences = transaction is not None and kept is None and named is None
        self.bump(held, 2 if fences else 1, previous=named)
        if transaction is None or kept is not None:
            self.store_and_answer(held, reply, kept)
            return
        identity = Identity(held.producer_id, held.epoch)
        transaction.abort_cause = AbortCause.FENCED if named is None else AbortCause.CLIENT
        abort(held, transaction, lambda error: reply(error or identity))


def check_identity(producer_id: int, epoch: int) -> None:
    """Raise KafkaError(INVALID_REQUEST) if an InitProducerId request names only half of an earlier identity."""
    if (producer_id == -1) is not (epoch == -1):
        raise KafkaError(ErrorCode.invalid_request, "producer id and epoch must both be set or both be -1")


def _identity(held: TransactionalId, kept: Transaction | None) -> Identity:
    ongoing = (kept.producer_id, kept.epoch) if kept is not None else None
    return Identity(held.producer_id, held.epoch, ongoing)


class refusals:  # a class, because `contextlib.contextmanager` takes three times as long
    """Pass a KafkaError raised in the block to `reply`. A StoreFailed becomes COORDINATOR_NOT_AVAILABLE."""

    __slots__ = ("_reply",)

    def __init__(self, reply: Callable[[KafkaError], None]) -> None:
        self._reply = reply

    def __enter__(self) -> None:
        return

    def __exit__(self, kind: object, error: BaseException | None, traceback: object) -> bool:
        if error is None or not isinstance(error, KafkaError | StoreFailed):
            return False
        self._reply(error if isinstance(error, KafkaError) else unavailable(error))
        return True


def wrong_producer(name: str, producer_id: int) -> KafkaError:
    """Return the error for a request whose producer id is not that of its transactional id."""
    message = f"{name[:MAX_NAME_BYTES]!r} does not belong to producer {producer_id}"
    return KafkaError(ErrorCode.invalid_producer_id_mapping, message)


def unavailable(error: Exception) -> KafkaError:
    """Wrap a store failure as COORDINATOR_NOT_AVAILABLE."""
    return KafkaError(ErrorCode.coordinator_not_available, f"the metadata store has failed: {error}")
