"""A coordinator whose journal and participants answer only when the test lets them."""

from __future__ import annotations

from types import SimpleNamespace
from unittest.mock import Mock

import pytest
from msgspec.structs import replace

from broker.coordinator.shard_log import encode_changes
from tests.support.sim.loop import SimScheduler
from txn.coordinator.coordinator import Coordinator
from txn.coordinator.load import load
from txn.core.identities import InitRequest
from txn.core.node import Node, TxnConfig
from txn.core.replay import Replay
from txn.core.stats import TransactionStats
from txn.ledger import Charges, Ledger
from txn.messages import RETRY_MS, Committed, Join, Prepare, Resolve, Resolved, Scope, Vote
from txn.multi_producer.state import GroupState, MultiProducerTransaction
from txn.records import Header, Loaded, Membership, Moved, State, StoreBatch
from txn.store import StoreFailed
from txn.transaction import NEVER_MS, Identity, TransactionalId
from wire.errors import ErrorCode

JOINED = Scope(20, b"topic", 0, 0, 4)
KEY = (7, 3, 1 << 32)
TIMEOUT_MS = 1_000


class Journal:
    failure, is_stalled, lsn, durable_lsn = None, False, 1, 1

    def __init__(self, scheduler):
        self.changes, self.flushes, self.barriers = [], [], []
        self.in_next_step, self.when_replicated, self.flush_now = (
            scheduler.call_soon,
            self.barriers.append,
            Mock(),
        )

    def add(self, *changes):
        self.changes += changes
        self.lsn += 1
        return self.lsn

    def when_durable(self, lsn, done):
        self.flushes.append(done)


