"""Splits, merges and seals do not disturb producers or transactions. See docs/design.md, "Splits and merges"."""

from __future__ import annotations

import errno
import random
from collections.abc import Callable, Iterator

import pytest

from broker.config.broker_config import Limits
from tests.support.campaigns import combinations, sized
from tests.support.sim.admin import run_iterations, send
from tests.support.sim.internals import header_count
from tests.support.sim.layout import (
    Change,
    describe_layout,
    directory_of,
    finish_changes,
    replicas,
    segment_paths,
    segments_in_use,
    start_merge,
    start_seal,
    start_split,
    topic_directories,
)
from tests.support.sim.node import SimNode, batch
from tests.support.sim.producer import (
    Producer,
    create_topic,
    fetch_fields,
    list_offset,
    produce_fields,
    read_all,
)
from wire.apis import ApiKey
from wire.errors import ErrorCode

PARTITIONS = 6
both_protocols = pytest.mark.parametrize("v2", [False, True], ids=["v1", "v2"])


def world_with_topic(**config: object) -> SimNode:
    world = SimNode(**config)  # type: ignore[arg-type]
    create_topic(world.client(), "t", PARTITIONS)
    return world


def ranges(world: SimNode) -> list[tuple[int, int]]:
    """Return the spans of the logs that serve the topic."""
    spans = [(log.first, log.last) for log in replicas(world)]
    assert [index for first, last in spans for index in range(first, last + 1)] == list(range(PARTITIONS))
    return spans


def arranged(change: Change) -> tuple[tuple[tuple[int, int], ...], bool]:
    response = change.done()
    return response.ranges, response.changed


def contents(world: SimNode, *, committed: bool = True) -> list[list[bytes]]:
    return [read_all(world.client(), "t", p, committed=committed)[0] for p in range(PARTITIONS)]


def test_split_and_merge_and_read_through_all_generations() -> None:
    world = world_with_topic()
    producer = Producer(world.client(), "p")
    producer.init()
    expected: list[list[bytes]] = [[] for _ in range(PARTITIONS)]

    def write(word: str) -> None:
        for partition in range(PARTITIONS):
            value = f"{word}-{partition}".encode()
            assert producer.send("t", {partition: [value]}) == {partition: ErrorCode.none}
            expected[partition].append(value)
        assert producer.end() is ErrorCode.none

    write("one range")
    assert arranged(start_split(world, 3)) == (((0, 2), (3, 5)), True)
    write("two")
    assert start_split(world, 1, 4, 5).done().ranges == ((0, 0), (1, 2), (3, 3), (4, 4), (5, 5))
    write("five")
    assert start_merge(world, 1, 4).done().ranges == ((0, 0), (1, 4), (5, 5))
    write("three")
    assert start_merge(world, 0, 5).done().ranges == ((0, 5),)
    write("one again")
    assert start_seal(world, 0).done().changed
    write("sealed")
    assert contents(world) == expected
    finish_changes(world)
    states = [segment.state for segment in describe_layout(world).segments]
    assert states == ["SEALED"] * (len(states) - 1) + ["ACTIVE"]
    for ending in ("restart", "kill", "cut_power"):
        getattr(world, ending)()
        assert ranges(world) == [(0, 5)]
        assert contents(world) == expected
        assert segment_paths(world) == segments_in_use(world)
    for partition in range(PARTITIONS):
        for offset in range(6):
            values, position = read_all(world.client(), "t", partition, start=offset)
            assert (values, position) == (expected[partition][offset:], 6)


@pytest.mark.parametrize("commit", [True, False])
@both_protocols
def test_an_open_transaction_passes_through_changes_and_kills(v2: bool, commit: bool) -> None:
    world = world_with_topic()
    producer = Producer(world.client(), "p", v2=v2)
    producer.init()
    written: list[list[bytes]] = [[] for _ in range(PARTITIONS)]

    def write(word: str) -> None:
        for partition in range(PARTITIONS):
            value = f"{word}-{partition}".encode()
            assert producer.send("t", {partition: [value]}) == {partition: ErrorCode.none}
            written[partition].append(value)

    changes: list[Callable[[], Change]] = [
        lambda: start_split(world, 2, 4),
        lambda: start_merge(world, 0, 3),
        lambda: start_seal(world, 1),
        lambda: start_split(world, 1, 5),
        lambda: start_merge(world, 0, 5),
    ]
    for number, change in enumerate(changes):
        write(f"before {number}")
        request = change()
        write(f"during {number}")
        request.done()
        if number % 2:
            world.kill()
            producer.client = world.client()
    write("after")
    assert contents(world, committed=True) == [[]] * PARTITIONS
    assert producer.end(commit=commit) is ErrorCode.none
    expected = written if commit else [[]] * PARTITIONS
    assert contents(world) == expected
    for _ in range(2):
        # No request waits for the flush of aborted records, and the end offset advances once they are durable.
        world.scheduler.advance(5_000)
        assert contents(world) == expected
        for partition in range(PARTITIONS):
            assert list_offset(world.client(), "t", partition) == len(written[partition]), "no holes"
        assert header_count(world) == 0, "settled in every segment, sealed or not"
        world.cut_power(keep="none")


