"""Tests segment rolls: appends move to the child without waiting, and the parent gets its footer."""

from __future__ import annotations

import dataclasses
import errno

import pytest

from storage.segment.format import HEADER_BLOCK_BYTES, checkpoint_name, segment_name
from storage.segment.scan import Scanner
from tests.unit.storage.range_model import DIRECTORY, SMALL, Owner, fill, make_batch, quick_owner
from wire.errors import ErrorCode, KafkaError

PARENT = f"{DIRECTORY}/{segment_name(1)}"
CHILD = f"{DIRECTORY}/{segment_name(2)}"


def idle(owner: Owner) -> None:
    owner.log.request_flush()
    owner.scheduler.run_until_idle()


def test_roll_from_beginning_to_end() -> None:
    owner = quick_owner()
    fill(owner)
    assert owner.log.active.segment_id == 2
    owner.append(0, b"in the child")
    owner.scheduler.run_until_idle()
    parent, child = owner.log.segments
    assert (parent.state, child.state) == ("SEALED", "WRITABLE")
    assert owner.sealed == {1: parent.end_offsets()}
    assert owner.sealed[1] == {
        0: owner.log.partition(0).end_offset - 1,
        1: owner.log.partition(1).end_offset,
        2: owner.log.partition(2).end_offset,
    }
    assert child.header.parents == (1,)
    # The parent's reserved space is given back.
    assert len(owner.disk.content(PARENT)) < parent.end + 1000
    for partition in range(3):
        owner.check_read(partition, 0, owner.log.partition(partition).high_watermark, 1 << 30)
    owner.power_cut(1, keep="none")
    owner.recover()


def test_index_that_grows_too_large_is_rolled() -> None:
    owner = quick_owner(dataclasses.replace(SMALL, segment_bytes=1 << 20, max_index_entries=20))
    fill(owner)
    assert owner.log.segments[0].runs == 20


def test_new_limits_apply_from_the_next_append() -> None:
    owner = quick_owner()
    owner.append(0, b"x" * 200)
    owner.scheduler.run_ready()
    owner.log.reconfigure(dataclasses.replace(SMALL, segment_bytes=100, max_batch_bytes=100))
    with pytest.raises(KafkaError) as caught:
        owner.append(0, b"x" * 200)
    assert caught.value.code is ErrorCode.message_too_large
    owner.append(0, b"x")
    owner.scheduler.run_ready()
    assert len(owner.log.segments) == 2


def test_roll_on_request() -> None:
    owner = quick_owner()
    owner.append(0, b"x")
    assert owner.log.roll()
    owner.scheduler.run_ready()
    idle(owner)
    assert [segment.state for segment in owner.log.segments] == ["SEALED", "WRITABLE"]
    # An empty segment and a never-flushed one can be rolled too.
    assert owner.log.roll()
    owner.scheduler.run_ready()
    idle(owner)
    assert [segment.state for segment in owner.log.segments] == ["SEALED", "SEALED", "WRITABLE"]


def test_acknowledgement_waits_for_the_parent() -> None:
    owner = quick_owner()
    delays = {PARENT: 50.0, CHILD: 1.0}
    owner.disk.flush_delay_ms = lambda path: delays.get(path, 0.0)
    owner.append(0, b"the parent's last")
    assert owner.log.roll()
    appended = owner.append(1, b"the child's first")
    told: list[Exception | None] = []
    owner.log.when_durable(appended.lsn, told.append)
    owner.scheduler.advance(40)
    # The parent's flush was under way, so the child's entries wait for the next round.
    assert told == []
    assert owner.log.partition(1).high_watermark == appended.base_offset
    owner.scheduler.advance(15)
    assert told == [None]
    assert owner.log.partition(1).high_watermark == appended.base_offset + 1


