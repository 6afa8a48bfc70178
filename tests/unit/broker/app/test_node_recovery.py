"""What producers and consumers see after a kill, a power cut or a clean restart of a node (D2, T3-T5, T8).

See docs/design.md, "Recovery".
"""

from __future__ import annotations

import pytest

from broker.app.cluster_node import ClusterNode
from tests.support.campaigns import combinations
from tests.support.sim.admin import send
from tests.support.sim.groups import Member
from tests.support.sim.internals import header_count, open_transactions
from tests.support.sim.layout import directory_of, topic_directories
from tests.support.sim.node import SimNode, batch
from tests.support.sim.producer import Producer, create_topic, list_offset, produce_fields, read_all
from wire.apis import ApiKey
from wire.errors import ErrorCode

both_protocols = pytest.mark.parametrize("v2", [False, True], ids=["v1", "v2"])


def world_with_topic(**config: object) -> SimNode:
    world = SimNode(**config)  # type: ignore[arg-type]
    create_topic(world.client(), "t", 2)
    return world


def reconnect(world: SimNode, producer: Producer) -> None:
    producer.client = world.client()


@both_protocols
@pytest.mark.parametrize("ending", ["kill", "restart"])
def test_open_transaction_survives_a_kill_and_a_clean_restart(v2: bool, ending: str) -> None:
    world = world_with_topic()
    producer = Producer(world.client(), "p", v2=v2)
    producer.init()
    producer.send("t", {0: [b"a"]})
    getattr(world, ending)()
    assert open_transactions(world) == ["p"]
    reconnect(world, producer)
    assert producer.send("t", {0: [b"b"], 1: [b"c"]}) == {0: ErrorCode.none, 1: ErrorCode.none}
    assert list_offset(world.client(), "t") == 0
    assert producer.end() is ErrorCode.none
    assert read_all(world.client(), "t", 0)[0] == [b"a", b"b"]
    assert read_all(world.client(), "t", 1)[0] == [b"c"]


@both_protocols
@pytest.mark.parametrize("keep", ["none", "all", "prefix", "sectors"])
def test_after_a_power_cut_an_open_transaction_can_only_abort(v2: bool, keep: str) -> None:
    world = world_with_topic(flush_linger_ms=60_000)
    producer = Producer(world.client(), "p", v2=v2)
    producer.init()
    producer.send("t", {0: [b"a"]})
    world.cut_power(keep=keep)
    reconnect(world, producer)
    if v2:
        assert producer.send("t", {1: [b"b"]}) == {1: ErrorCode.invalid_producer_epoch}
    else:
        assert producer.add("t", [1]) is ErrorCode.invalid_producer_id_mapping
        assert producer.send("t", {0: [b"b"]}, add=False) == {0: ErrorCode.transaction_abortable}
    assert producer.end(commit=True) is not ErrorCode.none, "commit never answers success"
    assert producer.end(commit=False) is ErrorCode.none, "abort lets the client go on"
    producer.init()
    assert producer.send("t", {0: [b"c"]}) == {0: ErrorCode.none}
    assert producer.end() is ErrorCode.none
    assert read_all(world.client(), "t", 0)[0] == [b"c"]


@both_protocols
@pytest.mark.parametrize("keep", ["none", "prefix", "all"])
def test_an_acknowledged_commit_survives_a_power_cut(v2: bool, keep: str) -> None:
    world = world_with_topic(flush_linger_ms=60_000)
    producer = Producer(world.client(), "p", v2=v2)
    producer.init()
    producer.send("t", {0: [b"a"], 1: [b"b"]})
    assert producer.end() is ErrorCode.none
    world.cut_power(keep=keep)
    assert read_all(world.client(), "t", 0)[0] == [b"a"]
    assert read_all(world.client(), "t", 1)[0] == [b"b"]


