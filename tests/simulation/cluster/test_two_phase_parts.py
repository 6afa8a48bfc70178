"""Two-phase commit over ranges by its parts: what a coordinator records, asks and takes over, whom a leader lets in."""

from __future__ import annotations

from types import SimpleNamespace

import pytest

from broker.peers.transactions import CloseRequest, CloseResponse, VerifyWriteRequest, WriteVerified
from broker.replicas.topics import AbsentRange
from broker.replicas.transactions.participants import Participants
from broker.replicas.transactions.positions import is_position_committed
from tests.simulation.cluster.harness.sim_ranges import SimRanges
from tests.simulation.cluster.harness.sim_two_phase import TwoPhaseTransactor
from tests.simulation.cluster.test_two_phase_commit import outlive, prepared, producer, run, world
from tests.unit.broker.replicas.test_outcomes import View
from txn import keys
from txn.coordinator.load import take_over
from txn.core.commit_protocol import CommitProtocol
from txn.multi_producer.state import GroupState, MultiProducerTransaction
from txn.store import Put, StoreFailed
from txn.transaction import (
    NEVER_MS,
    LastEnd,
    Membership,
    PendingOffset,
    State,
    Transaction,
    TransactionalId,
    offsets_op,
)
from wire.apis import ApiKey
from wire.errors import ErrorCode


def transaction(*, durable=True, **more):
    return Transaction("y", 7, 3, 1 << 32, 5, NEVER_MS, durable=durable, **more)


# What is on record.


def test_a_header_says_whether_the_transaction_is_durable():
    one = transaction(terms={(20, "t", 0): 4})
    again = Transaction.from_record(one.key, one.header(), ())
    assert (again.durable, again.terms) == (True, one.terms)
    for state in (State.PREPARING, State.ABORTED, State.COMMITTED):
        assert Transaction.from_record(one.key, one.header(state), ()).durable
    ordinary = transaction(durable=False).header()
    assert "durable" not in ordinary
    assert not Transaction.from_record(one.key, ordinary, ()).durable


def test_what_is_kept_is_another_producers():
    held = TransactionalId("y", 7, 4, 1000, 1)
    assert held.kept is None
    held.open = transaction()
    assert held.kept is held.open
    held.epoch = 3
    assert held.kept is None


# A coordinator takes over.


def recorded(one, *, epoch, **more):
    view = View()
    view.put(keys.txn(one.key), one.header())
    held = TransactionalId("y", 7, epoch, 1000, 1, two_phase=one.durable, durable=one.durable, **more)
    view.put(keys.txid("y"), held.record())
    return view


def taken_over(view, *, goes_on=False):
    return take_over(view, lambda name, index: None, lambda: 99, 0, nothing_lost=goes_on)


@pytest.mark.parametrize("epoch", [3, 4], ids=["its own", "kept"])
@pytest.mark.parametrize("goes_on", [False, True], ids=["after a loss", "nothing lost"])
def test_a_new_coordinator_goes_on_with_what_is_open(epoch, goes_on):
    one = transaction(terms={(20, "t", 0): 4})
    view = recorded(one, epoch=epoch)
    view.put(keys.txn_op(one.key, 0), offsets_op("g", {("t", 0): PendingOffset(7, -1, "")}))
    found = taken_over(view, goes_on=goes_on)
    assert [each.key for each in found.open] == [one.key]
    assert found.ids["y"].open is found.open[0]
    assert found.open[0].terms == one.terms
    assert found.open[0].op_count == 1, "the next offsets are another record"
    assert not found.ops
    assert not found.ids["y"].lost


def test_ordinary_transaction_continues_only_if_nothing_was_lost():
    one = transaction(durable=False)
    assert taken_over(recorded(one, epoch=3), goes_on=True).open
    for view, goes_on in ((recorded(one, epoch=3), False), (recorded(one, epoch=4), True)):
        found = taken_over(view, goes_on=goes_on)
        assert not found.open
        assert [each.key for each in found.aborted] == [one.key]
        assert Put(keys.txn(one.key), found.aborted[0].header(State.ABORTED)) in found.ops


