"""A request that is retried after a lost response gets the same result and is applied only once.

A client cannot tell why it lost its connection, so the tests retry in the same process, after a kill and after a
clean restart.
"""

from __future__ import annotations

from collections.abc import Callable
from functools import partial
from typing import Any

import pytest

from tests.support.sim.admin import run_iterations
from tests.support.sim.internals import is_unavailable, open_transactions
from tests.support.sim.layout import directory_of
from tests.support.sim.node import SimNode
from tests.support.sim.producer import Producer, create_topic, fetch_one, list_offset, read_all
from tests.support.sim.transactions import Caller
from wire.apis import ApiKey
from wire.errors import ErrorCode

OK = ErrorCode.none

over_everything = pytest.mark.parametrize("between", ["nothing", "kill", "restart"])


class Scene:
    """One producer and its broker. `lose` simulates the loss of the connection."""

    def __init__(self, *, v2: bool, between: str) -> None:
        self.world = SimNode()
        create_topic(self.world.client(), "t", 2)
        self.producer = Producer(self.world.client(), "p", v2=v2)
        assert self.producer.init() is OK
        self._between = between

    @property
    def caller(self) -> Caller:
        return Caller.of(self.producer)

    def lose(self) -> None:
        if self._between != "nothing":
            getattr(self.world, self._between)()
        self.producer.client = self.world.client()

    def open_count(self) -> int:
        return len(open_transactions(self.world))

    def committed_offset(self) -> tuple[int, ErrorCode]:
        answer = self.world.client().ask(
            ApiKey.OFFSET_FETCH,
            7,
            group_id="g",
            topics=({"name": "t", "partition_indexes": (0,)},),
            require_stable=True,
        )
        one = answer.topics[0].partitions[0]
        return one.committed_offset, one.error_code


@over_everything
@pytest.mark.parametrize("version", [0, 3, 4, 5])
def test_add_partitions_is_idempotent(version: int, between: str) -> None:
    scene = Scene(v2=False, between=between)
    for _ in range(3):
        assert scene.caller.add_partitions(version, partitions=(0, 1)) is OK
        scene.lose()
    assert scene.open_count() == 1
    assert scene.caller.produce(9, b"a") is OK
    assert scene.caller.commit(3) is OK
    assert read_all(scene.world.client(), "t")[0] == [b"a"]


@over_everything
@pytest.mark.parametrize(("add", "commit"), [(0, 0), (3, 3), (4, 4), (None, 5)])
def test_offset_requests_are_idempotent(add: int | None, commit: int, between: str) -> None:
    scene = Scene(v2=commit == 5, between=between)
    for _ in range(3 if add is not None else 0):
        assert scene.caller.add_offsets(add or 0) is OK
        scene.lose()
    for _ in range(3):
        assert scene.caller.commit_offset(commit, 7) is OK
        scene.lose()
    assert scene.open_count() == 1
    assert scene.committed_offset() == (-1, ErrorCode.unstable_offset_commit)
    assert scene.caller.commit(commit if commit == 5 else 3) is OK
    assert scene.committed_offset() == (7, OK)


@over_everything
@pytest.mark.parametrize("version", [7, 9, 11, 12, 13])
def test_produce_is_idempotent(version: int, between: str) -> None:
    scene = Scene(v2=version >= 12, between=between)
    if version < 12:
        assert scene.caller.add_partitions(3) is OK
    for sequence in range(3):
        first = scene.caller.produce_answer(version, b"%d" % sequence, sequence=sequence)
        for _ in range(2):
            scene.lose()
            again = scene.caller.produce_answer(version, b"%d" % sequence, sequence=sequence)
            assert (again.error_code, again.base_offset) == (OK, first.base_offset) == (OK, sequence)
    assert scene.open_count() == 1
    assert scene.caller.commit(5 if version >= 12 else 3) is OK
    assert read_all(scene.world.client(), "t") == ([b"0", b"1", b"2"], 3)


@over_everything
@pytest.mark.parametrize("commit", [True, False])
@pytest.mark.parametrize("version", [1, 3, 5])
def test_end_txn_is_idempotent(version: int, commit: bool, between: str) -> None:
    """The retry also does not affect the next transaction."""
    scene = Scene(v2=version == 5, between=between)
    scene.producer.send("t", {0: [b"a"]})
    answers = []
    caller = scene.caller
    for _ in range(3):
        answer = caller.end_answer(version, commit=commit)
        assert answer.error_code is OK
        answers.append((getattr(answer, "producer_id", None), getattr(answer, "producer_epoch", None)))
        scene.lose()
        caller = caller.but(client=scene.producer.client)
    assert len(set(answers)) == 1
    if version == 5:
        assert answers[0] == (caller.producer_id, caller.epoch + 1)
        scene.producer.epoch += 1
        scene.producer.sequences.clear()
    scene.producer.send("t", {0: [b"b"]})
    if version == 5:
        assert caller.end_answer(version, commit=commit).error_code is ErrorCode.producer_fenced
    assert scene.open_count() == 1
    assert scene.producer.end() is OK
    assert read_all(scene.world.client(), "t")[0] == ([b"a", b"b"] if commit else [b"b"])


