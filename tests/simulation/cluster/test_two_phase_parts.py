"""Tests of the parts of two-phase commit on a cluster: records, coordinator load, requests and range leaders."""

from __future__ import annotations

from types import SimpleNamespace

import pytest
from broker.replicas.transactions.positions import is_position_committed

from broker.peers.transactions import CloseRequest, CloseResponse, VerifyWriteRequest, WriteVerified
from broker.replicas.topics import AbsentRange
from broker.replicas.transactions.participants import Participants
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


# Stored records.


def test_header_records_whether_the_transaction_is_durable():
    one = transaction(terms={(20, "t", 0): 4})
    again = Transaction.from_record(one.key, one.header(), ())
    assert (again.durable, again.terms) == (True, one.terms)
    for state in (State.PREPARING, State.ABORTED, State.COMMITTED):
        assert Transaction.from_record(one.key, one.header(state), ()).durable
    ordinary = transaction(durable=False).header()
    assert "durable" not in ordinary
    assert not Transaction.from_record(one.key, ordinary, ()).durable


def test_transaction_counts_as_kept_only_under_another_epoch():
    held = TransactionalId("y", 7, 4, 1000, 1)
    assert held.kept is None
    held.open = transaction()
    assert held.kept is held.open
    held.epoch = 3
    assert held.kept is None


# Coordinator load.


def recorded(one, *, epoch, **more):
    view = View()
    view.put(keys.txn(one.key), one.header())
    held = TransactionalId("y", 7, epoch, 1000, 1, two_phase=one.durable, durable=one.durable, **more)
    view.put(keys.txid("y"), held.record())
    return view


def taken_over(view, *, continues=False):
    return take_over(view, lambda name, index: None, lambda: 99, 0, nothing_lost=continues)


@pytest.mark.parametrize("epoch", [3, 4], ids=["its own", "kept"])
@pytest.mark.parametrize("continues", [False, True], ids=["after a loss", "nothing lost"])
def test_new_coordinator_resumes_an_open_durable_transaction(epoch, continues):
    one = transaction(terms={(20, "t", 0): 4})
    view = recorded(one, epoch=epoch)
    view.put(keys.txn_op(one.key, 0), offsets_op("g", {("t", 0): PendingOffset(7, -1, "")}))
    found = taken_over(view, continues=continues)
    assert [each.key for each in found.open] == [one.key]
    assert found.ids["y"].open is found.open[0]
    assert found.open[0].terms == one.terms
    assert found.open[0].op_count == 1, "the next offsets are another record"
    assert not found.ops
    assert not found.ids["y"].lost


def test_ordinary_transaction_continues_only_if_nothing_was_lost():
    one = transaction(durable=False)
    assert taken_over(recorded(one, epoch=3), continues=True).open
    for view, continues in ((recorded(one, epoch=3), False), (recorded(one, epoch=4), True)):
        found = taken_over(view, continues=continues)
        assert not found.open
        assert [each.key for each in found.aborted] == [one.key]
        assert Put(keys.txn(one.key), found.aborted[0].header(State.ABORTED)) in found.ops


def test_open_transaction_resumes_while_its_predecessor_is_preparing():
    """The first transaction's commit was acknowledged but not yet recorded."""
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


@pytest.mark.parametrize(("attempt", "continues"), [("a", True), ("b", False)])
def test_member_resumes_only_in_the_current_attempt_of_its_multi_producer_transaction(attempt, continues):
    one = transaction(membership=Membership("s", 1, attempt))
    view = recorded(one, epoch=3)
    group = MultiProducerTransaction("s", 1, "a", 1, NEVER_MS)
    assert group.state is GroupState.OPEN
    view.put(keys.txn_group("s", 1), group.record())
    view.records[keys.txn_group("s", 1)].version = 1
    assert bool(taken_over(view).open) is continues


# Requests from the coordinator to range leaders.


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


def test_durable_commit_accepts_a_new_range_leader_with_one_request():
    asked, ended = Asked(), []
    one = transaction(terms={(20, "t", 0): 4})
    coordinator = participants(asked)
    coordinator.close(one, ended.append, commit=True)
    ((request, done),) = asked.questions
    assert request == CloseRequest(one.key, 20, {0: 4}, True, False)
    done(CloseResponse(9, 9, [], None))
    assert ended == [None]
    coordinator.when_writes_durable(one, ended.append)
    assert ended == [None, None]


def test_close_request_signals_an_abort_only_for_an_aborted_transaction():
    for state, aborts in ((State.OPEN, False), (State.ABORTED, True)):
        asked = Asked()
        one = transaction(terms={(20, "t", 0): 4}, state=state)
        participants(asked).close(one, lambda error: None, commit=False)
        assert asked.questions[0][0] == CloseRequest(one.key, 20, {0: 4}, True, aborts)


def test_leaders_learn_of_an_abort_only_after_it_is_durable():
    """If the abort record never becomes durable, the abort must have had no effect."""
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


# Range leaders.


def test_verification_from_before_a_close_does_not_admit_a_write():
    """The leader already closed the transaction once, for a coordinator that could not end it.

    The second close therefore leaves the waiting write alone, since it may belong to another transaction. The
    delayed verification then shows that it belongs to the closed one.
    """
    cluster = SimRanges(61, transaction_two_phase_commit=True)
    cluster.create_topic("t", 1)
    one = TwoPhaseTransactor(cluster, "y", "t", [0], 2)
    run(one.begin())
    run(one.write(0, [b"first"]))
    controller = cluster.controller()
    leader, term = cluster.leader("t", 0)
    close = cluster.members[leader].transactions.admissions._close
    held = controller.node.controller.shard.coordinator.get("y").open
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
    # Both responses report the earlier write.
    assert [one.written[0][2:] for one in answers] == [(0, 0)] * 2


def test_out_of_order_batch_gets_a_retriable_error_just_after_a_failover():
    """The preceding batch may still be in flight to the previous leader."""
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


def test_position_is_checked_in_the_log_of_the_requested_range():
    """This node has no replica of the ranges that succeeded the requested one."""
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


def test_administrator_can_abort_a_kept_transaction():
    cluster = world()
    first, second = producer(cluster), producer(cluster)
    prepared(first)
    run(second.begin(keep=True))
    outlive(cluster, "the coordinator")
    ended = []
    controller = cluster.controller().node.controller
    controller.shard.coordinator.open.abort_by_administrator(first.producer_id, ended.append)
    cluster.run_until(lambda: ended)
    assert ended == [None]
    assert controller.shard.coordinator.get("y").open is None
