"""The registry of transactional ids: InitProducerId, fencing and expiry. No I/O. Source: KIP-98, KIP-360, KIP-939."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Callable, Container, Iterator
from dataclasses import dataclass
from functools import partial
from typing import Final

from storage.io.clock import Scheduler
from txn.core.commit_protocol import CommitProtocol
from txn.core.journal import Journal, unless_failed
from txn.core.node import Node
from txn.ledger import Resource
from txn.records import IdExpired
from txn.store import StoreFailed
from txn.transaction import AbortCause, Identity, IdentityReply, Transaction, TransactionalId
from wire.errors import ErrorCode, KafkaError

MAX_NAME_BYTES: Final = 4_000
"""The maximum length of a transactional id, and of a consumer group's id in a transaction."""
IDS_PER_STEP: Final = 1_000
"""How many ids the expiry inspects in one event-loop iteration."""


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


class Identities:
    """The transactional ids of one coordinator.

    Attributes:
        max_timeout_ms: A dynamic setting, which applies to later InitProducerId requests.
    """

    def __init__(self, journal: Journal, scheduler: Scheduler, node: Node, protocol: CommitProtocol) -> None:
        self.by_name: dict[str, TransactionalId] = {}
        self.max_timeout_ms = node.config.max_timeout_ms
        self._journal = journal
        self._scheduler = scheduler
        self._node = node
        self._protocol = protocol
        self._unswept: list[TransactionalId] = []

    def __iter__(self) -> Iterator[TransactionalId]:
        return iter(list(self.by_name.values()))

    def __len__(self) -> int:
        return len(self.by_name)

    def restore(self, ids: dict[str, TransactionalId]) -> None:
        """Take over the ids that the load has found."""
        self.by_name = ids
        names: defaultdict[str, list[str]] = defaultdict(list)
        for held in ids.values():
            names[held.owner].append(held.name)
        for owner, owned in names.items():
            self._charge(owner, owned, 1)

    def _check_room(self, request: InitRequest) -> None:
        self._node.charges.ledger.check(Resource.TRANSACTIONAL_IDS, request.owner)
        self._node.charges.ledger.check(Resource.TRANSACTION_MEMORY_BYTES, request.owner, len(request.name))

    def _charge(self, owner: str, names: list[str], sign: int) -> None:
        self._node.charges.add(Resource.TRANSACTIONAL_IDS, owner, sign * len(names))
        self._node.charges.add(Resource.TRANSACTION_MEMORY_BYTES, owner, sign * sum(map(len, names)))

    def holder(self, name: str, producer_id: int, epoch: int, *, aborting: bool = False) -> TransactionalId:
        """Return the id's state after checking that the caller is its current producer.

        After a power cut, the first part of an unflushed transaction may be missing (D2). A producer from before
        the cut can therefore only abort, which `aborting` allows, or call InitProducerId.

        Raises:
            KafkaError: INVALID_REQUEST for an empty name, INVALID_PRODUCER_ID_MAPPING, PRODUCER_FENCED or
                TRANSACTION_ABORTABLE.
        """
        held = self.by_name.get(name)
        if held is None or held.producer_id != producer_id or held.epoch != epoch:
            if not name:
                raise KafkaError(ErrorCode.invalid_request, "the transactional id must not be empty")
            # `last_end` has the previous producer id if the epochs have just run out.
            if held is None or producer_id not in (held.producer_id, (held.last_end or held).producer_id):
                raise wrong_producer(name, producer_id)
            raise KafkaError(ErrorCode.producer_fenced, f"{name!r} has a newer producer")
        if held.lost and not aborting:
            if held.needs_new_epoch:
                # This may be a delayed request of a transaction that committed, so `last_end` must stay as it is.
                held.was_told_to_abort = True
            else:
                held.note_abort()
            raise KafkaError(
                ErrorCode.transaction_abortable,
                f"unflushed writes may have been lost, so the transaction of {name!r} can only abort",
            )
        return held

    def store_and_answer(
        self, held: TransactionalId, reply: IdentityReply, kept: Transaction | None = None
    ) -> None:
        """Store the id's record, and reply with its identity once that is durable. Other requests wait meanwhile.

        Args:
            kept: A transaction whose participants must first stop accepting its writes (KIP-939).
        """
        held.busy, held.used_ms = True, self._scheduler.now_ms()
        lsn = self._journal.add(held.record())
        self._journal.when_durable(lsn, unless_failed(self._on_stored, held, reply, kept))

    def _on_stored(self, held: TransactionalId, reply: IdentityReply, kept: Transaction | None) -> None:
        if kept is not None:
            kept.reply = reply
            self._protocol.collect_votes([kept])
            return
        identity = Identity(held.producer_id, held.epoch, needs_new_epoch=held.needs_new_epoch)
        held.release()
        reply(identity)

    # InitProducerId.

    def init_producer(self, request: InitRequest, reply: IdentityReply) -> None:
        """Handle InitProducerId.

        For an existing transactional id, this fences the previous producer and aborts its open transaction before
        replying (T7). With `keep_prepared`, the transaction is kept for the next EndTxn instead. A caller that sends a
        producer id and epoch must be the current producer or be retrying its last request. If the id has expired, the
        caller gets a new producer id, as in Kafka.

        Errors: INVALID_REQUEST, INVALID_TRANSACTION_TIMEOUT, PRODUCER_FENCED, TRANSACTIONAL_ID_AUTHORIZATION_FAILED
        if two-phase commit is disabled, and POLICY_VIOLATION at a limit.
        """
        with refusals(reply):
            self._check(request)
            held = self.by_name.get(request.name)
            named = (request.producer_id, request.epoch) if request.producer_id != -1 else None
            if held is None:
                self._register(request, named, reply)
            elif held.busy:
                held.waiting.append(partial(self.init_producer, request, reply))
            elif named in (None, (held.producer_id, held.epoch)):
                self._reinitialize(held, request, named, reply)
            elif named == held.previous:
                self.store_and_answer(held, reply, held.kept if request.keep_prepared else None)
            else:
                raise KafkaError(ErrorCode.producer_fenced, f"{request.name!r} has a newer producer")

    def _check(self, request: InitRequest) -> None:
        check_identity(request.producer_id, request.epoch)
        if not 0 < len(request.name.encode()) <= MAX_NAME_BYTES:
            raise KafkaError(
                ErrorCode.invalid_request, f"a transactional id must have 1 to {MAX_NAME_BYTES} bytes"
            )
        if request.two_phase and not self._node.config.two_phase_commit:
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

    def _register(self, request: InitRequest, named: tuple[int, int] | None, reply: IdentityReply) -> None:
        node, name = self._node, request.name
        self._check_room(request)
        if not node.producer_ids.is_available:
            again = partial(self.init_producer, request, reply)
            # Through the scheduler, which drops the call if this coordinator is deposed meanwhile.
            node.producer_ids.when_available(
                lambda error: self._scheduler.call_soon(again if error is None else partial(reply, error))
            )
            return
        producer_id = node.producer_ids.take(request.owner)
        held = self.by_name[name] = TransactionalId(name, node.shard_of(name), producer_id, 0, 0)
        self._charge(request.owner, [name], 1)
        self._configure(held, request, named)
        self.store_and_answer(held, reply)

    # fault point: coordinator.configure-id
    def _configure(self, held: TransactionalId, request: InitRequest, named: tuple[int, int] | None) -> None:
        """Apply a new producer's settings. They are stored with the id and hold until its next InitProducerId."""
        held.previous = named
        held.owner = request.owner
        held.timeout_ms = request.timeout_ms
        held.two_phase = request.two_phase
        held.durable = request.two_phase or request.timeout_ms > self._node.config.durable_threshold_ms

    def _reinitialize(
        self, held: TransactionalId, request: InitRequest, named: tuple[int, int] | None, reply: IdentityReply
    ) -> None:
        if request.owner != held.owner:
            self._check_room(request)
            self._charge(held.owner, [held.name], -1)
            self._charge(request.owner, [held.name], 1)
        transaction = held.open
        kept = transaction if request.keep_prepared and held.two_phase and not held.lost else None
        # A fenced producer's EndTxn must not be taken for a retry and receive its successor's identity.
        held.last_end = None
        # As in Kafka, aborting a transaction bumps the epoch twice: once to fence and once for the new producer. A
        # producer that reinitializes itself has no other producer to fence, so one bump is enough.
        fences = transaction is not None and kept is None and named is None
        held.bump(2 if fences else 1)
        self._configure(held, request, named)
        if transaction is None or kept is not None:
            self.store_and_answer(held, reply, kept)
        else:
            self._protocol.abort(transaction, held, AbortCause.FENCED if fences else AbortCause.CLIENT, reply)

    # Expiry (Kafka's transactional.id.expiration.ms).

    def expire_some(self, before_ms: int, in_use: Callable[[], Container[str]]) -> bool:
        """Continue a sweep that deletes the ids unused since `before_ms`, and return whether it has more to do.

        An id does not expire while it has an open transaction, or is among those that `in_use` returns.
        """
        unswept = self._unswept = self._unswept or list(self.by_name.values())
        idle = [held for held in unswept[-IDS_PER_STEP:] if held.used_ms <= before_ms]
        del unswept[-IDS_PER_STEP:]
        kept = in_use() if idle else ()
        for held in idle:
            if held.open is not None or held.busy or held.name in kept:
                held.used_ms = self._scheduler.now_ms()
            else:
                del self.by_name[held.name]
                self._charge(held.owner, [held.name], -1)
                self._journal.add(IdExpired(held.name))
                self._journal.flush_now()
        return bool(unswept)


def check_identity(producer_id: int, epoch: int) -> None:
    """Raise KafkaError(INVALID_REQUEST) if an InitProducerId request names only half of an earlier identity."""
    if (producer_id == -1) is not (epoch == -1):
        raise KafkaError(ErrorCode.invalid_request, "producer id and epoch must both be set or both be -1")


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
