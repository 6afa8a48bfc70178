"""Tests of the parts of two-phase commit on a cluster: records, coordinator load, requests and range leaders."""

from __future__ import annotations

from types import SimpleNamespace

import pytest

from tests.simulation.cluster.harness.sim_ranges import SimRanges
from tests.simulation.cluster.harness.sim_transactors import GivenUp
from tests.simulation.cluster.harness.sim_two_phase import TwoPhaseTransactor
from tests.simulation.cluster.test_two_phase_commit import outlive, prepared, producer, run, world
from tests.support.sim.loop import SimScheduler
from txn import keys
from txn.coordinator.load import take_over
from txn.core.commit_protocol import CommitProtocol
from txn.core.resolution import Resolution
from txn.messages import RETRY_MS, Joined, Prepare, Resolve, Resolved, Scope, Vote
from txn.multi_producer.state import GroupState, MultiProducerTransaction
from txn.store import Delete, Put, StoreFailed
from txn.transaction import (
    NEVER_MS,
    LastEnd,
    Membership,
    State,
    Transaction,
    TransactionalId,
)
from wire.apis import ApiKey
from wire.errors import ErrorCode

JOINED = Scope(20, b"topic", 0, 0, 4)


def transaction(*, durable=True, **more):
    return Transaction("y", 7, 3, 1 << 32, 5, NEVER_MS, durable=durable, **more)


# Stored records.


def test_header_records_whether_the_transaction_is_durable():
    one = transaction(joined={20: JOINED})
    for one.state in State:
        again = Transaction.from_record(one.key, one.header())
        assert (again.durable, again.joined) == (True, one.joined)
    assert not Transaction.from_record(one.key, transaction(durable=False).header()).durable


def test_transaction_counts_as_kept_only_under_another_epoch():
    held = TransactionalId("y", 7, 4, 1000, 1)
    assert held.kept is None
    held.open = transaction()
    assert held.kept is held.open
    held.epoch = 3
    assert held.kept is None


# Coordinator load.


class View:
    """A fake store."""

    def __init__(self):
        self.records = {}

    def put(self, key, value):
        self.records[key] = SimpleNamespace(value=value)

    def scan(self, prefix):
        return [(key, self.records[key]) for key in sorted(self.records) if key.startswith(prefix)]


def recorded(one, *, epoch, **more):
    view = View()
    view.put(keys.txn(one.key), one.header())
    held = TransactionalId("y", 7, epoch, 1000, 1, two_phase=one.durable, durable=one.durable, **more)
    view.put(keys.txid("y"), held.record())
    return view


def taken_over(view, *, continues=False):
    result = take_over(view, 0, nothing_lost=continues)
    by_state = {state.lower(): [one for one in result.transactions if one.state is state] for state in State}
    return SimpleNamespace(ids=result.ids, ops=result.ops, **by_state)


@pytest.mark.parametrize("epoch", [3, 4], ids=["its own", "kept"])
@pytest.mark.parametrize("continues", [False, True], ids=["after a loss", "nothing lost"])
def test_new_coordinator_resumes_an_open_durable_transaction(epoch, continues):
    one = transaction(joined={20: JOINED})
    view = recorded(one, epoch=epoch)
    found = taken_over(view, continues=continues)
    assert [each.key for each in found.open] == [one.key]
    assert found.ids["y"].open is found.open[0]
    assert found.open[0].joined == one.joined
    assert not found.ops
    assert not found.ids["y"].lost


def test_ordinary_transaction_continues_only_if_nothing_was_lost():
    one = transaction(durable=False)
    assert taken_over(recorded(one, epoch=3), continues=True).open
    for view, continues in ((recorded(one, epoch=3), False), (recorded(one, epoch=4), True)):
        found = taken_over(view, continues=continues)
        assert not found.open
        assert [each.key for each in found.aborted] == [one.key]
        assert Put(keys.txn(one.key), found.aborted[0].header()) in found.ops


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