@over_everything
@pytest.mark.parametrize("version", [3, 4, 5, 6])
@pytest.mark.parametrize("opened", [False, True])
def test_init_producer_id_with_identity(opened: bool, version: int, between: str) -> None:
    """KIP-360: a second request with the caller's previous epoch is a retry, and does not bump the epoch again.

    There is only one bump even with an open transaction, because a caller that gives its identity fences no other
    instance.
    """
    scene = Scene(v2=False, between=between)
    if opened:
        scene.producer.send("t", {0: [b"gone"]})
    caller = scene.caller
    expected = (OK, caller.producer_id, caller.epoch + 1)
    for _ in range(3):
        answer = caller.init_answer(version)
        assert (answer.error_code, answer.producer_id, answer.producer_epoch) == expected
        scene.lose()
        caller = caller.but(client=scene.producer.client)
    assert scene.open_count() == 0
    scene.producer.epoch = expected[2]
    scene.producer.sequences.clear()
    scene.producer.send("t", {0: [b"kept"]})
    assert scene.producer.end() is OK
    assert read_all(scene.world.client(), "t")[0] == [b"kept"]


@over_everything
@pytest.mark.parametrize("version", range(7))
def test_init_producer_id_without_identity(version: int, between: str) -> None:
    """Each request counts as a new instance and fences the previous one. The last one holds the id."""
    scene = Scene(v2=True, between=between)
    caller = scene.caller.but(producer_id=-1, epoch=-1)
    for number in range(1, 4):
        answer = caller.init_answer(version)
        assert (answer.error_code, answer.producer_id, answer.producer_epoch) == (
            OK,
            scene.producer.producer_id,
            number,
        )
        scene.lose()
        caller = caller.but(client=scene.producer.client)
    assert scene.caller.produce(12) is ErrorCode.invalid_producer_epoch
    assert scene.caller.but(epoch=3).produce(12) is OK


@pytest.mark.parametrize("opened", [False, True])
def test_concurrent_init_producer_id_requests(opened: bool) -> None:
    """Ten instances are served in order, without CONCURRENT_TRANSACTIONS, and each fences the previous one."""
    scene = Scene(v2=True, between="nothing")
    if opened:
        scene.producer.send("t", {0: [b"gone"]})
    clients = [scene.world.client() for _ in range(10)]
    fields: dict[str, Any] = {
        "transactional_id": "p",
        "transaction_timeout": 60_000,
        "producer_id": -1,
        "producer_epoch": -1,
    }
    asked = [(client, client.send(ApiKey.INIT_PRODUCER_ID, 5, **fields)) for client in clients]
    done: Callable[[], bool] = lambda: all(number in client.answers for client, number in asked)  # noqa: E731
    scene.world.scheduler.run_until(done)
    answers = [client.answers[number] for client, number in asked]
    assert {answer.error_code for answer in answers} == {OK}
    epochs = [answer.producer_epoch for answer in answers]
    first = scene.producer.epoch + (2 if opened else 1)
    assert epochs == list(range(first, first + 10))
    for epoch in epochs[:-1]:
        assert scene.caller.but(epoch=epoch).produce(12) is ErrorCode.invalid_producer_epoch
    assert scene.caller.but(epoch=epochs[-1]).produce(12) is OK


def test_sequences_of_an_aborted_transaction_used_again() -> None:
    """redpanda pull 5026: a client loses a response, aborts, and reuses the sequence numbers for other records.

    Treating the new batch as a duplicate would silently lose it, because the stored batch was aborted.
    """
    scene = Scene(v2=False, between="nothing")
    scene.producer.send("t", {0: [b"aborted"]})
    assert scene.producer.end(commit=False) is OK
    assert scene.caller.add_partitions(3) is OK
    assert scene.caller.produce(9, b"another", sequence=0) is ErrorCode.invalid_producer_id_mapping
    assert scene.caller.produce(11, b"another", sequence=0) is ErrorCode.transaction_abortable
    assert scene.caller.abort(3) is OK
    answer = scene.caller.init_answer(4)
    assert answer.error_code is OK
    scene.producer.epoch = answer.producer_epoch
    scene.producer.sequences.clear()
    scene.producer.send("t", {0: [b"another"]})
    assert scene.producer.end() is OK
    assert read_all(scene.world.client(), "t")[0] == [b"another"]
    assert list_offset(scene.world.client(), "t") == 2