def test_a_commit_over_parents_and_children_costs_one_flush_delay() -> None:
    """The transaction wrote to a parent range and to both children. All three are flushed in parallel (S1)."""
    world = world_with_topic(flush_linger_ms=60_000)
    producer = Producer(world.client(), "p")
    producer.init()
    world.disk.flush_delay_ms = lambda path: 5.0
    producer.send("t", {p: [b"before"] for p in range(PARTITIONS)})
    start_split(world, 3).done()
    producer.send("t", {p: [b"after"] for p in range(PARTITIONS)})
    before_ms = world.scheduler._now_ms
    assert producer.end() is ErrorCode.none
    assert world.scheduler._now_ms - before_ms == pytest.approx(5.0, abs=0.1)
    assert contents(world) == [[b"before", b"after"]] * PARTITIONS


@pytest.mark.parametrize("turn", range(0, 96, 3))
def test_a_producer_that_meets_a_change_is_delayed_and_gets_no_error(turn: int) -> None:
    """The write waits while the parent ends, the children are recorded and created, and elect their leaders."""
    world = world_with_topic(flush_linger_ms=60_000)
    world.disk.flush_delay_ms = lambda path: 5.0
    client = world.client()
    request = start_split(world, 3)
    run_iterations(world, turn)
    sent = []
    for number in range(4):
        data = {0: batch(b"a%d" % number, producer_id=7, epoch=0, sequence=number)}
        data |= {5: batch(b"b%d" % number, producer_id=7, epoch=0, sequence=number)}
        sent.append((client.send(ApiKey.PRODUCE, 9, **produce_fields("t", data)), world.scheduler._now_ms))
        run_iterations(world, 1)
    for number, at_ms in sent:
        world.scheduler.run_until(lambda number=number: number in client.answers)
        results = client.answers[number].responses[0].partition_responses
        assert [one.error_code for one in results] == [ErrorCode.none] * 2
        assert client.answered_at_ms[number] - at_ms <= 14 * 5.0
    request.done()
    assert [read_all(world.client(), "t", p)[0] for p in (0, 5)] == [
        [b"%c%d" % (letter, n) for n in range(4)] for letter in b"ab"
    ]


def test_a_fetch_that_waits_through_a_split_reports_its_last_stable_offset() -> None:
    world = world_with_topic()
    producer = Producer(world.client(), "p")
    producer.init()
    producer.send("t", {0: [b"open"]})
    client = world.client()
    number = client.send(ApiKey.FETCH, 11, **fetch_fields("t", 0, max_wait_ms=500))
    start_split(world, 3).done()
    (answer,) = client.wait(number).responses[0].partitions
    assert (answer.error_code, answer.last_stable_offset, answer.high_watermark) == (ErrorCode.none, 0, 1)


TURNS = 96


@pytest.mark.parametrize("change", ["split", "merge"])
def test_the_power_cut_test_covers_the_whole_change(change: str) -> None:
    world = world_with_topic()
    if change == "merge":
        start_split(world, 2, 3).done()
    producer = Producer(world.client(), "p")
    producer.init()
    producer.send("t", {p: [b"x"] for p in range(PARTITIONS)})
    request = start_split(world, 2, 3) if change == "split" else start_merge(world, 0, 5)
    turns = 0
    while not request.is_answered or not all(log.leads and not log.is_retiring for log in replicas(world)):
        run_iterations(world, 1)
        turns += 1
    assert turns < TURNS - 2


