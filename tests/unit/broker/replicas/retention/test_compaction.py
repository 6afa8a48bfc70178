"""cleanup.policy=compact keeps each key's last value at its offset, and no crash loses or restores a record."""

from __future__ import annotations

import errno
import random
from collections.abc import Mapping

import pytest

from broker.config.broker_config import Limits
from storage.segment.format import segment_name
from tests.support.campaigns import combinations, sized
from tests.support.sim.admin import run_iterations
from tests.support.sim.layout import (
    replicas,
    seal,
    segment_paths,
    segments_in_use,
    start_merge,
    start_seal,
    start_split,
)
from tests.support.sim.node import SimClient, SimNode
from tests.support.sim.producer import (
    Producer,
    batches,
    create_topic,
    fetch_one,
    list_offset,
    produce_fields,
    read_all,
)
from wire.apis import ApiKey
from wire.errors import ErrorCode
from wire.records.batch import TRANSACTIONAL_BIT, parse_header
from wire.records.encoding import Record, build_batch, iterate_records

COMPACT = {"cleanup.policy": "compact", "min.cleanable.dirty.ratio": "0.01"}


def world_with_topic(partitions: int = 2, configs: Mapping[str, str] = COMPACT, **config: object) -> SimNode:
    world = SimNode(compaction_interval_ms=1_000, **config)  # type: ignore[arg-type]
    create_topic(world.client(), "t", partitions, **configs)
    return world


def keyed(
    world: SimNode,
    *pairs: tuple[bytes | None, bytes | None],
    producer: Producer | None = None,
    partition: int = 0,
) -> bytes:
    records = [Record(key, value, timestamp=world.scheduler.now_ms()) for key, value in pairs]
    if producer is None:
        return build_batch(records)
    sequence = producer.sequences.get(("t", partition), 0)
    producer.sequences["t", partition] = sequence + len(records)
    return build_batch(
        records,
        producer_id=producer.producer_id,
        producer_epoch=producer.epoch,
        base_sequence=sequence,
        attributes=TRANSACTIONAL_BIT,
    )


def write(
    world: SimNode,
    *pairs: tuple[bytes | None, bytes | None],
    partition: int = 0,
    producer: Producer | None = None,
) -> ErrorCode:
    data = {partition: keyed(world, *pairs, producer=producer, partition=partition)}
    answer = world.client().ask(
        ApiKey.PRODUCE, 12, **produce_fields("t", data, transactional_id=producer.name if producer else None)
    )
    code: ErrorCode = answer.responses[0].partition_responses[0].error_code
    return code


def read(
    client: SimClient, partition: int = 0, start: int = 0
) -> dict[int, tuple[bytes | None, bytes | None]]:
    """Read to the reported end offset, and return {offset: (key, value)}."""
    found: dict[int, tuple[bytes | None, bytes | None]] = {}
    position, end = start, list_offset(client, "t", partition)
    while position < end:
        one = fetch_one(client, "t", position, partition, max_bytes=200)
        assert one.error_code is ErrorCode.none
        assert one.records, f"a reader is stuck at {position} of {end}"
        for data in batches(one.records):
            header = parse_header(data)
            assert header.last_offset >= position
            if not header.is_control:
                for record in iterate_records(data, verify_crc=True):
                    if record.offset >= position:
                        found[record.offset] = (record.key, record.value)
            position = header.last_offset + 1
    return found


def compacted(world: SimNode) -> None:
    world.scheduler.advance(3_000)


def generations(world: SimNode) -> list[int]:
    return [segment.header.generation for segment in replicas(world)[0].segments]


@pytest.mark.parametrize("ending", ["nothing", "kill", "cut_power", "restart"])
def test_the_last_value_of_each_key_stays_at_its_offset(ending: str) -> None:
    world = world_with_topic()
    write(world, (b"a", b"1"), (b"b", b"1"), (b"c", b"1"))
    write(world, (b"a", b"2"), (b"b", b"2"))
    write(world, (b"x", b"other"), partition=1)
    seal(world)
    write(world, (b"a", b"3"))
    seal(world)
    write(world, (b"c", b"not sealed yet"))
    before = read(world.client())
    compacted(world)
    expected = {2: (b"c", b"1"), 4: (b"b", b"2"), 5: (b"a", b"3"), 6: (b"c", b"not sealed yet")}
    assert before.keys() == set(range(7))
    assert len(segment_paths(world)) == 3
    assert generations(world) == [1, 0, 0], "the second segment had nothing to remove"
    if ending != "nothing":
        getattr(world, ending)()
    assert read(world.client()) == expected
    assert read(world.client(), 1) == {0: (b"x", b"other")}
    for start in range(7):
        assert read(world.client(), 0, start) == {o: kv for o, kv in expected.items() if o >= start}
    assert len(segment_paths(world)) == 3
    # The second compaction builds its key map from new records only, and rewrites the old segments again.
    seal(world)
    compacted(world)
    assert read(world.client()) == {o: kv for o, kv in expected.items() if o != 2}
    assert generations(world) == [2, 0, 0, 0]