@both_protocols
def test_retried_end_txn_gets_the_recorded_outcome_after_a_restart(v2: bool) -> None:
    world = world_with_topic()
    producer = Producer(world.client(), "p", v2=v2)
    producer.init()
    producer.send("t", {0: [b"a"]})
    identity = producer.producer_id, producer.epoch
    assert producer.end() is ErrorCode.none
    after = producer.producer_id, producer.epoch
    for ending in ("", "kill", "restart"):
        if ending:
            getattr(world, ending)()
            reconnect(world, producer)
        producer.producer_id, producer.epoch = identity
        assert producer.end() is ErrorCode.none
        assert (producer.producer_id, producer.epoch) == after
        producer.producer_id, producer.epoch = identity
        assert producer.end(commit=False) is not ErrorCode.none, "the opposite is an error (T5)"
    assert read_all(world.client(), "t", 0)[0] == [b"a"]


@pytest.mark.parametrize(("cut_at", "keep"), combinations(range(12), ["none", "prefix", "sectors", "all"]))
@both_protocols
def test_interrupted_commit_is_atomic_and_its_outcome_is_final(v2: bool, cut_at: int, keep: str) -> None:
    """Cuts the power at each event-loop iteration of an EndTxn. A retry never gets the opposite outcome."""
    world = world_with_topic(flush_linger_ms=60_000)
    client = world.client()
    producer = Producer(client, "p", v2=v2)
    producer.init()
    producer.send("t", {0: [b"a"], 1: [b"b"]})
    number = producer.end_request(True)
    for _ in range(cut_at):
        if not world.scheduler.run_iteration():
            due = world.scheduler._next_due()
            if due is None:
                break
            world.scheduler._now_ms = due
    acknowledged = number in client.answers
    world.cut_power(keep=keep)
    seen = [read_all(world.client(), "t", p)[0] for p in (0, 1)]
    assert seen in ([[b"a"], [b"b"]], [[], []]), "atomic"
    if acknowledged:
        assert seen == [[b"a"], [b"b"]]
    for partition in (0, 1):
        assert read_all(world.client(), "t", partition)[1] == list_offset(
            world.client(), "t", partition, committed=False
        )
    world.cut_power(keep=keep)
    assert [read_all(world.client(), "t", p)[0] for p in (0, 1)] == seen, "a verdict never changes (T4)"
    reconnect(world, producer)
    again = producer.end()
    if again is ErrorCode.none:
        assert seen == [[b"a"], [b"b"]]
    elif again in (ErrorCode.transaction_abortable, ErrorCode.invalid_producer_id_mapping):
        assert seen == [[], []], "a transaction that must abort has not been committed"
        assert producer.end(commit=False) is ErrorCode.none
    else:
        assert again in (ErrorCode.producer_fenced, ErrorCode.invalid_txn_state), again
    assert [read_all(world.client(), "t", p)[0] for p in (0, 1)] == seen


@pytest.mark.parametrize("keep", ["none", "prefix", "all"])
@pytest.mark.parametrize("trace", ["flushed", "a write", "none"])
def test_ambiguous_end_txn_after_a_power_cut(trace: str, keep: str) -> None:
    """Transactions v1: a commit is followed by a transaction that a power cut loses.

    The client can continue if some of that transaction survived, or if it writes again. Otherwise its EndTxn gets a
    fatal error, because it could be a retry of the commit.
    """
    world = world_with_topic(flush_linger_ms=60_000, durable_transaction_threshold_ms=600_000)
    producer = Producer(world.client(), "p", v2=False, timeout_ms=600_000)
    producer.init()
    producer.send("t", {0: [b"a"]})
    assert producer.end() is ErrorCode.none
    producer.send("t", {0: [b"lost"]})
    if trace == "flushed":
        world.scheduler.advance(61_000)
    # A prefix of the shard's log might or might not have the transaction.
    of_topic, of_others = directory_of(world, "t"), "none" if keep == "prefix" else keep
    world.cut_power(keep=lambda path: keep if path.startswith(of_topic) else of_others)
    reconnect(world, producer)
    if trace == "a write":
        assert producer.add("t", [0]) is ErrorCode.invalid_producer_id_mapping
    if trace == "none" and keep != "all":
        for commit in (True, False):
            assert producer.end(commit=commit) is ErrorCode.producer_fenced
        producer.init()
    else:
        assert producer.end() is ErrorCode.invalid_producer_id_mapping
        assert producer.end(commit=False) is ErrorCode.none
    assert producer.send("t", {0: [b"b"]}) == {0: ErrorCode.none}, "its sequence may continue after a gap"
    assert producer.end() is ErrorCode.none
    assert read_all(world.client(), "t", 0)[0] == [b"a", b"b"]


