"""Exhaustion of the int16 producer epoch: the producer transparently gets a new id, and the epoch never overflows.

Apache Kafka had these bugs here:

- KAFKA-19367 (apache/kafka pull 19910): two bumps from 32766 give a negative epoch.
- KAFKA-20090 (pulls 21469, 21506): a timeout at 32766 and a late abort leave the transaction open.
- KAFKA-18660 (pull 18730): EndTxn returns the wrong producer id.
"""

from __future__ import annotations

import pytest

from tests.support.sim.internals import open_transactions, replayed
from tests.support.sim.node import SimNode
from tests.support.sim.producer import Producer, create_topic, list_offset, read_all
from tests.support.sim.transactions import Caller, set_epoch
from txn.transaction import MAX_EPOCH
from wire.errors import ErrorCode

OK = ErrorCode.none
LAST = MAX_EPOCH - 1
"""The largest epoch that a client ever gets."""

endings = pytest.mark.parametrize("ending", ["nothing", "kill", "restart"])


def producer_at(epoch: int, *, v2: bool = True) -> tuple[SimNode, Producer]:
    world = SimNode()
    create_topic(world.client(), "t", 2)
    producer = Producer(world.client(), "p", v2=v2, timeout_ms=5_000)
    assert producer.init() is OK
    set_epoch(world, producer, epoch)
    return world, producer


def end_process(world: SimNode, producer: Producer, ending: str) -> None:
    if ending != "nothing":
        getattr(world, ending)()
    producer.client = world.client()


def recorded(world: SimNode) -> tuple[int, int]:
    record = replayed(world).ids["p"]
    assert 0 <= record.epoch < MAX_EPOCH
    return record.producer_id, record.epoch


@endings
@pytest.mark.parametrize("commit", [True, False])
def test_end_txn_v2_switches_to_a_new_producer_id(commit: bool, ending: str) -> None:
    world, producer = producer_at(LAST - 1)
    old_id = producer.producer_id
    for number, epoch in enumerate((LAST - 1, LAST)):
        assert (producer.producer_id, producer.epoch) == (old_id, epoch)
        assert producer.send("t", {0: [b"%d" % number]}) == {0: OK}
        assert producer.end(commit) is OK
        end_process(world, producer, ending)
    assert producer.producer_id != old_id
    assert producer.epoch == 0
    assert recorded(world) == (producer.producer_id, 0)

    late = Caller(world.client(), "p", old_id, LAST)
    again = late.end_answer(5, commit=commit)
    assert (again.error_code, again.producer_id, again.producer_epoch) == (OK, producer.producer_id, 0)
    opposite = ErrorCode.invalid_txn_state if commit else ErrorCode.producer_fenced
    assert late.end_answer(5, commit=not commit).error_code is opposite
    assert late.produce(12, sequence=1) is ErrorCode.invalid_producer_epoch

    assert producer.send("t", {0: [b"next"]}) == {0: OK}
    assert producer.end() is OK
    assert (producer.producer_id, producer.epoch) == (recorded(world)[0], 1)
    assert read_all(world.client(), "t")[0] == ([b"0", b"1", b"next"] if commit else [b"next"])


@endings
@pytest.mark.parametrize("identity", [True, False], ids=["with identity", "without"])
@pytest.mark.parametrize("opened", [False, True], ids=["idle", "open"])
@pytest.mark.parametrize("epoch", [LAST - 2, LAST - 1, LAST])
def test_init_producer_id_never_overflows_the_epoch(
    epoch: int, opened: bool, identity: bool, ending: str
) -> None:
    """Fencing another instance's open transaction bumps the epoch twice. The current holder's request bumps it
    once.
    """
    world, producer = producer_at(epoch)
    if opened:
        assert producer.send("t", {0: [b"gone"]}) == {0: OK}
    old = Caller.of(producer)
    asking = old if identity else old.but(producer_id=-1, epoch=-1)
    answer = asking.init_answer(4)
    assert answer.error_code is OK
    expected = epoch + (2 if opened and not identity else 1)
    if expected < MAX_EPOCH:
        assert (answer.producer_id, answer.producer_epoch) == (old.producer_id, expected)
    else:
        assert answer.producer_id != old.producer_id
        assert answer.producer_epoch == 0
    new = answer.producer_id, answer.producer_epoch
    end_process(world, producer, ending)
    assert recorded(world) == new
    if identity:
        again = old.but(client=world.client()).init_answer(4)
        assert (again.error_code, again.producer_id, again.producer_epoch) == (OK, *new)
    fenced = old.but(client=world.client())
    assert fenced.produce(12, sequence=1) in (
        ErrorCode.invalid_producer_epoch,
        ErrorCode.invalid_producer_id_mapping,
    )
    assert fenced.commit(5) in (ErrorCode.producer_fenced, ErrorCode.invalid_producer_id_mapping)
    producer.producer_id, producer.epoch = new
    producer.sequences.clear()
    assert producer.send("t", {0: [b"kept"]}) == {0: OK}
    assert producer.end() is OK
    assert read_all(world.client(), "t")[0] == [b"kept"]


