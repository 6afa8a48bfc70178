"""Retention by age and size deletes whole sealed segments, after moving the log start. It is safe at any crash."""

from __future__ import annotations

import errno
from collections.abc import Callable

import pytest

from storage.segment.format import sidecar_path
from tests.support.campaigns import combinations
from tests.support.sim.admin import (
    APPEND,
    BROKER,
    DELETE,
    SET,
    SUBTRACT,
    TOPIC,
    change,
    delete_topic,
    describe,
    run_iterations,
)
from tests.support.sim.layout import (
    aborted_ranges,
    seal,
    segment_paths,
    segments_in_use,
    segments_with_records,
    split,
    topic_directories,
)
from tests.support.sim.node import SimNode, batch
from tests.support.sim.producer import (
    Producer,
    create_topic,
    fetch_one,
    list_offset,
    produce_fields,
    read_all,
)
from tests.support.sim.sealed import sidecars
from wire.apis import ApiKey
from wire.errors import ErrorCode

HOUR_MS = 3_600_000
PARTITIONS = 3


def world_with_topic(**configs: str) -> SimNode:
    world = SimNode(
        retention_check_interval_ms=1_000, compaction_interval_ms=1_000, producer_id_expiration_ms=2 * HOUR_MS
    )
    create_topic(world.client(), "t", PARTITIONS, **configs)
    return world


def idle(world: SimNode, delay_ms: float) -> None:
    """Let a long time pass. Timers are punctual in its last ten seconds."""
    world.scheduler.fast_forward(delay_ms - 10_000)
    world.scheduler.advance(10_000)


def write(world: SimNode, value: bytes, partition: int = 0) -> int:
    data = {partition: batch(value, timestamp=world.scheduler.now_ms())}
    answer = world.client().ask(ApiKey.PRODUCE, 9, **produce_fields("t", data))
    (one,) = answer.responses[0].partition_responses
    assert one.error_code is ErrorCode.none
    offset: int = one.base_offset
    return offset


def test_old_segments_are_deleted_and_readers_get_the_new_log_start() -> None:
    world = world_with_topic(**{"retention.ms": str(HOUR_MS)})
    write(world, b"old", 0)
    write(world, b"old", 1)
    seal(world)
    idle(world, HOUR_MS / 2)
    write(world, b"young", 0)
    seal(world)
    write(world, b"active", 0)
    idle(world, HOUR_MS / 2 + 5_000)
    assert len(segment_paths(world)) == segments_with_records(world) == 2
    client = world.client()
    assert [list_offset(client, "t", p, at=-2) for p in range(PARTITIONS)] == [1, 1, 0]
    assert list_offset(client, "t", 0, at=0) == 1, "by time, too"
    assert read_all(client, "t", 0)[0] == [b"young", b"active"]
    late = fetch_one(client, "t", 0)
    assert late.error_code is ErrorCode.offset_out_of_range
    assert late.log_start_offset in (1, -1)
    assert fetch_one(client, "t", 1).log_start_offset == 1
    for number, ending in enumerate(("kill", "cut_power", "restart")):
        getattr(world, ending)()
        assert [list_offset(world.client(), "t", p, at=-2) for p in range(PARTITIONS)] == [1, 1, 0]
        assert [list_offset(world.client(), "t", p, at=-1) for p in range(PARTITIONS)] == [3, 1 + number, 0]
        assert write(world, b"next", 1) == 1 + number


def test_an_idle_topic_is_emptied_too() -> None:
    """An active segment whose records are all too old is sealed, so that it can go."""
    world = world_with_topic(**{"retention.ms": str(HOUR_MS)})
    for number in range(5):
        write(world, b"%d" % number, number % PARTITIONS)
    idle(world, HOUR_MS + 10_000)
    client = world.client()
    assert [list_offset(client, "t", p, at=-2) for p in range(PARTITIONS)] == [2, 2, 1]
    assert segments_with_records(world) == 0
    world.cut_power(keep="none")
    assert [list_offset(world.client(), "t", p) for p in range(PARTITIONS)] == [2, 2, 1], "offsets go on"
    assert write(world, b"x", 2) == 1