def test_parent_and_child_in_one_round_count_together() -> None:
    owner = quick_owner()
    started = []
    delays = {PARENT: 50.0, CHILD: 1.0}

    def delay(path: str) -> float:
        started.append(path)
        return delays.get(path, 0.0)

    owner.disk.flush_delay_ms = delay
    owner.append(2, b"lingering")
    owner.log.request_flush()
    owner.scheduler.run_iteration()
    # While this round runs, more goes to the parent, then to the child: the next round has both.
    owner.append(0, b"the parent's last")
    assert owner.log.roll()
    appended = owner.append(1, b"the child's first")
    told: list[Exception | None] = []
    owner.log.when_durable(appended.lsn, told.append)
    owner.scheduler.advance(51)
    assert started == [PARENT, DIRECTORY, PARENT, CHILD]
    owner.scheduler.advance(40)
    assert told == []
    assert owner.log.active.durable_end == 0
    owner.scheduler.advance(20)
    assert told == [None]


def test_child_watermark_stays_back_until_its_parent_is_durable() -> None:
    owner = quick_owner()
    owner.disk.flush_delay_ms = lambda path: 10.0 if path == PARENT else 0.0
    owner.append(0, b"the parent's last")
    assert owner.log.roll()
    for _ in range(8):
        owner.append(1, b"in the child")
        owner.scheduler.advance(4)
    child = owner.log.active
    claims = [entry.durable for entry in Scanner(child.file(), child.header, HEADER_BLOCK_BYTES, child.end)]
    assert claims[0] == 0
    assert claims[-1] > HEADER_BLOCK_BYTES
    assert claims == sorted(claims)


@pytest.mark.parametrize("kind", ["create", "allocate", "write"])
def test_no_space_for_a_child_postpones_the_roll(kind: str) -> None:
    owner = quick_owner()
    fill(owner, lambda: owner.log.active.end > SMALL.segment_bytes + HEADER_BLOCK_BYTES - 300)
    owner.disk.fail(kind, segment_name(2), error=errno.ENOSPC)
    fill(owner)
    assert owner.log.state == "OPEN"
    assert owner.log.segments[0].end > SMALL.segment_bytes + HEADER_BLOCK_BYTES + SMALL.segment_bytes // 8
    idle(owner)
    assert owner.disk.list(DIRECTORY) == [segment_name(1), segment_name(2)]
    owner.power_cut(1)
    owner.recover()


def test_roll_of_a_full_index_is_not_retried_at_every_append() -> None:
    """Each attempt flushes the directory on the event loop."""
    owner = quick_owner(dataclasses.replace(SMALL, segment_bytes=1 << 20, max_index_entries=5))
    owner.disk.fail("create", segment_name(2), error=errno.ENOSPC, times=100)
    before = owner.disk.flushes[DIRECTORY]
    for number in range(10):
        owner.append(number % 3, b"x")
        owner.scheduler.run_until_idle()
    assert owner.disk.flushes[DIRECTORY] - before <= 2, "one attempt, and perhaps a checkpoint"


@pytest.mark.parametrize(("kind", "path"), [("flush", segment_name(2)), ("flush_dir", DIRECTORY)])
def test_child_that_cannot_be_flushed_fails_the_range(kind: str, path: str) -> None:
    owner = quick_owner()
    owner.disk.fail(kind, path)
    assert owner.log.roll()
    owner.wait_durable(0, owner.append(0, b"in the child"))
    idle(owner)
    assert (owner.log.state, owner.promised[0]) == ("FAILED", 0)
    owner.power_cut(1)
    owner.recover()