@endings
@pytest.mark.parametrize("v2", [False, True], ids=["v1", "v2"])
@pytest.mark.parametrize("epoch", [LAST - 1, LAST])
def test_a_timeout_bumps_once(epoch: int, v2: bool, ending: str) -> None:
    """KAFKA-20090: a late EndTxn(abort) with the old epoch gets the new identity, and no transaction stays open."""
    world, producer = producer_at(epoch, v2=v2)
    assert producer.send("t", {0: [b"slow"]}) == {0: OK}
    old = Caller.of(producer)
    world.scheduler.advance(6_000)
    assert open_transactions(world) == []
    after = recorded(world)
    if epoch == LAST:
        assert after[0] != old.producer_id
        assert after[1] == 0
    else:
        assert after == (old.producer_id, LAST)
    world.scheduler.advance(130_000)
    end_process(world, producer, ending)
    assert recorded(world) == after, "repeated sweeps bump the epoch only once"
    late = old.but(client=world.client())
    assert late.produce(12 if v2 else 9, sequence=1) is ErrorCode.invalid_producer_epoch
    answer = late.end_answer(5 if v2 else 3, commit=False)
    if v2:
        assert (answer.error_code, answer.producer_id, answer.producer_epoch) == (OK, *after)
        producer.producer_id, producer.epoch = after
        producer.sequences.clear()
    else:
        assert answer.error_code is ErrorCode.producer_fenced
        assert producer.init() is OK
    assert recorded(world) == (producer.producer_id, producer.epoch)
    assert producer.send("t", {0: [b"next"]}) == {0: OK}
    assert producer.end() is OK
    assert read_all(world.client(), "t")[0] == [b"next"]
    assert list_offset(world.client(), "t") == 2


def test_init_producer_id_while_the_timeout_aborts() -> None:
    """KAFKA-19367: at the last epoch, the fence and the abort each bump once. There is no third bump."""
    world, producer = producer_at(LAST)
    assert producer.send("t", {0: [b"slow"]}) == {0: OK}
    world.scheduler.run_until(lambda: world.coordinator_of("p").get("p").busy)  # type: ignore[union-attr]
    second = Producer(world.client(), "p")
    assert second.init() is OK
    assert second.producer_id != producer.producer_id
    assert second.epoch == 1, "the timeout used epoch 0, which no producer received"
    assert read_all(world.client(), "t") == ([], 1)


@pytest.mark.parametrize("epoch", [LAST - 1, LAST])
def test_transactions_v1_keep_their_epoch(epoch: int) -> None:
    world, producer = producer_at(epoch, v2=False)
    for number in range(3):
        assert producer.send("t", {0: [b"%d" % number]}) == {0: OK}
        assert producer.end(commit=number != 1) is OK
    assert recorded(world) == (producer.producer_id, epoch)
    assert read_all(world.client(), "t")[0] == [b"0", b"2"]


def test_admin_request_at_the_last_epoch() -> None:
    world, producer = producer_at(LAST)
    assert producer.send("t", {0: [b"x"]}) == {0: OK}
    outcome: list[object] = []
    coordinator = world.coordinator_of("p")
    (transaction,) = coordinator.table
    coordinator.abort_by_administrator(transaction.key, outcome.append)
    world.scheduler.run_until(lambda: bool(outcome))
    assert outcome == [None]
    assert recorded(world)[0] != producer.producer_id
    assert producer.end(commit=False) is OK
    assert (producer.producer_id, producer.epoch) == recorded(world)