def test_sequences_of_an_aborted_transaction_used_again_for_fewer_records() -> None:
    """librdkafka does this when a crash lost the response to a batch that it then aborted.

    The batch is not a duplicate, but the error must not be fatal: the producer aborts and continues. Committed
    batches keep their sequence numbers.
    """
    scene = Scene(v2=False, between="nothing")
    scene.producer.send("t", {0: [b"a", b"b", b"c"]})
    assert scene.producer.end(commit=False) is OK
    for sequence in range(3):
        assert scene.caller.add_partitions(3) is OK
        code = scene.caller.produce(11, b"another", sequence=sequence)
        assert code is ErrorCode.transaction_abortable, sequence
        assert scene.caller.produce(9, b"another", sequence=sequence) is ErrorCode.invalid_producer_id_mapping
        assert scene.caller.abort(3) is OK
    assert scene.caller.add_partitions(3) is OK
    assert scene.caller.produce(9, b"another", sequence=3) is OK
    assert scene.caller.commit(3) is OK
    assert read_all(scene.world.client(), "t")[0] == [b"another"]
    assert scene.caller.add_partitions(3) is OK
    assert scene.caller.produce(9, b"late", sequence=1) is ErrorCode.out_of_order_sequence_number


@pytest.mark.parametrize("stop", ["kill", "cut_power"])
@pytest.mark.parametrize("v2", [False, True], ids=["v1", "v2"])
def test_commit_that_met_a_failed_flush_succeeds_after_a_crash_only_with_its_records(
    v2: bool, stop: str
) -> None:
    """Crashes at every iteration. The id's state in the PREPARING record must not survive an abort that follows."""
    refused = 0
    for turns in range(24):
        world = SimNode(flush_delay_ms=2.0)
        create_topic(world.client(), "t", 2)
        producer = Producer(world.client(), "p", v2=v2)
        assert producer.init() is OK
        assert producer.send("t", {0: [b"x"]}) == {0: OK}
        world.disk.fail("flush", directory_of(world))
        producer.end_request(commit=True)
        run_iterations(world, turns)
        if stop == "cut_power":
            world.cut_power(keep="all" if turns % 2 else "none")
        else:
            world.kill()
        producer.client = world.client()
        if producer.end(commit=True) is OK:
            assert read_all(world.client(), "t")[0] == [b"x"]
        else:
            # With transactions v1, the error may also mean that the outcome is unknown (T5).
            refused += 1
    # After a kill the page cache still has the records, and the next start flushes them again.
    assert refused or stop == "kill", "otherwise no request is refused and the test proves nothing"


@pytest.mark.parametrize("v2", [False, True], ids=["v1", "v2"])
@pytest.mark.parametrize("call", ["end", "init"])
def test_retry_does_not_succeed_if_the_store_failed_to_record_the_request(call: str, v2: bool) -> None:
    """The id's in-memory state is then ahead of its durable record, and must not make the retry succeed."""
    world = SimNode()
    create_topic(world.client(), "t", 2)
    producer = Producer(world.client(), "p", v2=v2)
    assert producer.init() is OK
    assert producer.send("t", {0: [b"x"]}) == {0: OK}
    world.disk.fail("flush", world.coordinator_log)
    other = Producer(world.client(), "other", v2=v2)
    assert is_unavailable(other.init)
    for _ in range(3):
        caller = Caller.of(producer).but(client=world.client())
        assert is_unavailable(
            partial(caller.commit, 5 if v2 else 3) if call == "end" else partial(caller.init, 4)
        )
    assert not fetch_one(world.client(), "t", 0).records


@pytest.mark.parametrize("version", [1, 7, 9])
def test_no_offset_is_returned_after_the_store_has_failed(version: int) -> None:
    """The offsets of an acknowledged commit may then be missing from memory."""
    world = SimNode()
    create_topic(world.client(), "t", 1)
    world.disk.fail("flush", world.coordinator_log)
    assert is_unavailable(Producer(world.client(), "p").init)
    wanted = ({"name": "t", "partition_indexes": (0,)},)

    def fetch_offsets() -> ErrorCode:
        if version < 8:
            answer = world.client().ask(
                ApiKey.OFFSET_FETCH, version, group_id="g", topics=wanted, require_stable=True
            )
            told = answer if version > 1 else answer.topics[0].partitions[0]
        else:
            answer = world.client().ask(
                ApiKey.OFFSET_FETCH,
                version,
                groups=({"group_id": "g", "topics": wanted, "member_id": None, "member_epoch": -1},),
                require_stable=True,
            )
            told = answer.groups[0]
        assert version == 1 or not told.topics
        return told.error_code

    assert is_unavailable(fetch_offsets)