def test_load_deletes_a_deciding_record_after_it_has_recorded_the_outcomes_of_the_members():
    """A large load takes several batches, and a crash may keep only the first."""
    one = transaction(state=State.PREPARING, membership=Membership("s", 1, "a"))
    view = recorded(one, epoch=3)
    group = MultiProducerTransaction("s", 1, "a", 1, NEVER_MS)
    group.winners = [("y", 7, 3)]
    group.move(GroupState.COMMITTED)
    view.put(group.key, group.record())
    view.records[group.key].version = 1
    found = taken_over(view)
    assert found.ops == [Put(keys.txn(one.key), found.committed[0].header()), Delete(group.key)]


# Requests from the coordinator to range leaders.


class Coordinator:
    """A `CommitProtocol` whose store and participants answer only when the test lets them."""

    def __init__(self):
        self.sent, self.ended, self.flushes, self.barriers = [], [], [], []
        store = SimpleNamespace(
            lsn=1,
            apply=lambda ops, lazily=False: SimpleNamespace(lsn=1),
            when_durable=lambda lsn, done: self.flushes.append(done),
            when_replicated=self.barriers.append,
        )
        routes = SimpleNamespace(locate=lambda joined: (joined.id,), send=self.sent.append)
        self.protocol = CommitProtocol(store, SimScheduler(), routes, 0)

    def flush(self, failure=None):
        while self.flushes:
            self.flushes.pop(0)(failure)


def test_durable_commit_accepts_a_vote_after_a_loss():
    coordinator, one = Coordinator(), transaction(joined={20: JOINED})
    coordinator.protocol.commit(one, [], coordinator.ended.append, refused_ops=list)
    assert coordinator.sent == [Prepare(20, one.key, JOINED)]
    coordinator.protocol.votes.on_vote(Vote(0, 20, one.key, 20, JOINED.term, 9))
    assert not coordinator.ended
    coordinator.flush()
    assert coordinator.ended == [None]


def test_keeping_a_transaction_closes_it_without_an_outcome():
    coordinator, one = Coordinator(), transaction(joined={20: JOINED})
    coordinator.protocol.fence(one, coordinator.ended.append)
    coordinator.flush()
    coordinator.protocol.votes.on_vote(Vote(0, 20, one.key, 20, JOINED.term, 9))
    assert coordinator.sent == [Prepare(20, one.key, JOINED)]
    assert (coordinator.ended, one.state) == ([None], State.OPEN)


@pytest.mark.parametrize(("durable", "state"), [(True, State.OPEN), (False, State.PREPARING)])
def test_leaders_learn_of_an_abort_only_after_it_is_durable(durable, state):
    """If the abort record is lost, these transactions can still commit, so the abort must have had no effect."""
    for failure in (StoreFailed("another node leads"), None):
        coordinator, one = Coordinator(), transaction(durable=durable, state=state, joined={20: JOINED})
        coordinator.protocol.abort(one, [], coordinator.ended.append)
        assert not coordinator.sent
        assert not coordinator.barriers
        coordinator.flush(failure)
        if failure is not None:
            assert not coordinator.sent
            assert [error.code for error in coordinator.ended] == [ErrorCode.coordinator_not_available]
        else:
            assert (coordinator.sent, coordinator.ended) == ([Resolve(20, 0, [], [one.key])], [])
            coordinator.protocol.resolution.on_resolved(Resolved(0, 20, [one.key]))
            assert coordinator.ended == [None]