def test_a_segment_is_sealed_at_its_age() -> None:
    world = world_with_topic(**{"segment.ms": str(HOUR_MS)})
    write(world, b"a")
    idle(world, HOUR_MS / 2)
    assert len(segment_paths(world)) == 1
    idle(world, HOUR_MS / 2 + 5_000)
    assert len(segment_paths(world)) == 2
    idle(world, 3 * HOUR_MS)
    assert len(segment_paths(world)) == 2, "an empty one stays"
    assert read_all(world.client(), "t")[0] == [b"a"]


def test_segments_beyond_retention_bytes_are_deleted() -> None:
    world = world_with_topic(**{"retention.bytes": "10000"})
    for number in range(10):
        write(world, b"%d" % number + bytes(9_000), number % 2)
        seal(world)
    world.scheduler.advance(5_000)
    kept = [[value[:1] for value in read_all(world.client(), "t", partition)[0]] for partition in (0, 1)]
    assert kept == [[b"6", b"8"], [b"7", b"9"]], "each partition keeps at least its budget"
    assert len(segment_paths(world)) == 5


def test_an_open_transaction_holds_its_segment_until_its_timeout() -> None:
    world = world_with_topic(**{"retention.ms": "60000"})
    producer = Producer(world.client(), "p", timeout_ms=600_000)
    producer.init()
    producer.send("t", {0: [b"open"]})
    seal(world)
    idle(world, 300_000)
    assert list_offset(world.client(), "t", at=-2) == 0
    idle(world, 310_000)
    assert list_offset(world.client(), "t", at=-2) == 1
    assert read_all(world.client(), "t") == ([], 1)
    assert aborted_ranges(world) == 0, "outcomes are deleted with their segment"


def test_outcomes_are_deleted_with_their_segment() -> None:
    world = world_with_topic(**{"retention.ms": "60000"})
    producer = Producer(world.client(), "p")
    producer.init()
    for commit in (False, True, False):
        producer.send("t", {0: [b"x"]})
        producer.end(commit=commit)
    world.scheduler.advance(1_000)
    assert aborted_ranges(world) == 2
    seal(world)
    idle(world, 2 * HOUR_MS + 200_000)
    assert segments_with_records(world) == 0
    assert aborted_ranges(world) == 0
    world.kill()
    assert aborted_ranges(world) == 0


def test_producer_state_outlives_deleted_records() -> None:
    """The last sealed segment stays on disk, hidden from readers, while recovery needs its producer state."""
    world = world_with_topic(**{"retention.ms": "60000"})
    data = {0: batch(b"a", producer_id=7, epoch=0, sequence=0, timestamp=world.scheduler.now_ms())}
    world.client().ask(ApiKey.PRODUCE, 9, **produce_fields("t", data))
    seal(world)
    idle(world, 120_000)
    assert list_offset(world.client(), "t", at=-2) == 1
    assert len(segment_paths(world)) == 2
    world.cut_power(keep="none")
    data = {0: batch(b"b", producer_id=7, epoch=0, sequence=1, timestamp=world.scheduler.now_ms())}
    answer = world.client().ask(ApiKey.PRODUCE, 9, **produce_fields("t", data))
    assert answer.responses[0].partition_responses[0].error_code is ErrorCode.none
    seal(world)
    idle(world, 3 * HOUR_MS)
    assert len(segment_paths(world)) <= 2


def test_delete_records_gives_the_space_back() -> None:
    world = world_with_topic(**{"cleanup.policy": "delete"})
    for number in range(4):
        write(world, b"%d" % number)
    seal(world)
    write(world, b"4")
    seal(world)
    answer = world.client().ask(
        ApiKey.DELETE_RECORDS,
        2,
        topics=({"name": "t", "partitions": ({"partition_index": 0, "offset": 4},)},),
        timeout=30_000,
    )
    assert answer.topics[0].partitions[0].low_watermark == 4
    world.scheduler.advance(5_000)
    assert len(segment_paths(world)) == 2
    assert read_all(world.client(), "t")[0] == [b"4"]