def test_the_next_one_goes_on_beside_one_that_is_preparing():
    """That the first has committed was answered, and about to be recorded."""
    first, second = transaction(), transaction()
    first.move(State.PREPARING)
    second.epoch = 4
    second.key = (7, 4, second.txn_seq + 1)
    view = recorded(first, epoch=4, last_end=LastEnd(7, 3, True))
    view.put(keys.txn(second.key), second.header())
    found = taken_over(view)
    assert [one.key for one in found.preparing] == [first.key]
    assert found.ids["y"].open is found.open[0]
    assert found.open[0].key == second.key


@pytest.mark.parametrize(("attempt", "goes_on"), [("a", True), ("b", False)])
def test_a_member_goes_on_as_long_as_its_group_is_undecided(attempt, goes_on):
    one = transaction(membership=Membership("s", 1, attempt))
    view = recorded(one, epoch=3)
    group = MultiProducerTransaction("s", 1, "a", 1, NEVER_MS)
    assert group.state is GroupState.OPEN
    view.put(keys.txn_group("s", 1), group.record())
    view.records[keys.txn_group("s", 1)].version = 1
    assert bool(taken_over(view).open) is goes_on


# The coordinator asks.


class Asked:
    """A `LeaderClient` that records each request with its callback."""

    def __init__(self):
        self.questions = []

    def start_call(self, group, request, done):
        self.questions.append((request(), done))
        return lambda: None


def participants(asked):
    topics = SimpleNamespace(
        ranges={20: SimpleNamespace(lost=False, retired=False)}, partitions_of=lambda group: {}
    )
    return Participants(topics, asked, lambda message: None)


def test_a_commit_over_another_leader_is_not_refused_and_asks_once():
    asked, ended = Asked(), []
    one = transaction(terms={(20, "t", 0): 4})
    coordinator = participants(asked)
    coordinator.close(one, ended.append, commit=True)
    ((request, done),) = asked.questions
    assert request == CloseRequest(one.key, 20, {0: 4}, True, False)
    done(CloseResponse(9, 9, [], None))
    assert ended == [None]
    coordinator.when_standing(one, ended.append)
    assert ended == [None, None]


def test_who_wrote_before_may_go_on_from_anywhere_after_an_abort_alone():
    for state, aborts in ((State.OPEN, False), (State.ABORTED, True)):
        asked = Asked()
        one = transaction(terms={(20, "t", 0): 4}, state=state)
        participants(asked).close(one, lambda error: None, commit=False)
        assert asked.questions[0][0] == CloseRequest(one.key, 20, {0: 4}, True, aborts)


def test_leaders_hear_of_an_abort_when_it_is_on_record():
    """Should it turn out that it never will be, it is as if nobody had asked for it."""
    closed, ended, waiting = [], [], []
    store = SimpleNamespace(
        apply=lambda ops, lazily=False: SimpleNamespace(lsn=1),
        when_durable=lambda lsn, done: waiting.append(done),
    )
    ranges = SimpleNamespace(
        close=lambda one, done, commit: (closed.append(one), done(None)), decided=lambda one: None
    )
    collector = SimpleNamespace(finished=lambda one: None)
    offsets = SimpleNamespace(release=lambda one: None)
    for failure in (StoreFailed("another node leads"), None):
        ending = CommitProtocol(store, SimpleNamespace(now_ms=lambda: 0), offsets, collector, ranges)
        ending.abort(transaction(), [], ended.append)
        assert not closed
        waiting.pop()(failure)
        assert bool(closed) is (failure is None)
    assert ended[0].code is ErrorCode.coordinator_not_available
    assert ended[1] is None


# A range's leader.