def test_aborted_records_stay_hidden_after_resolution_and_restarts() -> None:
    world = world_with_topic()
    producer = Producer(world.client(), "p")
    producer.init()
    for number in range(30):
        producer.send("t", {0: [b"%d" % number]})
        producer.end(commit=number % 3 == 0)
    expected = [b"%d" % number for number in range(0, 30, 3)]
    assert read_all(world.client(), "t")[0] == expected
    world.scheduler.advance(5_000)
    assert header_count(world) == 0, "settled headers are collected"
    assert read_all(world.client(), "t")[0] == expected
    for ending in ("kill", "cut_power", "restart"):
        getattr(world, ending)()
        assert read_all(world.client(), "t")[0] == expected, ending


def test_an_abort_around_an_open_transaction_hides_only_its_own_records() -> None:
    """An aborted transaction that spans the LSO is resolved while the other one stays open (T8)."""
    world = world_with_topic()
    outer, inner = Producer(world.client(), "outer"), Producer(world.client(), "inner")
    outer.init()
    inner.init()
    inner.send("t", {0: [b"aborted-1"]})
    outer.send("t", {0: [b"outer"]})
    inner.send("t", {0: [b"aborted-2"]})
    inner.end(commit=False)
    world.scheduler.advance(5_000)
    assert list_offset(world.client(), "t") == 1
    assert header_count(world) == 1
    world.kill()
    reconnect(world, outer)
    assert outer.end() is ErrorCode.none
    world.scheduler.advance(5_000)
    assert header_count(world) == 0
    for ending in ("kill", "cut_power"):
        getattr(world, ending)()
        assert read_all(world.client(), "t")[0] == [b"outer"]


def test_batches_without_a_transaction_header_are_aborted() -> None:
    """The data was flushed but the header was not, so the transaction never committed (T3)."""
    world = world_with_topic(flush_linger_ms=60_000)
    plain, producer = world.client(), Producer(world.client(), "p")
    producer.init()
    producer.send("t", {0: [b"lost"]})
    # A non-transactional record forces a flush of the range, while the metadata log stays unflushed.
    plain.ask(ApiKey.PRODUCE, 9, **produce_fields("t", {0: batch(b"plain")}))
    world.cut_power(keep="none")
    assert read_all(world.client(), "t") == ([b"plain"], 2)
    world.scheduler.advance(70_000)
    world.cut_power(keep="none")
    assert read_all(world.client(), "t") == ([b"plain"], 2)