class World:
    """A coordinator that has loaded `records`."""

    def __init__(self, *records, is_lost=False):
        self.scheduler, self.sent, self.replies = SimScheduler(start_ms=0), [], []
        self.journal = Journal(self.scheduler)
        routes = SimpleNamespace(locate=lambda joined: (joined.id,), send=self.sent.append)
        node = Node(
            TxnConfig(two_phase_commit=True),
            routes,
            Charges(Ledger()),
            Mock(),
            TransactionStats(),
            lambda _: 0,
        )
        self.coordinator = Coordinator(self.journal, self.scheduler, node, range(1), 2)
        found = Replay([0])
        found.apply([Loaded(1), *records])
        self.coordinator.stores.load(0, found.stores.get(0, {}))
        load(self.coordinator, found, 2 if is_lost else 0)
        self.flush()

    def flush(self, failure=None):
        self.scheduler.advance(0)
        while waiting := self.journal.barriers or self.journal.flushes:
            if failure is None:
                self.journal.durable_lsn = self.journal.lsn
            waiting.pop(0)(failure)
            self.scheduler.advance(0)

    def wait(self, delay_ms):
        for _ in range(delay_ms // RETRY_MS):
            self.scheduler.advance(RETRY_MS)
            self.flush()

    def end(self, commit, name="y", key=KEY, *, bump=True):
        self.coordinator.end(name, *key[:2], commit, self.replies.append, bump=bump)

    def receive(self, message):
        self.coordinator.receive(message, self.sent.append)

    def vote(self, *keys, loss_term=0):
        self.scheduler.advance(0)
        self.receive(Vote(0, JOINED, None, list(keys), loss_term))

    def state(self, key=KEY):
        return self.coordinator.table.by_key[key].state


def records(*, name="y", key=KEY, epoch=3, durable=False, **header):
    held = TransactionalId(name, 0, key[0], epoch, TIMEOUT_MS, two_phase=durable, durable=durable)
    return held.record(), Header(key, name, 0, TIMEOUT_MS, durable, joined=(JOINED,), **header)


# Loading.


@pytest.mark.parametrize("epoch", [3, 4], ids=["its own", "kept"])
@pytest.mark.parametrize("is_lost", [False, True])
def test_an_open_durable_transaction_continues(epoch, is_lost):
    stored = records(epoch=epoch, durable=True)
    world = World(*stored, is_lost=is_lost)
    held = world.coordinator.get("y")
    assert (held.record(), held.open.header()) == stored
    assert (held.kept is held.open) is (epoch == 4)
    assert world.journal.changes == [Loaded(2, is_lost, is_lost)]


def test_an_ordinary_transaction_continues_only_if_nothing_was_lost():
    assert World(*records()).state() is State.OPEN
    for world in (World(*records(), is_lost=True), World(*records(epoch=4))):
        assert Moved([KEY], State.OPEN, State.ABORTED) in world.journal.changes


def test_an_open_transaction_continues_while_its_predecessor_is_preparing():
    later = (7, 4, KEY[2] + 1)
    world = World(*records(state=State.PREPARING), *records(key=later, epoch=4))
    assert world.sent == [Prepare(20, JOINED, [KEY])]
    assert world.coordinator.get("y").open.key == later


@pytest.mark.parametrize(("attempt", "state"), [("a", State.OPEN), ("b", State.ABORTED)])
def test_a_member_continues_only_in_the_current_attempt(attempt, state):
    group = MultiProducerTransaction("s", 1, "a", 1, NEVER_MS)
    member = records(membership=Membership("s", 1, attempt))
    assert World(*member, StoreBatch(0, {group.key: group.record()}, [])).state() is state


def test_a_deciding_record_is_deleted_after_the_outcomes_of_its_members():
    group = MultiProducerTransaction(
        "s", 1, "a", 1, NEVER_MS, state=GroupState.COMMITTED, winners={("y", 7, 3)}
    )
    member = records(state=State.PREPARING, membership=Membership("s", 1, "a"))
    world = World(*member, StoreBatch(0, {group.key: group.record()}, []))
    assert world.journal.changes[:2] == [
        Moved([KEY], State.PREPARING, State.COMMITTED),
        StoreBatch(0, {}, [group.key]),
    ]


# Batches.


def test_the_commits_of_one_iteration_share_their_messages_and_their_wait():
    keys = {f"p{number}": (number, 3, KEY[2] + number) for number in range(50)}
    world = World(*(record for name, key in keys.items() for record in records(name=name, key=key)))
    for name, key in keys.items():
        world.end(True, name, key)
    batch = list(keys.values())
    world.vote(*batch)
    assert (len(world.journal.flushes), world.replies) == (1, [])
    world.flush()
    assert world.replies == [Identity(number, 4) for number in range(50)]
    world.scheduler.advance(3 * RETRY_MS)
    assert world.sent == [Prepare(20, JOINED, batch), Committed(20, batch)], "COMMITTED is not durable yet"
    world.journal.durable_lsn = world.journal.lsn
    world.scheduler.advance(RETRY_MS)
    assert world.sent[2:] == [Resolve(20, JOINED, batch, True)]
    world.receive(Resolved(0, JOINED, None, batch[1:], True))
    assert list(world.coordinator.table.by_key) == batch[:1]


def test_a_join_adds_as_many_bytes_to_a_wide_transaction_as_to_a_narrow_one():
    world = World(*records())
    world.journal.changes.clear()
    for number in range(1_000, 2_000):
        world.receive(Join(0, 1, JOINED._replace(id=number), 0, "y", 7, 3, True, "t", [number]))
    assert len(world.journal.changes) == 1_000
    assert len({len(encode_changes(one)) for one in world.journal.changes}) == 1


def test_a_copy_of_the_live_records_is_complete_although_they_change_meanwhile():
    other = (8, 3, KEY[2] + 1)
    for copied in range(6):
        world = World(*records(), *records(name="z", key=other))
        world.journal.changes.clear()
        copy = world.coordinator.live_records()
        world.journal.add(*(next(copy) for _ in range(copied)))
        world.receive(Join(0, 1, JOINED._replace(id=21), 0, "y", 7, 3, True, "t", [1]))
        world.end(True)
        world.end(False, "z", other)
        world.flush()
        world.receive(Resolved(0, JOINED, None, [other], False))
        found = Replay([0])
        found.apply([*world.journal.changes, *copy])
        assert [one.header() for one in found.transactions.values()] == [
            one.header() for one in world.coordinator.table
        ]
        assert {one.record() for one in found.ids.values()} == {one.record() for one in world.coordinator.ids}


def test_a_paused_coordinator_neither_decides_nor_aborts():
    world = World(*records())
    world.coordinator.pause()
    world.end(True)
    world.vote(KEY)
    world.wait(2 * TIMEOUT_MS)
    assert (world.state(), world.replies) == (State.PREPARING, [])
    world.coordinator.resume()
    assert world.replies == [Identity(7, 4)]


# Votes and aborts.


def test_a_durable_commit_accepts_a_vote_after_a_loss():
    world = World(*records(durable=True))
    world.end(True)
    world.vote(KEY, loss_term=9)
    world.flush()
    assert world.replies == [Identity(7, 4)]


def test_keeping_a_transaction_closes_it_without_an_outcome():
    world = World(*records(durable=True))
    world.coordinator.ids.init_producer(
        InitRequest("y", 0, two_phase=True, keep_prepared=True), world.replies.append
    )
    world.flush()
    assert (world.sent, world.replies) == ([Prepare(20, JOINED, [KEY])], [])
    world.vote(KEY, loss_term=9)
    assert (world.replies, world.state()) == ([Identity(7, 4, (7, 3))], State.OPEN)


@pytest.mark.parametrize("failure", [StoreFailed("another node leads"), None])
@pytest.mark.parametrize("durable", [True, False], ids=["durable", "preparing"])
def test_participants_learn_of_an_abort_only_after_it_is_durable(durable, failure):
    """If the abort is lost, these transactions can still commit, so the abort must have had no effect."""
    world, ended = World(*records(durable=durable)), []
    if not durable:
        world.end(True)
        world.flush()
        world.sent.clear()
    world.coordinator.abort_by_administrator(KEY, ended.append)
    assert world.sent == world.journal.barriers == []
    world.flush(failure)
    assert (world.sent, ended) == ([] if failure else [Resolve(20, JOINED, [KEY], False)], [])
    world.receive(Resolved(0, JOINED, None, [KEY], False))
    world.flush()
    assert ended == ([] if failure else [None])


@pytest.mark.parametrize("bump", [False, True], ids=["v1", "v2"])
@pytest.mark.parametrize("commit", [True, False])
def test_a_silent_participant_holds_a_transaction_only_until_its_deadline(commit, bump):
    world = World(*records())
    world.end(commit, bump=bump)
    world.wait(TIMEOUT_MS - RETRY_MS)
    assert not world.replies
    world.wait(5 * RETRY_MS)
    (reply,) = world.replies
    assert reply.code is ErrorCode.producer_fenced if commit else reply == Identity(7, 4)
    held = world.coordinator.get("y")
    assert (held.epoch, held.busy) == (4, False)
    world.vote(KEY)
    world.sent.clear()
    world.wait(2 * RETRY_MS)
    assert (world.state(), world.sent) == (State.ABORTED, [Resolve(20, JOINED, [KEY], False)])


@pytest.mark.parametrize("durable", [True, False], ids=["durable", "inherited"])
def test_only_its_votes_decide_a_durable_or_inherited_commit(durable):
    held, header = records(durable=durable)
    world, ended = World(held, header if durable else replace(header, state=State.PREPARING)), []
    if durable:
        world.end(True)
    world.wait(3 * TIMEOUT_MS)
    world.coordinator.abort_by_administrator(KEY, ended.append)
    assert "must wait for the votes" in ended[0].message
    world.vote(KEY)
    assert world.state() is State.COMMITTED


@pytest.mark.parametrize("kind", ["open", "committing", "members"])
def test_many_transactions_time_out_over_several_iterations(kind):
    keys = [(number, 3, KEY[2] + number) for number in range(500)]
    group = MultiProducerTransaction("s", 1, "a", 1, TIMEOUT_MS // 2)
    member = Membership("s", 1, "a") if kind == "members" else None
    stored = [record for key in keys for record in records(name=str(key), key=key, membership=member)]
    world = World(*stored, StoreBatch(0, {group.key: group.record()}, []))
    for key in keys if kind == "committing" else ():
        world.end(True, str(key), key)
    world.scheduler.run_until(lambda: world.state(keys[0]) is State.ABORTED)
    assert world.state(keys[-1]) is not State.ABORTED
    world.wait(3 * RETRY_MS)
    assert set(map(world.state, keys)) == {State.ABORTED}


# Multi-producer transactions.


def voting_member(batch_deadline_ms=TIMEOUT_MS, *, durable=False):
    """Return a world in which the only member of a batch waits for its participant's vote."""
    group = MultiProducerTransaction("s", 1, "a", 1, batch_deadline_ms)
    member = records(membership=Membership("s", 1, "a"), durable=durable)
    world = World(*member, StoreBatch(0, {group.key: group.record()}, []))
    world.end(True)
    world.flush()
    return world


def test_extending_a_batch_also_extends_a_member_that_waits_for_votes():
    world = voting_member()
    world.coordinator.multi_producer.extend("s", 1, "a", 5 * TIMEOUT_MS, Mock())
    world.wait(2 * TIMEOUT_MS)
    world.vote(KEY)
    assert (world.state(), world.replies) == (State.PREPARED, [Identity(7, 4)])


def test_a_batch_ends_at_its_deadline_although_a_participant_is_silent():
    world = voting_member()
    world.wait(2 * TIMEOUT_MS)
    assert [one.code for one in world.replies] == [ErrorCode.producer_fenced]
    assert (world.state(), len(world.coordinator.multi_producer)) == (State.ABORTED, 0)


def test_a_batch_ends_at_a_deadline_that_was_shortened():
    world = voting_member(50 * TIMEOUT_MS)
    world.vote(KEY)
    world.coordinator.multi_producer.extend("s", 1, "a", TIMEOUT_MS, Mock())
    world.wait(2 * TIMEOUT_MS)
    assert world.state() is State.ABORTED


def test_an_overdue_batch_that_waits_for_a_vote_is_rarely_checked():
    world = voting_member(durable=True)
    batches = world.coordinator.multi_producer
    batches.abort("s", 1, "a", Mock())
    batches.expire = Mock(wraps=batches.expire)
    world.wait(2 * TIMEOUT_MS)
    assert len(batches) == 1
    assert batches.expire.call_count <= 10
    world.vote(KEY)
    world.wait(TIMEOUT_MS)
    assert (world.state(), len(batches)) == (State.ABORTED, 0)