@pytest.mark.parametrize("is_queued", [False, True])
@pytest.mark.parametrize("writes", range(6))
def test_footer_is_written_when_there_is_space_again(writes: int, is_queued: bool) -> None:
    """Retention removes only sealed segments, so a missing footer would keep the disk full.

    The failing write may be the end mark, any part of the body, or the trailer.
    """
    owner = quick_owner()
    fill(owner)
    owner.disk.write_delay_ms = lambda path: 10 * (is_queued and path == PARENT)
    owner.disk.fail("write", segment_name(1), error=errno.ENOSPC, times=100, after=writes)
    owner.scheduler.advance(3_000)
    assert owner.log.state == "OPEN"
    assert owner.log.segments[0].state == "FULL"
    # The range keeps working and rolls again. Snapshots need the sealed segments to have no gap.
    fill(owner)
    owner.scheduler.advance(3_000)
    assert not owner.sealed
    for partition in range(3):
        owner.check_read(partition, 0, owner.log.partition(partition).high_watermark, 1 << 30)
    owner.disk.stop_failing()
    idle(owner)
    assert [segment.state for segment in owner.log.segments] == ["SEALED", "SEALED", "WRITABLE"]
    owner.power_cut(1, keep="none")
    owner.recover()


@pytest.mark.parametrize("writes", range(6))
def test_next_start_writes_the_footer_that_had_no_space(writes: int) -> None:
    owner = quick_owner()
    fill(owner)
    owner.disk.fail("write", segment_name(1), error=errno.ENOSPC, times=100, after=writes)
    fill(owner)
    owner.scheduler.advance(3_000)
    owner.power_cut(1)
    owner.recover()
    owner.scheduler.run_until_idle()
    assert set(owner.sealed) == {1, 2}


@pytest.mark.parametrize("flushes", [0, 1, 2])
def test_failed_footer_flush_fails_the_range(flushes: int) -> None:
    owner = quick_owner()
    fill(owner)
    before = owner.disk.flushes[PARENT]
    owner.scheduler.run_until(lambda: owner.disk.flushes[PARENT] >= before + flushes)
    owner.disk.fail("flush", segment_name(1))
    owner.scheduler.run_until_idle()
    assert owner.log.state == "FAILED"
    owner.power_cut(1)
    owner.recover()


def test_checkpoint_is_deleted_when_its_segment_is_sealed() -> None:
    owner = quick_owner()
    fill(owner, lambda: owner.log.active.end > HEADER_BLOCK_BYTES + SMALL.checkpoint_bytes)
    idle(owner)
    assert checkpoint_name(1) in owner.disk.list(DIRECTORY)
    fill(owner)
    idle(owner)
    assert checkpoint_name(1) not in owner.disk.list(DIRECTORY)


@pytest.mark.parametrize("turns", range(12))
def test_close_at_any_point_of_a_roll(turns: int) -> None:
    owner = quick_owner()
    fill(owner)
    for _ in range(turns):
        owner.scheduler.run_iteration()
    owner.append(1, b"last")
    owner.scheduler.run_iteration()
    state = owner.log.writer._sealer.state
    owner.log.close()
    assert not owner.disk.open_files
    ends = owner.log.end_offsets()
    owner.scheduler.run_until_idle()
    assert owner.log.writer._sealer.state == "STOPPED", state
    owner.power_cut(turns, keep="none")
    owner.recover()
    assert owner.log.end_offsets() == ends


def test_expired_producers_are_forgotten_at_a_roll() -> None:
    owner = quick_owner(dataclasses.replace(SMALL, producer_ttl_ms=1000))
    owner.append(0, b"old", producer_id=7)
    owner.scheduler.advance(2000)
    owner.append(0, b"new", producer_id=8)
    assert owner.log.roll()
    owner.scheduler.run_ready()
    assert set(owner.log.partition(0).producers.states) == {8}


def test_failed_write_at_the_switch_fails_the_range() -> None:
    owner = quick_owner()
    header, batch = make_batch(b"queued")
    owner.log.append(0, header, batch)
    owner.disk.fail("write", segment_name(1))
    assert not owner.log.roll()
    assert owner.log.state == "FAILED"
    assert owner.log.failure is not None
    assert owner.log.failure.code is ErrorCode.kafka_storage_error
    owner.scheduler.run_until_idle()
    for segment in owner.log.segments:
        assert segment.segment_id == 1