def test_commits_that_are_resolved_together_are_forgotten_only_when_a_response_names_them_all():
    scheduler, sent, ops = SimScheduler(), [], []
    store = SimpleNamespace(
        durable_lsn=1,
        failure=None,
        takes=lambda: True,
        apply=lambda batch, lazily: ops.extend(batch) or SimpleNamespace(lsn=1),
    )
    routes = SimpleNamespace(locate=lambda joined: (joined.id,), send=sent.append)
    resolution = Resolution(store, scheduler, routes, 0, lambda: False)
    first, second, other = (
        Transaction("y", 7, 3, seq, 5, NEVER_MS, State.COMMITTED, joined={scope.id: scope})
        for seq, scope in enumerate((JOINED, JOINED, JOINED._replace(id=21)))
    )
    for one in (first, second, other):
        resolution.committed(one, 1)
    scheduler.advance(RETRY_MS)
    assert sent[3:] == [Resolve(20, 0, [first.key, second.key], []), Resolve(21, 0, [other.key], [])]
    resolution.on_resolved(Resolved(0, 20, [first.key]))
    scheduler.advance(RETRY_MS)
    assert Delete(keys.txn(second.key)) not in ops
    resolution.on_resolved(Resolved(0, 20, [first.key, second.key]))
    scheduler.advance(RETRY_MS)
    assert ops == [Delete(keys.txn(first.key)), Delete(keys.txn(second.key))]
    assert list(resolution.outcomes) == [other.key]


# Range leaders.


@pytest.mark.parametrize("prepared_again", [False, True])
def test_join_does_not_admit_a_write_to_a_prepared_transaction(prepared_again):
    """The leader has prepared the transaction for a coordinator whose PREPARING record was lost."""
    cluster = SimRanges(61, transaction_two_phase_commit=True)
    cluster.create_topic("t", 1)
    one = TwoPhaseTransactor(cluster, "y", "t", [0], 2)
    run(one.begin())
    run(one.write(0, [b"first"]))
    leader, _ = cluster.leader("t", 0)
    group = cluster.members[leader].topics.get("t").group_of(0)
    participant = cluster.members[leader].transactions.participants.get(group)
    (writer,) = participant.writers.values()
    prepare, votes, held = Prepare(group, writer.key, participant.scope), [], []
    receive = participant.receive
    receive(prepare, votes.append)
    participant.receive = lambda message, reply: held.append(message)
    client = cluster.client(leader)
    version, fields = one.to_write(0, [b"late"], 1)
    number = client.send(ApiKey.PRODUCE, version, **fields)
    cluster.run_until(lambda: held and votes)
    if prepared_again:
        receive(prepare, votes.append)
        assert votes == [votes[0]] * 2
    assert isinstance(held[0], Joined)
    receive(held[0], None)
    cluster.run_until(lambda: number in client.answers)
    code = client.answers[number].responses[0].partition_responses[0].error_code
    assert code is (ErrorCode.not_leader_or_follower if prepared_again else ErrorCode.transaction_abortable)
    assert cluster.members[leader].topics.get("t").partitions[0].end_offset == 1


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
    assert one.produce(place, [b"ahead"], sequence=ahead) is ErrorCode.out_of_order_sequence_number


def test_administrator_can_abort_a_kept_transaction():
    cluster = world()
    first, second = producer(cluster), producer(cluster)
    prepared(first)
    run(second.begin(keep=True))
    outlive(cluster, "the coordinator")
    ended = []
    shard = cluster.shard_of("y")
    shard.coordinator.open.abort_by_administrator(shard.coordinator.get("y").open.key, ended.append)
    cluster.run_until(lambda: ended)
    assert ended == [None]
    assert shard.coordinator.get("y").open is None


def test_abort_of_a_kept_transaction_does_not_revive_the_fenced_producer():
    cluster = world()
    first, second = producer(cluster), producer(cluster)
    prepared(first)
    run(second.begin(keep=True))
    ended = []
    coordinator = cluster.shard_of("y").coordinator
    coordinator.open.abort_by_administrator(coordinator.get("y").open.key, ended.append)
    cluster.run_until(lambda: ended)
    with pytest.raises(GivenUp) as refused:
        run(first.end(False))
    assert refused.value.args == (ErrorCode.producer_fenced,)
    run(second.end(False))
    second.run(commit=True)