def test_the_word_of_before_lets_nobody_in_after_a_close():
    """The leader has closed it before, for a coordinator that could not end it. So the next close does not refuse what
    waits, which may be another transaction's; but the word that comes then says whose it is."""
    cluster = SimRanges(61, transaction_two_phase_commit=True)
    cluster.create_topic("t", 1)
    one = TwoPhaseTransactor(cluster, "y", "t", [0], 2)
    run(one.begin())
    run(one.write(0, [b"first"]))
    controller = cluster.controller()
    leader, term = cluster.leader("t", 0)
    close = cluster.members[leader].transactions.admissions._close
    held = controller.node.controller.coordinator.get("y").open
    group = controller.topics.get("t").group_of(0)
    request, answers = CloseRequest(held.key, group, {0: term}, True, False), []
    close(controller.node_id, request, answers.append)
    served = controller.rpc.handlers
    admit, kept_back = served[VerifyWriteRequest], []
    served[VerifyWriteRequest] = lambda peer, verify, answer: admit(
        peer, verify, lambda told: kept_back.append((answer, told))
    )
    client = cluster.client(leader)
    number = client.send(
        ApiKey.PRODUCE,
        12,
        transactional_id="y",
        acks=-1,
        timeout=1000,
        topic_data=(
            {
                "name": "t",
                "partition_data": (
                    {
                        "index": 0,
                        "records": one.pack(
                            b"late",
                            producer_id=one.producer_id,
                            epoch=one.epoch,
                            sequence=1,
                            transactional=True,
                        ),
                    },
                ),
            },
        ),
    )
    cluster.run_until(lambda: kept_back)
    close(controller.node_id, request, answers.append)
    answer, told = kept_back[0]
    assert told == WriteVerified(held.txn_seq, True)
    answer(told)
    cluster.run_until(lambda: number in client.answers)
    code = client.answers[number].responses[0].partition_responses[0].error_code
    assert code is ErrorCode.not_leader_or_follower, "ask again"
    cluster.run_until(lambda: len(answers) == 2)
    # What was written before is said again.
    assert [one.written[0][2:] for one in answers] == [(0, 0)] * 2


def test_a_batch_ahead_of_its_turn_is_waited_for_after_a_leaders_death():
    """The one before it may be under way to the former leader."""
    cluster = world()
    one = producer(cluster)
    prepared(one)
    place = next(p for p in range(6) if cluster.leader("t", p)[0] != cluster.controller().node_id)
    ahead = one.sequences[place] + 1
    cluster.advance(10_000)
    assert one.produce(place, [b"ahead"], sequence=ahead) is ErrorCode.out_of_order_sequence_number
    cluster.cut_power(cluster.leader("t", place)[0])
    cluster.run_until(lambda: cluster.leader("t", place)[0] in cluster.members)
    code = None
    while code is None:
        code = one.produce(place, [b"ahead"], sequence=ahead)
    assert code is ErrorCode.not_enough_replicas
    cluster.advance(10_000)
    assert one.produce(place, [b"ahead"], sequence=ahead) is ErrorCode.out_of_order_sequence_number


def test_a_position_is_looked_for_in_the_log_of_the_range_that_is_asked():
    """No replica of the ranges that have succeeded it is here."""
    batch = SimpleNamespace(
        producer_id=7, producer_epoch=3, txn_seq=1 << 32, term=4, base_offset=0, last_offset=2
    )
    state = SimpleNamespace(log_start_offset=0, high_watermark=3, end_offset=3)
    log = SimpleNamespace(partition=lambda index: state, batch_at=lambda index, offset: batch)
    absent = SimpleNamespace(
        index=0, log=AbsentRange(0, 0), log_start_offset=0, high_watermark=0, end_offset=0
    )
    assert is_position_committed(log, absent, (7, 3, 1 << 32), 4, 2) is True
    assert is_position_committed(log, absent, (7, 3, 1 << 32), 4, 3) is False
    state.end_offset = 4
    assert is_position_committed(log, absent, (7, 3, 1 << 32), 4, 3) is None


def test_a_kept_transaction_is_ended_by_an_administrator():
    cluster = world()
    first, second = producer(cluster), producer(cluster)
    prepared(first)
    run(second.begin(keep=True))
    outlive(cluster, "the coordinator")
    ended = []
    controller = cluster.controller().node.controller
    controller.coordinator.open.abort_by_administrator(first.producer_id, ended.append)
    cluster.run_until(lambda: ended)
    assert ended == [None]
    assert controller.coordinator.get("y").open is None
