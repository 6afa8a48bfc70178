"""The leader of a coordinator shard: the product's store, coordinator and consumer offsets.

Shard 0 coordinates all transactions. The one consumer group is on the shard that the scenario names.
"""

from __future__ import annotations

from collections.abc import Callable, Collection
from functools import partial
from typing import Any, NamedTuple
from uuid import UUID

from broker.coordinator.offset_participant import OffsetParticipant
from broker.groups.pending_offsets import Offset, PendingOffsets
from broker.replicas.transactions.exchange import Exchange
from tests.simulation.model.fingerprint import Constant, Position, Round
from tests.simulation.model.layout import Layout, topic_id
from tests.simulation.model.oracle import Value, View, Violation
from tests.simulation.model.process import Address, Callback, Envelope, Input, Leader, Request, Response
from tests.support.fault_points import fault_point
from txn import keys
from txn.coordinator.load import load_coordinator
from txn.core.identities import InitRequest
from txn.core.node import TxnConfig
from txn.core.stats import TransactionStats
from txn.messages import Committed, Resolve, Scope, Status, ToCoordinator, ToParticipant
from txn.store import MetaStore, TryAgain
from txn.store.core.ops import Record
from txn.store.core.schema import Options
from txn.store.core.state import Batch, State
from wire.errors import ErrorCode, KafkaError

COORDINATOR = keys.shard_participant(0)
GROUP = "g"
"""The consumer group, and the place to which clients write offsets."""
SINK = "sink"
TIMEOUT_MS = 10_000

_CONFIG = TxnConfig(two_phase_commit=True)
_OPTIONS = Options()
_STATS = TransactionStats()
_CONSUMED = UUID(int=1)


def producer_id(transactional_id: str) -> int:
    return ord(transactional_id[-1])


class Stored(Constant):
    """A value in the log."""

    def __init__(self, value: Any) -> None:
        self.value = value
        self.label = repr(value)


class Entry(NamedTuple):
    changes: list[tuple[str, Stored | None]]
    layout: Layout
    """The next leader knows at least the metadata that this one knew at its last write."""


class Journal:
    """Stands in for `ShardJournal`, and uses its rule for confirming the leadership."""

    failure = None

    def __init__(self, leader: ShardLeader) -> None:
        self._leader = leader

    @property
    def durable_lsn(self) -> Position:
        return self._leader.committed

    _durable_lsn = durable_lsn

    @property
    def _barriers_completed(self) -> Round:
        return self._leader.completed_round

    def begin(self) -> Position:
        if self._leader.is_stalled:
            raise TryAgain("the shard takes no writes at the moment")
        return Position(self._leader.end + 1)

    def append(self, batch: Batch, payload: bytes) -> None:
        changes = [(key, new and Stored(new.value)) for key, _, new in batch.effects]
        self._leader.append(Entry(changes, self._leader.routes.layout))

    def flush_now(self) -> None:
        """The explorer decides when entries commit."""

    def when_replicated(self, done: Callback) -> None:
        self._leader.when_replicated(done)

    def when_durable(self, lsn: int, done: Callback) -> None:
        self._leader.when_committed(lsn, done)

    def confirm(self, lsn: Position, barriers: Round, done: Callback) -> None:
        fault_point("shard.confirm-leadership").function(self, lsn, barriers, done)


class Routes(Exchange):
    """Locates participants as the product does, in metadata that may be out of date."""

    def __init__(self, leader: ShardLeader, layout: Layout) -> None:
        self._leader = leader
        self.layout = layout

    @property
    def _topics(self) -> Layout:
        return self.layout

    def _is_deleted(self, joined: Scope) -> bool:
        return joined.topic_id in map(topic_id, self.layout.deleted)

    def send(self, message: ToParticipant) -> None:
        self._leader.send(Address(message.to), message)

    def send_to_coordinator(self, message: ToCoordinator) -> None:
        self._leader.send(Address(keys.shard_participant(message.shard)), message)


class Node(Constant):
    """`NodeTotals` that never reach a limit, and a `ProducerIdSource` that gives each id its `producer_id`."""

    is_available = True

    def take(self, owner: str) -> int:
        return producer_id(owner)

    def transactional_ids(self, *_: str) -> int:
        return 0

    open_transactions = open_transactions_of = multi_producer_transactions = sinks = transactional_ids


