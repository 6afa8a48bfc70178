"""The leader of a coordinator shard: the product's coordinator, store and consumer offsets.

Shard 0 coordinates all transactions. The one consumer group is on the shard that the scenario names.
"""

from __future__ import annotations

from collections.abc import Callable, Collection
from functools import partial
from typing import Any, NamedTuple
from uuid import UUID

from broker.config.broker_config import BrokerConfig
from broker.config.group_settings import ShareSettings
from broker.coordinator import shard_log
from broker.coordinator.offset_participant import OffsetParticipant
from broker.groups.pending_offsets import Offset, PendingOffsets
from broker.queues.shard_queues import ShardQueues
from broker.queues.share_partition import SharePartition
from broker.replicas.transactions.exchange import Exchange
from tests.simulation.model.fingerprint import Constant, Position, Round
from tests.simulation.model.layout import Layout, topic_id
from tests.simulation.model.oracle import JOB, Value, View, Violation
from tests.simulation.model.process import Address, Callback, Envelope, Input, Leader, Request, Response
from tests.support.fault_points import fault_point
from txn import keys
from txn.coordinator.coordinator import Coordinator
from txn.coordinator.load import load
from txn.core import node
from txn.core.identities import InitRequest
from txn.core.journal import ShardStores
from txn.core.node import TxnConfig
from txn.core.replay import Replay
from txn.core.stats import TransactionStats
from txn.messages import Committed, Resolve, Scope, Status, ToCoordinator, ToParticipant
from txn.records import Change, IdRecord, Loaded, Moved, State, StoreBatch, Waived
from wire.errors import ErrorCode, KafkaError

COORDINATOR = keys.shard_participant(0)
GROUP = "g"
"""The consumer group, and the place to which clients write offsets."""
SINK = "sink"
TIMEOUT_MS = 10_000
LATE_MS = 1_000_000

_CONFIG = TxnConfig(two_phase_commit=True)
_STATS = TransactionStats()
_CONSUMED = UUID(int=1)
_QUEUE = keys.share_partition(GROUP, _CONSUMED, 0)
_SHARE_SETTINGS = ShareSettings.of({}, BrokerConfig())


def producer_id(transactional_id: str) -> int:
    return ord(transactional_id[-1])


class Stored(Constant):
    """Changes as the product encodes them."""

    def __init__(self, *changes: Change) -> None:
        self.label = shard_log.encode_changes(changes)

    def changes(self) -> list[Change]:
        return shard_log.changes(shard_log.encode(0, 0, [self.label], 0)[1])


class CommittedLog(Constant):
    """The committed part of the journal, as a replay of it and as a trimmed copy."""

    def __init__(self, shard: int, stored: Stored) -> None:
        self.shard = shard
        self.replay = Replay([shard])
        self.replay.apply(stored.changes())
        self.values = self.replay.stores.setdefault(shard, {})

    def copy(self) -> Stored:
        return Stored(
            Loaded(self.replay.term),
            *(one.record() for _, one in sorted(self.replay.ids.items())),
            *(one.header() for _, one in sorted(self.replay.transactions.items())),
            StoreBatch(self.shard, dict(sorted(self.values.items())), []),
        )

    @property
    def label(self) -> bytes:
        return self.copy().label


class Entry(NamedTuple):
    stored: Stored
    layout: Layout
    """The next leader knows at least the metadata that this one knew at its last write."""


class Journal:
    """Stands in for `RangeJournal`, and uses its rule for confirming the leadership. Each `add` is a record."""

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

    @property
    def lsn(self) -> Position:
        return self._leader.end

    @property
    def is_stalled(self) -> bool:
        return self._leader.is_stalled

    def add(self, *changes: Change) -> Position:
        return self._leader.append(Entry(Stored(*changes), self._leader.routes.layout))

    def in_next_step(self, work: Callable[[], None]) -> None:
        self._leader.loop.call_soon(work)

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
    """`Charges` and their `Ledger`, which never reach a limit, and a `ProducerIdSource` of each id's `producer_id`."""

    is_available = True

    def take(self, owner: str) -> int:
        return producer_id(owner)

    @property
    def ledger(self) -> Node:
        return self

    def room(self, *_: object) -> int:
        return 1

    def of(self, *_: object) -> dict[str, int]:
        return {}

    def check(self, *_: object) -> None:
        return

    add = charge = set = refusal = check