@pytest.mark.parametrize("change", ["split", "merge"])
@pytest.mark.parametrize(
    ("turn", "keep"), combinations(range(0, TURNS, sized(3, soak=1)), ["none", "prefix", "sectors", "all"])
)
def test_a_power_cut_at_any_loop_iteration_leaves_the_old_layout_or_the_new(
    turn: int, change: str, keep: str
) -> None:
    world = world_with_topic()
    producer = Producer(world.client(), "p")
    producer.init()
    if change == "merge":
        start_split(world, 2, 3).done()
    old = ranges(world)
    producer.send("t", {p: [b"committed"] for p in range(PARTITIONS)})
    assert producer.end() is ErrorCode.none
    producer.send("t", {p: [b"open before"] for p in range(PARTITIONS)})
    plain = world.client()
    request = start_split(world, 2, 3) if change == "split" else start_merge(world, 0, 5)
    numbers = []
    for step in range(turn):
        if step % 4 == 1:
            data = {p: batch(b"plain %d" % step) for p in range(PARTITIONS)}
            numbers.append((plain.send(ApiKey.PRODUCE, 9, **produce_fields("t", data)), b"plain %d" % step))
        run_iterations(world, 1)
    answered = request.is_answered
    acknowledged = [value for number, value in numbers if number in plain.answers]
    for number, _ in numbers:
        if number in plain.answers:
            results = plain.answers[number].responses[0].partition_responses
            assert [one.error_code for one in results] == [ErrorCode.none] * PARTITIONS
    world.cut_power(keep=keep)
    finish_changes(world)
    new = [(0, 1), (2, 2), (3, 5)] if change == "split" else [(0, 5)]
    assert ranges(world) in (old, new)
    if answered:
        assert ranges(world) == new
    assert segment_paths(world) == segments_in_use(world), "no orphan file"
    sent = [value for _, value in numbers]
    for values in contents(world):
        assert values[0] == b"committed"
        assert values[1:] == sent[: len(values) - 1], "in order, without duplicates or gaps"
        assert set(acknowledged) <= set(values), "no acknowledged record is lost"
    before = contents(world)
    assert producer_goes_on(world, producer)
    assert contents(world) == [[*values, b"next"] for values in before]
    world.cut_power(keep="none")
    assert contents(world) == [[*values, b"next"] for values in before]


def producer_goes_on(world: SimNode, producer: Producer) -> bool:
    producer.client = world.client()
    producer.init()
    sent = producer.send("t", {p: [b"next"] for p in range(PARTITIONS)})
    return set(sent.values()) == {ErrorCode.none} and producer.end() is ErrorCode.none


def test_two_identical_requests_make_one_change() -> None:
    world = world_with_topic()
    first, second, third = start_split(world, 3), start_split(world, 3), start_split(world, 1, 3)
    assert arranged(first) == (((0, 2), (3, 5)), True)
    assert arranged(second) == (((0, 2), (3, 5)), False)
    assert arranged(third) == (((0, 0), (1, 2), (3, 5)), True)
    assert start_merge(world, 0, 2).done().changed
    assert not start_merge(world, 0, 2).done().changed
    finish_changes(world)
    assert segment_paths(world) == segments_in_use(world)


@pytest.mark.parametrize("turn", range(0, 34, 3))
def test_deleting_the_topic_ends_a_change_of_its_ranges(turn: int) -> None:
    world = world_with_topic()
    create_topic(world.client(), "other")
    producer = Producer(world.client(), "p")
    producer.init()
    producer.send("t", {p: [b"x"] for p in range(PARTITIONS)})
    producer.send("other", {0: [b"y"]})
    request = start_split(world, 3)
    run_iterations(world, turn)
    assert producer.send("t", {0: [b"z"]}) == {0: ErrorCode.none}
    answer = world.client().ask(
        ApiKey.DELETE_TOPICS, 6, topics=({"name": "t", "topic_id": None},), timeout=30_000
    )
    assert answer.responses[0].error_code is ErrorCode.none
    assert request.wait().error_code in (ErrorCode.none, ErrorCode.unknown_topic_or_partition)
    assert producer.end() is ErrorCode.none
    world.scheduler.advance(5_000)
    assert topic_directories(world) == [directory_of(world, "other")]
    assert read_all(world.client(), "other")[0] == [b"y"]
    world.kill()
    assert len(world.node.topics) == 1


def test_impossible_changes_are_refused() -> None:
    world = world_with_topic(limits=Limits(ranges_per_topic=3))

    def refusal(change: Change) -> ErrorCode:
        return change.wait().error_code

    assert refusal(start_split(world, 6)) is ErrorCode.invalid_partitions
    assert not start_split(world, 0).done().changed
    assert refusal(start_split(world, 1, 2, 3)) is ErrorCode.policy_violation
    start_split(world, 1, 2).done()
    assert refusal(start_merge(world, 0, 4)) is ErrorCode.invalid_partitions
    assert refusal(start_merge(world, 2, 1)) is ErrorCode.invalid_partitions
    assert refusal(start_seal(world, 9)) is ErrorCode.unknown_topic_or_partition
    assert ranges(world) == [(0, 0), (1, 1), (2, 5)]