@pytest.mark.parametrize("stop", ["kill", "cut_power"])
def test_batches_left_by_an_earlier_power_cut_do_not_affect_a_later_end_txn(stop: str) -> None:
    """Transactions v1: a power cut leaves batches whose transaction has no record.

    Their producer has ended that transaction and committed another since. A retry of the commit must not be told to
    abort (T5).
    """
    world = world_with_topic(flush_linger_ms=60_000)
    plain, producer = world.client(), Producer(world.client(), "p", v2=False)
    producer.init()
    producer.send("t", {0: [b"lost"]})
    plain.ask(ApiKey.PRODUCE, 9, **produce_fields("t", {0: batch(b"plain")}))
    world.cut_power(keep="none")
    reconnect(world, producer)
    assert producer.end() is ErrorCode.invalid_producer_id_mapping
    assert producer.end(commit=False) is ErrorCode.none
    assert producer.send("t", {0: [b"kept"]}) == {0: ErrorCode.none}
    assert producer.end() is ErrorCode.none
    world.cut_power(keep="none") if stop == "cut_power" else world.kill()
    reconnect(world, producer)
    # After a power cut, a retry cannot be told from the next EndTxn. A kill loses nothing.
    error = ErrorCode.producer_fenced if stop == "cut_power" else ErrorCode.none
    assert producer.end() is error
    assert producer.end(commit=False) is (error or ErrorCode.invalid_txn_state)
    assert read_all(world.client(), "t")[0] == [b"plain", b"kept"]


def test_timeouts_abort_and_fence() -> None:
    world = world_with_topic()
    producer = Producer(world.client(), "p", timeout_ms=2_000)
    producer.init()
    producer.send("t", {0: [b"a"]})
    world.scheduler.advance(1_900)
    assert list_offset(world.client(), "t") == 0
    world.scheduler.advance(300)
    assert list_offset(world.client(), "t") == 1
    assert producer.send("t", {0: [b"b"]}) == {0: ErrorCode.invalid_producer_epoch}
    assert producer.end() is ErrorCode.producer_fenced, "a commit after the timeout (KAFKA-20785)"
    assert producer.end(commit=False) is ErrorCode.none, (
        "an abort gets the bumped epoch, and the producer goes on"
    )
    assert producer.send("t", {0: [b"c"]}) == {0: ErrorCode.none}
    assert producer.end() is ErrorCode.none
    assert read_all(world.client(), "t")[0] == [b"c"]


def test_deadline_survives_a_kill() -> None:
    world = world_with_topic()
    producer = Producer(world.client(), "p", timeout_ms=2_000)
    producer.init()
    producer.send("t", {0: [b"a"]})
    world.kill()
    assert open_transactions(world) == ["p"]
    world.scheduler.advance(2_500)
    assert read_all(world.client(), "t") == ([], 1)


@both_protocols
def test_offsets_in_a_transaction_follow_its_outcome(v2: bool) -> None:
    world = world_with_topic()
    producer = Producer(world.client(), "p", v2=v2)
    producer.init()

    def committed(*, stable: bool = False) -> tuple[int, ErrorCode]:
        answer = world.client().ask(
            ApiKey.OFFSET_FETCH,
            7,
            group_id="g",
            topics=({"name": "t", "partition_indexes": (1,)},),
            require_stable=stable,
        )
        one = answer.topics[0].partitions[0]
        return one.committed_offset, one.error_code

    for outcome, offset in ((True, 3), (False, 7), (True, 9)):
        before = committed()[0]
        producer.send("t", {0: [b"x"]})
        assert producer.commit_offsets("g", {("t", 1): offset}) is ErrorCode.none
        assert committed() == (before, ErrorCode.none)
        assert committed(stable=True) == (-1, ErrorCode.unstable_offset_commit)
        world.kill()
        reconnect(world, producer)
        assert committed(stable=True) == (-1, ErrorCode.unstable_offset_commit), "pending over a kill"
        assert producer.end(commit=outcome) is ErrorCode.none
        assert committed(stable=True) == (offset if outcome else before, ErrorCode.none)
    world.cut_power()
    assert committed(stable=True) == (9, ErrorCode.none)