def test_readers_get_past_a_segment_whose_last_record_was_removed() -> None:
    world = world_with_topic()
    data = build_batch([Record(b"a", b"1", timestamp=world.scheduler.now_ms())], compression=4)
    world.client().ask(ApiKey.PRODUCE, 9, **produce_fields("t", {0: data}))
    seal(world)
    write(world, (b"a", b"2"))
    seal(world)
    compacted(world)
    assert read(world.client()) == {1: (b"a", b"2")}
    fetched = [parse_header(data) for data in batches(fetch_one(world.client(), "t", 0).records)]
    assert [(one.base_offset, one.record_count) for one in fetched] == [(1, 1)], "the empty batch is not sent"
    assert list_offset(world.client(), "t", at=-2) == 0


def test_tombstones_are_removed_after_delete_retention_ms() -> None:
    world = world_with_topic(configs={**COMPACT, "delete.retention.ms": "60000"})
    write(world, (b"a", b"1"))
    write(world, (b"a", None), (b"b", b"1"))
    seal(world)
    compacted(world)
    assert read(world.client()) == {1: (b"a", None), 2: (b"b", b"1")}
    world.scheduler.advance(50_000)
    assert read(world.client()) == {1: (b"a", None), 2: (b"b", b"1")}, "slow readers must still see it"
    world.scheduler.advance(20_000)
    assert read(world.client()) == {2: (b"b", b"1")}


def test_aborted_records_are_removed_and_never_hide_an_older_value() -> None:
    world = world_with_topic()
    producer = Producer(world.client(), "p")
    producer.init()
    write(world, (b"a", b"committed"), producer=producer)
    assert producer.end() is ErrorCode.none
    write(world, (b"a", b"aborted"), (b"b", b"aborted"), producer=producer)
    assert producer.end(commit=False) is ErrorCode.none
    world.scheduler.advance(1_000)
    seal(world)
    compacted(world)
    assert read(world.client()) == {0: (b"a", b"committed")}
    assert read_all(world.client(), "t", committed=False) == ([b"committed"], 3)
    for ending in ("kill", "cut_power"):
        getattr(world, ending)()
        assert read(world.client()) == {0: (b"a", b"committed")}
        assert list_offset(world.client(), "t") == 3


def test_undecided_records_are_not_removed() -> None:
    world = world_with_topic()
    producer = Producer(world.client(), "p", timeout_ms=600_000)
    producer.init()
    write(world, (b"a", b"1"))
    write(world, (b"a", b"undecided"), producer=producer)
    seal(world)
    write(world, (b"a", b"3"))
    seal(world)
    compacted(world)
    assert generations(world) == [0, 0, 0]
    producer.end()
    world.scheduler.advance(2_000)
    compacted(world)
    assert read(world.client()) == {2: (b"a", b"3")}
    # The header of a transaction that also wrote elsewhere may still exist. Its offsets are resolved, not lost.
    world.kill()
    assert read(world.client()) == {2: (b"a", b"3")}


def test_a_transaction_over_a_compacted_and_an_active_segment_survives_a_kill() -> None:
    world = world_with_topic()
    producer = Producer(world.client(), "p", timeout_ms=600_000)
    blocker = Producer(world.client(), "q", timeout_ms=600_000)
    producer.init()
    blocker.init()
    write(world, (b"a", b"1"), producer=producer)
    write(world, (b"k", b"1"))
    seal(world)
    write(world, (b"a", b"3"))
    seal(world)
    # An earlier record of another transaction in that partition stays undecided.
    write(world, (b"z", b"open"), producer=blocker, partition=1)
    write(world, (b"a", b"2"), producer=producer, partition=1)
    assert producer.end() is ErrorCode.none
    world.scheduler.advance(5_000)
    assert generations(world) == [1, 0, 0]
    for ending in ("kill", "restart"):
        getattr(world, ending)()
        assert read(world.client()) == {1: (b"k", b"1"), 2: (b"a", b"3")}
        world.scheduler.advance(5_000)


def test_a_record_without_a_key_is_refused() -> None:
    world = world_with_topic()
    assert write(world, (b"a", b"1"), (None, b"2")) is ErrorCode.invalid_record
    assert write(world, (b"a", b"1")) is ErrorCode.none
    assert read(world.client()) == {0: (b"a", b"1")}


def test_the_producers_of_a_compacted_segment_are_remembered() -> None:
    world = world_with_topic()
    producer = Producer(world.client(), "p")
    producer.init()
    data = keyed(world, (b"a", b"1"), producer=producer)
    for _ in range(2):
        answer = world.client().ask(
            ApiKey.PRODUCE, 12, **produce_fields("t", {0: data}, transactional_id="p")
        )
        assert answer.responses[0].partition_responses[0].base_offset == 0
    producer.end()
    write(world, (b"a", b"2"))
    seal(world)
    compacted(world)
    world.cut_power(keep="none")
    assert read(world.client()) == {1: (b"a", b"2")}
    topic = world.node.topics.get("t")
    assert topic is not None
    assert producer.producer_id in {state[0] for state in topic.partitions[0].producers.snapshot()}