@pytest.mark.parametrize("operation", ["create", "allocate", "link"])
def test_a_split_that_meets_a_full_disk_finishes_when_there_is_room(operation: str) -> None:
    world = world_with_topic()
    send(world.client(), "t", {p: [b"before"] for p in range(PARTITIONS)})
    world.disk.fail(operation, ".seg", error=errno.ENOSPC, times=2)
    start_split(world, 3).done()
    finish_changes(world)
    assert not world.failures
    assert ranges(world) == [(0, 2), (3, 5)]
    assert producer_goes_on(world, Producer(world.client(), "p"))
    assert contents(world) == [[b"before", b"next"]] * PARTITIONS


def test_no_child_takes_writes_after_a_failed_flush_of_its_parent() -> None:
    """The children's entries would come after entries of the parent that may be lost (T4)."""
    world = world_with_topic(flush_linger_ms=60_000)
    parent = replicas(world)[0].active.path
    world.disk.flush_delay_ms = lambda path: 50.0 if path == parent else 1.0
    world.disk.fail("flush", parent)
    client = world.client()
    numbers = [client.send(ApiKey.PRODUCE, 9, **produce_fields("t", {0: batch(b"lost")}))]
    for at in (3, 2, 1):
        start_split(world, at)
        world.scheduler.advance(20)
        numbers.append(
            client.send(ApiKey.PRODUCE, 9, **produce_fields("t", {0: batch(b"a"), 5: batch(b"b")}))
        )
    codes = [
        one.error_code for number in numbers for one in client.wait(number).responses[0].partition_responses
    ]
    assert ErrorCode.none not in codes, "nothing counts before what precedes it"
    world.cut_power(keep="none")
    finish_changes(world)
    assert producer_goes_on(world, Producer(world.client(), "p"))
    assert contents(world) == [[b"next"]] * PARTITIONS


def changes(world: SimNode, rng: random.Random) -> Iterator[Change]:
    """Random changes, one after another."""
    while True:
        now = describe_layout(world).ranges
        choice = rng.random()
        if choice < 0.45:
            yield start_split(world, *rng.sample(range(PARTITIONS), rng.choice((1, 1, 2))))
        elif choice < 0.8 and len(now) > 1:
            start = rng.randrange(len(now) - 1)
            end = rng.randrange(start + 1, len(now))
            yield start_merge(world, now[start][0], now[end][1])
        else:
            yield start_seal(world, rng.randrange(PARTITIONS))


@pytest.mark.parametrize("seed", range(sized(4, soak=12)))
def test_two_hundred_random_changes_under_load_with_crashes(seed: int) -> None:
    rng = random.Random(seed)
    world = world_with_topic(seed=seed, flush_delay_ms=rng.choice((0.1, 2.0)))
    producers = [Producer(world.client(), f"p{n}", v2=bool(n % 2)) for n in range(3)]
    expected: list[list[bytes]] = [[] for _ in range(PARTITIONS)]
    for producer in producers:
        producer.init()
    step = 0
    for _ in range(5):
        stream = changes(world, rng)
        for _ in range(8):
            request = next(stream)
            written: list[tuple[int, bytes]] = []
            producer = producers[rng.randrange(3)]
            for _ in range(rng.randrange(1, 5)):
                step += 1
                partition, value = rng.randrange(PARTITIONS), b"%d" % step
                assert producer.send("t", {partition: [value]}) == {partition: ErrorCode.none}
                written.append((partition, value))
                run_iterations(world, rng.randrange(6))
            commit = rng.random() < 0.7
            assert producer.end(commit=commit) is ErrorCode.none
            if commit:
                for partition, value in written:
                    expected[partition].append(value)
            if rng.random() < 0.7:
                # A merge is refused if an earlier change, which was not awaited, has removed one of its boundaries.
                assert request.wait().error_code in (ErrorCode.none, ErrorCode.invalid_partitions)
        assert contents(world) == expected
        ending = rng.choice(("kill", "cut_power", "restart"))
        getattr(world, ending)()
        finish_changes(world)
        ranges(world)
        assert segment_paths(world) == segments_in_use(world)
        assert contents(world) == expected
        for producer in producers:
            producer.client = world.client()
            if rng.random() < 0.5 or ending == "cut_power":
                producer.init()