def test_group_member_gets_an_error_that_all_clients_recover_from_after_a_power_cut() -> None:
    """Kafka Streams 4.3 treats TRANSACTION_ABORTABLE as fatal. Offset commits without a member still get that
    error.
    """
    world = world_with_topic(flush_linger_ms=60_000)
    producer, member = Producer(world.client(), "p"), Member(world.client(), "g", "t").settle()
    producer.init()
    assert producer.commit_offsets("g", {("t", 0): 1}, member) is ErrorCode.none
    world.cut_power()
    reconnect(world, producer)
    member = Member(world.client(), "g", "t").settle()
    assert producer.commit_offsets("g", {("t", 0): 2}, member) is ErrorCode.illegal_generation
    assert producer.commit_offsets("other", {("t", 0): 2}) is ErrorCode.transaction_abortable
    assert producer.end(commit=False) is ErrorCode.none
    assert producer.commit_offsets("g", {("t", 0): 3}, member) is ErrorCode.none
    assert producer.end() is ErrorCode.none


def test_init_producer_id_aborts_the_open_transaction() -> None:
    world = world_with_topic()
    old, new = Producer(world.client(), "p"), Producer(world.client(), "p")
    old.init()
    old.send("t", {0: [b"old"]})
    assert new.init() is ErrorCode.none
    assert new.epoch == old.epoch + 2
    assert old.send("t", {0: [b"zombie"]}) == {0: ErrorCode.invalid_producer_epoch}
    identity = old.producer_id, old.epoch
    for commit in (True, False):
        assert old.end(commit=commit) is ErrorCode.producer_fenced
        assert (old.producer_id, old.epoch) == identity, "never the identity of its successor"
    new.send("t", {0: [b"new"]})
    assert new.end() is ErrorCode.none
    assert read_all(world.client(), "t")[0] == [b"new"]


def test_deleting_a_topic_lets_its_open_transaction_commit() -> None:
    world = world_with_topic()
    create_topic(world.client(), "gone")
    producer = Producer(world.client(), "p")
    producer.init()
    producer.send("gone", {0: [b"x"]})
    producer.send("t", {0: [b"y"]})
    answer = world.client().ask(
        ApiKey.DELETE_TOPICS, 6, topics=({"name": "gone", "topic_id": None},), timeout=30_000
    )
    assert answer.responses[0].error_code is ErrorCode.none
    assert producer.end() is ErrorCode.none
    world.scheduler.advance(5_000)
    assert topic_directories(world) == [directory_of(world)]
    world.kill()
    assert read_all(world.client(), "t")[0] == [b"y"]
    assert len(world.node.topics) == 1


def test_a_broker_starts_on_a_disk_whose_flushes_take_longer_than_an_election_timeout() -> None:
    world = world_with_topic()
    send(world.client(), "t", {0: [b"a"]})
    world.disk.flush_delay_ms = 3_000.0
    world.cut_power()
    assert read_all(world.client(), "t")[0] == [b"a"]


def test_foreign_data_directory_is_rejected() -> None:
    from broker.metadata.data_directory import ForeignDataDirectory, claim
    from tests.support.sim.disk import SimDisk

    disk = SimDisk()
    disk.replace("SEALOG", b"sealog format 99\n")
    with pytest.raises(ForeignDataDirectory, match="99"):
        claim(disk, 1)
    stranger = SimDisk()
    stranger.replace("precious.txt", b"x")
    with pytest.raises(ForeignDataDirectory, match="precious"):
        claim(stranger, 1)


def test_a_start_on_a_slow_disk_waits_for_events_instead_of_polling(monkeypatch: pytest.MonkeyPatch) -> None:
    world = SimNode(flush_delay_ms=200)
    create_topic(world.client(), "t")
    producer = Producer(world.client(), "x")
    assert producer.init() is ErrorCode.none
    assert producer.send("t", {0: [b"open"]}) == {0: ErrorCode.none}
    checks: list[None] = []
    has_started = ClusterNode.has_started.fget
    monkeypatch.setattr(
        ClusterNode, "has_started", property(lambda node: checks.append(None) or has_started(node))
    )
    began_ms = world.scheduler.now_ms()
    world.cut_power()
    assert world.scheduler.now_ms() - began_ms > 400
    assert len(checks) < 30