class QueueHost(Constant):
    """The `QueueHost` of a shard whose group is a share group if `label` is set."""

    def __init__(self, is_queue: bool) -> None:
        self.label = is_queue

    def is_reserved(self, _: str) -> bool:
        return self.label

    def share_settings(self, _: str) -> ShareSettings:
        return _SHARE_SETTINGS

    def share_group_owner(self, _: str) -> None:
        return

    def topic_name(self, _: UUID) -> str:
        return "jobs"


def with_one_job(shard: int) -> Stored:
    """Return the log of a shard whose group is a share group. Every write to the group acknowledges its only record."""
    return Stored(StoreBatch(shard, {_QUEUE: [SharePartition.starting_at(0).stored()]}, []))


class ShardLeader(Leader):
    def __init__(
        self,
        group: int,
        has_offsets: bool,
        term: int,
        loss_term: int,
        stored: Stored,
        layout: Layout,
        is_restart: bool = False,
    ) -> None:
        super().__init__(group, term, loss_term)
        self.is_stalled = False
        shard = keys.shard_of_participant(group)
        self.log, found = CommittedLog(shard, stored), CommittedLog(shard, stored)
        self._inherited = {
            key for key, one in found.replay.transactions.items() if one.state is State.PREPARING
        }
        self._written_layout = layout
        self.routes = Routes(self, layout)
        self._journal = Journal(self)
        self._coordinator = self._pending = self._offsets = None
        if group == COORDINATOR:
            services = node.Node(_CONFIG, self.routes, Node(), Node(), _STATS, lambda _: 0)
            self._coordinator = Coordinator(self._journal, self.loop, services, range(1), term)
        stores = self._coordinator.stores if self._coordinator else ShardStores(self._journal, None)
        stores.load(shard, found.values)
        self._store = store = stores[shard]
        if self._coordinator:
            load(self._coordinator, found.replay, loss_term, joins_may_survive=not is_restart)
        if has_offsets:
            queues = ShardQueues(store, self.loop, Node(), QueueHost(_QUEUE in found.values))
            for queue in queues.of(GROUP).values():
                queue.log = 0, 1
            self._pending = PendingOffsets(store, self.loop, term, loss_term, queues)
            self._offsets = OffsetParticipant(
                store,
                self.loop,
                self._pending,
                queues,
                number=keys.shard_of_participant(group),
                term=term,
                shard_of=lambda _: 0,
                send=self.routes.send_to_coordinator,
                stats=_STATS,
            )
        self.commit_all()

    def successor(self, loss_term: int, is_restart: bool) -> Callable[[], Leader]:
        arguments = self.term + 1, loss_term, self.log.copy(), self._written_layout, is_restart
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
        replay = self.log.replay
        for change in entry.stored.changes():
            self._check(change)
            replay.apply([change])
            changed = (
                change.keys
                if isinstance(change, Moved)
                else [change.key]
                if isinstance(change, Waived)
                else []
            )
            for one in map(replay.transactions.get, changed):
                if one.state is State.PREPARING:
                    self.report(
                        "preparing", one.key, tuple(one.joined.values()), one.durable, bool(one.membership)
                    )
                    continue
                if (
                    change.expected is State.PREPARING
                    and one.state is State.ABORTED
                    and one.key not in self._inherited
                ):
                    self.report("withdrawn", one.key)
                self.report("outcome", one.key, one.state is State.COMMITTED)
            for key, value in change.puts.items() if isinstance(change, StoreBatch) else ():
                if key.startswith(keys.VOTES):
                    self.report("vote", keys.parse_txn(key), b"", 0, *value)
                elif key == _QUEUE and SharePartition(*value).start_offset:
                    self.report("job done")

    def _check(self, change: Change) -> None:
        replay = self.log.replay
        if isinstance(change, IdRecord) and replay.ids.get(change.name, change).epoch > change.epoch:
            raise Violation(f"T7: the epoch of {change.name} goes back")
        for key in change.deletes if isinstance(change, StoreBatch) else ():
            winners = self.log.values[key]["winners"] if key.startswith(keys.TXN_GROUPS) else ()
            for one in replay.transactions.values():
                if [one.transactional_id, *one.key[:2]] in winners and one.state is State.PREPARING:
                    raise Violation(
                        f"T10: {key} is deleted before the outcome of its member {one.key} is written"
                    )

    def view(self) -> View:
        offsets = keys.PENDING_OFFSETS, keys.group_offsets(GROUP)
        kept = {_value(value) for key, value in self.log.values.items() if key.startswith(offsets)}
        temporary = keys.TXN_GROUPS, keys.PENDING_OFFSETS, keys.VOTES, keys.VETOES
        left: list[Any] = [
            *self.log.replay.transactions,
            *(key for key in self.log.values if key.startswith(temporary)),
        ]
        if _QUEUE in self.log.values:
            records = SharePartition(*self.log.values[_QUEUE])
            left += records.transactions()
            kept |= {JOB} if records.start_offset or records.transactions() else set()
        if self._coordinator is not None:
            left += [held.name for held in self._coordinator.ids if held.busy or held.open]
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
        if isinstance(message, Committed | Resolve):
            for key in message.keys:
                self.report("outcome", key, isinstance(message, Committed) or message.committed)
        # In a Status, "aborted" may also mean that the transaction was resolved long ago.
        for key in message.committed if isinstance(message, Status) else ():
            self.report("outcome", key, True)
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
        if envelope.message.kind == "end":  # `ShardKey.confirms_leadership`
            self.send(envelope.sender, response)
            return
        self._journal.confirm(lsn, barriers, partial(self._confirmed, envelope.sender, response))

    def _confirmed(self, client: Address, response: Response, _: None) -> None:
        self.send(client, response)

    # Requests.

    def _on_init(self, request: Request, reply: Any, timeout_ms: int, two_phase: bool, keep: bool) -> None:
        name = request.transactional_id
        init = InitRequest(name, timeout_ms, *request.producer, two_phase, keep, owner=name)
        self._coordinator.ids.init_producer(init, reply)

    def _on_add(self, request: Request, reply: Any, place: str) -> None:
        admission, name = self._coordinator.admission, request.transactional_id
        if place == GROUP:
            admission.add(name, *request.producer, (), (GROUP,), reply)
        else:
            admission.add(name, *request.producer, [(place[0], int(place[1]))], (), reply)

    def _on_end(self, request: Request, reply: Any, commit: bool) -> None:
        self._coordinator.end(request.transactional_id, *request.producer, commit, reply, bump=request.v2)

    def _on_force(self, request: Request, reply: Any) -> None:
        """An administrator aborts the id's transaction."""

        def ended(error: KafkaError | None) -> None:
            if error is None:
                self.report("outcome", key, False)
            reply(None)

        transaction = self._coordinator.get(request.transactional_id).open
        key = transaction.key if transaction else (0, 0, 0)
        self._coordinator.abort_by_administrator(key, ended)

    def _on_expire(self, request: Request, reply: Any) -> None:
        """The clock jumps beyond the deadlines of the transactions that have begun."""
        self.loop.clock_ms = max(self.loop.clock_ms, LATE_MS)
        reply(None)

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
        elif _QUEUE in self.log.values:
            self._offsets.hold(writer, GROUP, {(_CONSUMED, 0): Offset(1, 0, "ack:0")}, reply)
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