def test_a_shared_parent_is_deleted_when_all_its_ranges_allow_it() -> None:
    world = world_with_topic(**{"retention.ms": str(HOUR_MS)})
    for partition in range(PARTITIONS):
        write(world, b"parent", partition)
    split(world, 1, 2)
    for partition in range(PARTITIONS):
        write(world, b"child", partition)
    idle(world, HOUR_MS + 10_000)
    assert [list_offset(world.client(), "t", p, at=-2) for p in range(PARTITIONS)] == [2, 2, 2]
    assert segments_with_records(world) == 0
    world.cut_power(keep="none")
    for partition in range(PARTITIONS):
        assert write(world, b"next", partition) == 2
        assert read_all(world.client(), "t", partition)[0] == [b"next"]


TURNS = 30


def world_that_begins_to_delete() -> SimNode:
    world = world_with_topic()
    producer = Producer(world.client(), "p")
    producer.init()
    for number in range(3):
        producer.send("t", {0: [b"%d" % number + bytes(2_000)], 1: [b"%d" % number + bytes(2_000)]})
        producer.end(commit=number != 1)
        world.scheduler.advance(100)
        seal(world)
    assert change(world.client(), TOPIC, "t", [("retention.bytes", SET, "1000")])[0] is ErrorCode.none
    world.member.cleanup.hurry_retention()
    return world


def test_the_crash_tests_cover_the_whole_deletion() -> None:
    world = world_that_begins_to_delete()
    before = len(segment_paths(world))
    turns = 0
    while len(segment_paths(world)) == before:
        run_iterations(world, 1)
        turns += 1
    assert turns < TURNS - 2


@pytest.mark.parametrize(("turn", "keep"), combinations(range(TURNS), ["none", "prefix", "sectors", "all"]))
def test_a_power_cut_at_every_loop_iteration(turn: int, keep: str) -> None:
    world = world_that_begins_to_delete()
    run_iterations(world, turn)
    shown = list_offset(world.client(), "t", at=-2) if turn % 5 == 0 else 0
    world.cut_power(keep=keep)
    start = list_offset(world.client(), "t", at=-2)
    assert start >= shown, "a log start never moves back"
    assert start in (0, 1, 2, 3)
    values = [value[:1] for value in read_all(world.client(), "t")[0]]
    assert values == [b"%d" % number for number in range(start, 3) if number != 1]
    world.scheduler.advance(5_000)
    assert list_offset(world.client(), "t") == 3
    assert segment_paths(world) == segments_in_use(world)