class ShardLeader(Leader):
    def __init__(
        self,
        group: int,
        has_offsets: bool,
        term: int,
        loss_term: int,
        records: dict[str, Stored],
        layout: Layout,
        is_restart: bool = False,
    ) -> None:
        super().__init__(group, term, loss_term)
        self.is_stalled = False
        self.records = dict(sorted(records.items()))
        self._written_layout = layout
        self.routes = Routes(self, layout)
        self._journal = Journal(self)
        loaded = {key: Record(stored.value, self.committed) for key, stored in records.items()}
        state = State(max_key_bytes=_OPTIONS.max_key_bytes, records=loaded, lsn=self.committed)
        self._store = store = MetaStore(_OPTIONS, state, self._journal)
        self._coordinator = self._pending = self._offsets = None
        if group == COORDINATOR:
            self._coordinator = load_coordinator(
                store,
                self.loop,
                self.routes,
                _CONFIG,
                shard=0,
                term=term,
                loss_term=loss_term,
                totals=Node(),
                producer_ids=Node(),
                stats=_STATS,
                joins_may_survive=not is_restart,
            )
        if has_offsets:
            self._pending = PendingOffsets(store, self.loop, term, loss_term)
            self._offsets = OffsetParticipant(
                store,
                self.loop,
                self._pending,
                number=keys.shard_of_participant(group),
                term=term,
                shard_of=lambda _: 0,
                send=self.routes.send_to_coordinator,
                stats=_STATS,
            )
        self.commit_all()

    def successor(self, loss_term: int, is_restart: bool) -> Callable[[], Leader]:
        arguments = self.term + 1, loss_term, self.records.copy(), self._written_layout, is_restart
        return partial(ShardLeader, self.address.name, self._offsets is not None, *arguments)

    def steps(self) -> list[Input]:
        return [*super().steps(), ("end_stall",)] if self.is_stalled else super().steps()

    def stall(self) -> None:
        self.is_stalled = True

    def end_stall(self) -> None:
        self.is_stalled = False

    def learn(self, layout: Layout) -> None:
        self.routes.layout = layout

    def apply(self, entry: Entry) -> None:
        self._written_layout = entry.layout
        forgotten = []
        for key, stored in entry.changes:
            if stored is None:
                deleted = self.records.pop(key)
                if key.startswith(keys.TXN_GROUPS):
                    forgotten = deleted.value["winners"]
                continue
            before, self.records[key] = self.records.get(key), stored
            if key.startswith(keys.TXIDS) and before and before.value["epoch"] > stored.value["epoch"]:
                raise Violation(f"T7: the epoch of {key} goes back")
            if key.startswith(keys.VOTES):
                self.report("vote", keys.parse_txn(key), b"", 0, *stored.value)
            elif key.startswith(keys.TXNS):
                header = stored.value
                if header["state"] == "PREPARING":
                    scopes = tuple(Scope(*one) for one in header["joined"])
                    self.report(
                        "preparing", keys.parse_txn(key), scopes, header["durable"], bool(header["member"])
                    )
                elif header["state"] in ("COMMITTED", "ABORTED"):
                    self.report("outcome", keys.parse_txn(key), header["state"] == "COMMITTED")
        self.records = dict(sorted(self.records.items()))
        for _, *producer in forgotten:
            for key, stored in self.records.items():
                if key.startswith(keys.txn((*producer, 0))[:-20]) and stored.value["state"] == "PREPARING":
                    raise Violation(
                        f"T10: the record that commits {key} is deleted before that of the member is written"
                    )

    def view(self) -> View:
        offsets = keys.PENDING_OFFSETS, keys.group_offsets(GROUP)
        kept = {_value(stored.value) for key, stored in self.records.items() if key.startswith(offsets)}
        temporary = keys.TXNS, keys.TXN_GROUPS, keys.PENDING_OFFSETS, keys.VOTES
        left: list[Any] = [key for key in self.records if key.startswith(temporary)]
        if self._coordinator is not None:
            left += [held.name for held in self._coordinator.transactional_ids() if held.busy or held.open]
        if self._pending is not None:
            left += self._pending.unresolved()
        return View(tuple(sorted(kept)), f"shard {self.address.name} still has {left}" if left else "")

    def shown(self) -> list[Value]:
        if self._pending is None:
            return []
        found = [_value(record.value) for _, record in self._store.scan(keys.group_offsets(GROUP))]
        pending = [self._pending.committed(GROUP, one) for one in self._pending.partitions(GROUP)]
        return found + [Value(one.metadata, GROUP, one.offset) for one in pending if one is not None]

    # Messages.

    def send(self, to: Address, message: Any) -> None:
        if isinstance(message, Committed):
            self.report("outcome", message.key, True)
        if isinstance(message, Resolve | Status):
            for key in message.committed:
                self.report("outcome", key, True)
            # In a Status, "aborted" may also mean that the transaction was resolved long ago.
            for key in message.aborted if isinstance(message, Resolve) else ():
                self.report("outcome", key, False)
        if to.name == self.address.name:
            self.output.local_messages.append(message)
            self.receive(Envelope(to, self.address, message))  # The exchange calls a local receiver directly.
        else:
            super().send(to, message)

    def receive(self, envelope: Envelope) -> None:
        message = envelope.message
        if isinstance(message, Request):
            if self.is_stalled:
                return  # The router holds it back, which is no different from a retry.
            reply = partial(self._reply, envelope, self.end, self.started_round)
            getattr(self, f"_on_{message.kind}")(message, reply, *message.arguments)
        elif isinstance(message, ToCoordinator):
            self._coordinator.receive(message, partial(self.send, envelope.sender))
        else:
            self._offsets.protocol.receive(message, partial(self.send, envelope.sender))

    def _reply(self, envelope: Envelope, lsn: Position, barriers: Round, result: Any) -> None:
        number = envelope.message.number
        if isinstance(result, KafkaError):
            response = Response(number, result.code)
        else:
            response = Response(number, ErrorCode.none, result)
        self._journal.confirm(lsn, barriers, partial(self._confirmed, envelope.sender, response))

    def _confirmed(self, client: Address, response: Response, _: None) -> None:
        self.send(client, response)

    # Requests.

    def _on_init(self, request: Request, reply: Any, timeout_ms: int, two_phase: bool, keep: bool) -> None:
        name = request.transactional_id
        init = InitRequest(name, timeout_ms, *request.producer, two_phase, keep, owner=name)
        self._coordinator.init_producer(init, reply)

    def _on_add(self, request: Request, reply: Any, place: str) -> None:
        admission, name = self._coordinator.admission, request.transactional_id
        if place == GROUP:
            admission.add_offsets(name, *request.producer, GROUP, reply)
        else:
            admission.add_partitions(name, *request.producer, [(place[0], int(place[1]))], reply)

    def _on_end(self, request: Request, reply: Any, commit: bool) -> None:
        self._coordinator.ends.end(
            request.transactional_id, *request.producer, commit, reply, bump=request.v2
        )

    def _on_enlist(self, request: Request, reply: Any, attempt: str) -> None:
        member = request.transactional_id, *request.producer
        self._coordinator.multi_producer.enlist(SINK, 1, attempt, 0, TIMEOUT_MS, member, reply)

    def _on_choose(self, request: Request, reply: Any, attempt: str, winners: tuple) -> None:
        self._coordinator.multi_producer.commit(SINK, 1, attempt, winners, reply)

    def _on_discard(self, request: Request, reply: Any, attempt: str) -> None:
        self._coordinator.multi_producer.abort(SINK, 1, attempt, reply)

    def _on_write(self, request: Request, reply: Any, sequence: int, value: Value) -> None:
        """TxnOffsetCommit. Each value is the offset of a partition of its own, so no two transactions conflict."""

        def joined(error: KafkaError | None) -> None:
            if error is None:
                self._on_write(request, reply, sequence, value)
            else:
                reply(error)

        writer = self._offsets.writer(request.producer, GROUP)
        if writer is None:
            self._offsets.join(request.transactional_id, request.producer, GROUP, joined, implicit=request.v2)
        else:
            offsets = {(_CONSUMED, value.number): Offset(value.number, 0, value.transaction)}
            self._offsets.hold(writer, GROUP, offsets, reply)

    def _on_read(self, request: Request, reply: Any) -> None:
        """OffsetFetch."""

        def settled(in_doubt: Collection[keys.TxnKey]) -> None:
            reply(KafkaError(ErrorCode.unstable_offset_commit) if in_doubt else tuple(self.shown()))

        if holders := self._pending.holders(GROUP):
            self._offsets.settle(holders, settled)
        else:
            settled(())


def _value(stored: list[Any]) -> Value:
    return Value(stored[2], GROUP, stored[0])