def test_the_key_map_respects_its_limit() -> None:
    world = world_with_topic(limits=Limits(compaction_keys=3))
    for number in range(4):
        write(world, *[(b"%d" % key, b"%d" % number) for key in range(4)])
        seal(world)
    world.scheduler.advance(20_000)
    assert read(world.client()) == {12 + key: (b"%d" % key, b"3") for key in range(4)}


TURNS = 24


def world_that_compacts() -> SimNode:
    world = world_with_topic()
    for number in range(3):
        write(world, *[(b"%d" % key, b"%d" % number) for key in range(3)])
        seal(world)
    world.member.cleanup.start_next_job()
    return world


def test_the_power_cut_test_covers_the_whole_compaction() -> None:
    world = world_that_compacts()
    turns = 0
    while 1 not in generations(world) or len(segment_paths(world)) > 4:
        run_iterations(world, 1)
        turns += 1
    assert turns < TURNS - 2


@pytest.mark.parametrize(("turn", "keep"), combinations(range(TURNS), ["none", "prefix", "sectors", "all"]))
def test_a_power_cut_at_every_loop_iteration_of_a_compaction(turn: int, keep: str) -> None:
    world = world_that_compacts()
    expected = {6 + key: (b"%d" % key, b"2") for key in range(3)}
    run_iterations(world, turn)
    world.cut_power(keep=keep)
    found = read(world.client())
    assert found == expected or found == {
        3 * number + key: (b"%d" % key, b"%d" % number) for number in range(3) for key in range(3)
    }
    assert len(segment_paths(world)) == 4, "no orphan"
    compacted(world)
    assert read(world.client()) == expected
    assert len(segment_paths(world)) == 4


@pytest.mark.parametrize("after", [1, 2, 3])
def test_a_job_whose_output_file_is_unreadable_is_repeated(
    after: int, caplog: pytest.LogCaptureFixture
) -> None:
    """For example with EMFILE. Readers keep the old files meanwhile."""
    world = world_with_topic()
    for number in range(3):
        write(world, *[(b"%d" % key, b"%d" % number) for key in range(3)])
        seal(world)
    number = replicas(world)[0].segments[0].segment_id
    world.disk.fail("read", segment_name(number, 1), error=errno.EMFILE, times=3, after=after)
    for _ in range(6):
        world.scheduler.fast_forward(60_000)
        assert read(world.client()).items() >= {6 + key: (b"%d" % key, b"2") for key in range(3)}.items()
    assert "Too many open files" in caplog.text, "the fault met the job"
    assert generations(world)[0] == 1
    world.kill()
    assert read(world.client()) == {6 + key: (b"%d" % key, b"2") for key in range(3)}


def test_a_replaced_file_that_cannot_be_removed_is_tried_again() -> None:
    world = world_that_compacts()
    world.disk.fail("remove", segment_paths(world)[0], error=errno.EBUSY, times=2)
    world.scheduler.advance(500)
    assert len(segment_paths(world)) == 5
    world.scheduler.advance(5_000)
    assert segment_paths(world) == segments_in_use(world)


@pytest.mark.parametrize("seed", range(sized(3, soak=10)))
def test_random_writes_transactions_layout_changes_and_crashes(seed: int) -> None:
    """After every step, a reader sees the last committed value of every key."""
    rng = random.Random(seed)
    world = world_with_topic(4, {**COMPACT, "delete.retention.ms": "5000"}, seed=seed)
    producer = Producer(world.client(), "p")
    producer.init()
    table: list[dict[bytes, bytes | None]] = [{} for _ in range(4)]
    for step in range(60):
        pending: list[tuple[int, bytes, bytes | None]] = []
        for _ in range(rng.randrange(1, 4)):
            partition, key = rng.randrange(4), b"%d" % rng.randrange(6)
            value = None if rng.random() < 0.15 else b"%d" % step
            assert write(world, (key, value), partition=partition, producer=producer) is ErrorCode.none
            pending.append((partition, key, value))
        commit = rng.random() < 0.7
        assert producer.end(commit=commit) is ErrorCode.none
        for partition, key, value in pending if commit else ():
            table[partition][key] = value
        choice = rng.random()
        if choice < 0.3:
            start_seal(world, rng.randrange(4))
        elif choice < 0.4:
            start_split(world, rng.randrange(4))
        elif choice < 0.5:
            start_merge(world, 0, 3)
        if rng.random() < 0.4:
            world.scheduler.advance(rng.choice((100, 1_500, 4_000)))
        if rng.random() < 0.08:
            getattr(world, rng.choice(("kill", "cut_power", "restart")))()
            producer.client = world.client()
            producer.init()
        if step % 10 == 9:
            world.scheduler.advance(500)
            check(world, table)
    world.scheduler.advance(20_000)
    check(world, table)
    assert any(one.header.generation for log in replicas(world) for one in log.segments), (
        "nothing was compacted"
    )


def check(world: SimNode, table: list[dict[bytes, bytes | None]]) -> None:
    for partition, wanted in enumerate(table):
        seen = dict(read(world.client(), partition).values())
        assert {k: v for k, v in seen.items() if v is not None} == {
            k: v for k, v in wanted.items() if v is not None
        }