@pytest.mark.parametrize("turn", range(0, TURNS, 2))
def test_a_kill_at_every_loop_iteration(turn: int) -> None:
    """The process is killed during one sweep and again during the next. Written data survives."""
    world = world_that_begins_to_delete()
    run_iterations(world, turn)
    for _ in range(2):
        world.kill()
        start = list_offset(world.client(), "t", at=-2)
        values = [value[:1] for value in read_all(world.client(), "t")[0]]
        assert values == [b"%d" % number for number in range(start, 3) if number != 1]
        world.scheduler.advance(1_000)
        run_iterations(world, turn // 2)
    world.scheduler.advance(5_000)
    assert list_offset(world.client(), "t") == 3
    assert list_offset(world.client(), "t", at=-2) >= 2
    assert segment_paths(world) == segments_in_use(world)
    assert aborted_ranges(world) == 0


def world_with_an_old_segment() -> tuple[SimNode, str]:
    """Return the path of the first of two sealed segments. It expires half an hour from now, and the other does not."""
    world = world_with_topic(**{"retention.ms": str(HOUR_MS)})
    write(world, b"old")
    seal(world)
    idle(world, HOUR_MS / 2)
    write(world, b"young")
    seal(world)
    world.scheduler.advance(5_000)
    return world, segment_paths(world)[0]


@pytest.mark.parametrize("part", [".seg", ".settled"])
def test_a_file_that_cannot_be_removed_is_tried_again(part: str, caplog: pytest.LogCaptureFixture) -> None:
    world, old = world_with_an_old_segment()
    assert sidecar_path(old) in sidecars(world)
    world.disk.fail("remove", part, error=errno.EBUSY, times=3)
    idle(world, HOUR_MS / 2)
    world.scheduler.advance(20_000)
    failed = old if part == ".seg" else sidecar_path(old)
    said = [record.getMessage() for record in caplog.records if failed in record.getMessage()]
    assert len(segment_paths(world)) == 2
    assert len(sidecars(world)) == 1
    assert [line.split(", retrying in ")[-1][:3] for line in said[:3]] == ["1 s", "2 s", "4 s"]
    assert "after retrying" in said[3]


def test_a_removal_that_a_stop_interrupts_is_done_by_the_next_start() -> None:
    world, old = world_with_an_old_segment()
    world.disk.fail("remove", ".seg", error=errno.EBUSY, times=1_000)
    idle(world, HOUR_MS / 2 + 10_000)
    assert set(segment_paths(world)) - set(segments_in_use(world)) == {old}
    world.restart()
    world.scheduler.advance(100)
    assert segment_paths(world) == segments_in_use(world)
    assert old not in segment_paths(world)


def test_a_deleted_topic_whose_files_cannot_be_removed(caplog: pytest.LogCaptureFixture) -> None:
    world = world_with_topic()
    write(world, b"x")
    world.disk.fail("remove", ".seg", error=errno.EBUSY, times=2)
    assert delete_topic(world.client(), "t") is ErrorCode.none
    create_topic(world.client(), "t", PARTITIONS)
    assert len(topic_directories(world)) == 2
    world.scheduler.advance(10_000)
    assert len(topic_directories(world)) == 1
    assert "retrying" in caplog.text
    assert "takes no more writes" not in caplog.text
    assert write(world, b"y") == 0


@pytest.mark.parametrize("interrupt", [SimNode.cut_power, SimNode.kill, SimNode.restart])
@pytest.mark.parametrize("after_ms", range(5))
def test_an_interrupted_deletion_of_a_topic_leaves_no_files(
    interrupt: Callable[[SimNode], None], after_ms: int
) -> None:
    world, _ = world_with_an_old_segment()
    world.client().send(ApiKey.DELETE_TOPICS, 5, topic_names=["t"], timeout=30_000)
    world.scheduler.run_until(lambda: bool(world.member.replica_manager.deleting))
    world.scheduler.advance(after_ms)
    assert topic_directories(world)
    interrupt(world)
    world.scheduler.advance(100)
    assert topic_directories(world) == []


def test_a_changed_setting_is_in_force_at_the_next_sweep() -> None:
    world = world_with_topic()
    client = world.client()
    for number in range(3):
        write(world, b"%d" % number)
        seal(world)
        world.scheduler.advance(60_000)
    assert list_offset(client, "t", at=-2) == 0
    assert change(client, TOPIC, "t", [("retention.ms", SET, str(150_000))])[0] is ErrorCode.none
    world.scheduler.advance(1_000)
    assert list_offset(client, "t", at=-2) == 1
    assert change(client, TOPIC, "t", [("retention.ms", DELETE, None)])[0] is ErrorCode.none
    idle(world, 600_000)
    assert list_offset(client, "t", at=-2) == 1
    assert change(client, TOPIC, "t", [("retention.bytes", SET, "1")])[0] is ErrorCode.none
    world.scheduler.advance(1_000)
    assert list_offset(client, "t", at=-2) >= 2
    world.scheduler.advance(1_000)
    assert segment_paths(world) == segments_in_use(world)


def test_broker_settings_are_the_defaults_of_topics() -> None:
    world = world_with_topic()
    create_topic(world.client(), "own", 1, **{"retention.ms": "-1"})
    client = world.client()
    for name in ("t", "own"):
        data = {0: batch(b"old", timestamp=world.scheduler.now_ms())}
        client.ask(ApiKey.PRODUCE, 9, **produce_fields(name, data))
    assert change(client, BROKER, "1", [("log.retention.ms", SET, str(HOUR_MS))])[0] is ErrorCode.none
    shown = describe(client, TOPIC, "t", "retention.ms")["retention.ms"]
    assert (shown.value, shown.synonyms[0].name) == (str(HOUR_MS), "log.retention.ms")
    idle(world, HOUR_MS + 10_000)
    for ending in ("nothing", "cut_power"):
        if ending != "nothing":
            getattr(world, ending)()
        assert list_offset(world.client(), "t", at=-2) == 1
        assert list_offset(world.client(), "own", at=-2) == 0
    client = world.client()
    for name, value in (("log.retention.bytes", "50"), ("log.roll.ms", "1000")):
        assert change(client, BROKER, "", [(name, SET, value)])[0] is ErrorCode.none
    world.scheduler.advance(5_000)
    data = {0: batch(b"new", timestamp=world.scheduler.now_ms())}
    client.ask(ApiKey.PRODUCE, 9, **produce_fields("own", data))
    world.scheduler.advance(10_000)
    assert list_offset(client, "own", at=-2) == 1, (
        "both were sealed by their age, and the older one is too much"
    )


def test_retention_and_compaction_settings_have_kafkas_names() -> None:
    world = SimNode(
        retention_check_interval_ms=7_000, compaction_interval_ms=8_000, min_cleanable_dirty_ratio=0.25
    )
    client = world.client()
    shown = describe(client, BROKER, "1")
    read_only = {name: one.read_only for name, one in shown.items() if name.startswith("log.")}
    assert {name: shown[name].value for name in read_only} == {
        "log.dirs": "sealog-data",
        "log.segment.bytes": str(1 << 30),
        "log.roll.ms": "604800000",
        "log.retention.ms": "-1",
        "log.retention.bytes": "-1",
        "log.retention.check.interval.ms": "7000",
        "log.cleanup.policy": "delete",
        "log.cleaner.backoff.ms": "8000",
        "log.cleaner.delete.retention.ms": "86400000",
        "log.cleaner.min.cleanable.ratio": "0.25",
        "log.cleaner.min.compaction.lag.ms": "0",
        "log.cleaner.max.compaction.lag.ms": str((1 << 63) - 1),
    }
    fixed = {name for name, one in read_only.items() if one}
    assert fixed == {"log.dirs", "log.retention.check.interval.ms", "log.cleaner.backoff.ms"}
    create_topic(client, "t")
    for name, value, accepted in (
        ("log.cleanup.policy", "compact,delete", True),
        ("log.cleanup.policy", "shred", False),
        ("log.cleaner.min.cleanable.ratio", "0.75", True),
        ("log.cleaner.min.cleanable.ratio", "1.5", False),
        ("log.cleaner.min.cleanable.ratio", "much", False),
        ("log.cleaner.max.compaction.lag.ms", str((1 << 63) - 1), True),
        ("log.cleaner.max.compaction.lag.ms", str(1 << 63), False),
        ("log.retention.ms", "-2", False),
    ):
        code, _ = change(client, BROKER, "1", [(name, SET, value)])
        assert code is (ErrorCode.none if accepted else ErrorCode.invalid_config), name
    shown = describe(client, TOPIC, "t")
    assert shown["cleanup.policy"].value == "compact,delete"
    assert shown["min.cleanable.dirty.ratio"].value == "0.75"
    assert change(client, BROKER, "1", [("log.cleanup.policy", SUBTRACT, "delete")])[0] is ErrorCode.none
    assert change(client, BROKER, "1", [("log.retention.ms", APPEND, "1")])[0] is ErrorCode.invalid_config
    assert describe(client, TOPIC, "t")["cleanup.policy"].value == "compact"
    topic = world.node.topics.get("t")
    assert topic is not None
    assert topic.rules.keyed
