"""Tests range recovery: which damage is truncated, which is refused, and how the chain is checked."""

from __future__ import annotations

import dataclasses
import errno
import random
import uuid

import pytest
from crc32c import crc32c

from storage.io.small_files import write_anew
from storage.log import checkpoint
from storage.log.replicated.ancestry import Ancestry
from storage.recovery.check import check_directory
from storage.segment.format import (
    ANCESTORS_NAME,
    GUARDED_BYTES,
    HEADER_BLOCK_BYTES,
    TRAILER_BYTES,
    CorruptLog,
    UnknownFormat,
    checkpoint_name,
    encode_checkpoint,
    encode_header_block,
    segment_name,
)
from storage.segment.layout import LogConfig
from storage.segment.numbering import MEMBERSHIP, Entry
from storage.segment.scan import ScannedEntry, Scanner
from tests.support.sim.disk import SimFile
from tests.unit.storage.range_model import (
    DIRECTORY,
    SMALL,
    TOPIC,
    Owner,
    fill,
    quick_owner,
)
from wire.errors import KafkaError

ONE = f"{DIRECTORY}/{segment_name(1)}"
PLAIN = dataclasses.replace(
    SMALL, segment_bytes=1 << 20, checkpoint_bytes=1 << 20, close_checkpoint_bytes=1 << 20
)


def entries_of(owner: Owner, number: int = 0) -> list[ScannedEntry]:
    segment = owner.log.segments[number]
    return list(Scanner(segment.file(), segment.header, HEADER_BLOCK_BYTES, segment.end))


def make(appends: int = 8, config: LogConfig = PLAIN, *, each_flushed: bool = True) -> Owner:
    owner = Owner(config=config, max_flush_ms=0.0)
    owner.create()
    for number in range(appends):
        owner.append(number % 3, b"x" * 60, producer_id=number)
        if each_flushed:
            owner.log.request_flush()
        owner.scheduler.run_ready()
    return owner


def read_all(owner: Owner) -> None:
    for partition in range(3):
        owner.check_read(partition, 0, owner.log.partition(partition).high_watermark, 1 << 30)


def rolled(appends: int = 70) -> Owner:
    owner = make(0, SMALL)
    for number in range(appends):
        owner.append(number % 3, b"x" * 60, producer_id=number % 5)
        owner.scheduler.advance(3)
    owner.scheduler.run_until_idle()
    assert len(owner.log.segments) >= 3
    return owner


def refused(owner: Owner) -> CorruptLog:
    owner.power_cut(0, keep="none")
    before = {path: owner.disk.content(f"{DIRECTORY}/{path}") for path in owner.disk.list(DIRECTORY)}
    with pytest.raises(CorruptLog) as caught:
        owner.open()
    # The files are unchanged, so that an operator can inspect or repair them.
    assert before == {path: owner.disk.content(f"{DIRECTORY}/{path}") for path in owner.disk.list(DIRECTORY)}
    assert not owner.disk.open_files
    return caught.value


# Torn tails.


def test_torn_tail_is_cut_and_reported() -> None:
    owner = make(8)
    entries = entries_of(owner)
    owner.append(0, b"y" * 500)
    owner.scheduler.run_iteration()
    end = entries[-1].end
    written = owner.disk.content(ONE)[end:].rstrip(b"\0")
    owner.power_cut(0, keep="none")
    owner.disk.overwrite(ONE, end, written[:200])
    owner.recover()
    (cut,) = owner.report.cuts
    assert (cut.path, cut.position, cut.dropped, cut.entries_kept) == (ONE, end, 200, 8)
    assert cut.reason
    assert owner.report.entries_scanned == 8
    # The tail is zeroed, so that it cannot reappear later.
    owner.append(0, b"z")
    assert not owner.disk.content(ONE)[end:].strip(b"\0")


def test_clean_tail_is_not_truncated() -> None:
    owner = make(8)
    owner.power_cut(0, keep="none")
    owner.recover()
    assert owner.report.cuts == []
    assert owner.report.orphans_removed == []


def test_old_bytes_never_come_back() -> None:
    """A valid entry beyond the truncation point must not reappear after new entries are written before it."""
    owner = make(4)
    end = entries_of(owner)[-1].end
    owner.append(0, b"first" + b"x" * 50)
    owner.scheduler.run_iteration()
    owner.append(0, b"second" + b"x" * 49)
    owner.scheduler.run_iteration()
    content = owner.disk.content(ONE)
    first = len(content[end:].rstrip(b"\0")) // 2
    owner.power_cut(0, keep="none")
    # The device kept the second and lost the first.
    owner.disk.overwrite(ONE, end + first, content[end + first : end + 2 * first])
    owner.recover()
    assert owner.report.cuts[0].position == end
    owner.append(0, b"third" + b"x" * 50)
    owner.scheduler.run_iteration()
    owner.kill()
    owner.recover()
    assert [batch.base_offset for batch in owner.batches[0]] == [0, 1, 2]
    assert owner.log.partition(0).end_offset == 3


# Damage.


def test_every_damaged_byte_of_flushed_entries_is_refused_or_unproven() -> None:
    owner = make(5)
    entries = entries_of(owner)
    content = owner.disk.content(ONE)
    # The last entry may be damaged unnoticed: nothing was written after it was durable.
    for position in range(HEADER_BLOCK_BYTES, entries[-1].position):
        fork = owner.fork(0)
        fork.power_cut(0, keep="none")
        fork.disk.overwrite(ONE, position, bytes([content[position] ^ 4]))
        with pytest.raises(CorruptLog) as caught:
            fork.open()
        damaged = max(entry.position for entry in entries if entry.position <= position)
        assert (caught.value.path, caught.value.position) == (ONE, damaged)
        assert "was durable" in caught.value.reason


@pytest.mark.parametrize("size", [1, 7, 512, 5000])
def test_holes_in_flushed_data_are_refused(size: int) -> None:
    owner = make(60)
    entries = entries_of(owner)
    for position in range(HEADER_BLOCK_BYTES, entries[-1].position - size, 331):
        fork = owner.fork(0)
        fork.power_cut(0, keep="none")
        if not fork.disk.content(ONE)[position : position + size].strip(b"\0"):
            continue
        fork.disk.overwrite(ONE, position, bytes(size))
        with pytest.raises(CorruptLog):
            fork.open()
        (finding,) = check_directory(fork.disk)
        assert finding.damaged


def test_damage_behind_what_was_flushed_is_a_torn_tail() -> None:
    owner = make(5)
    entries = entries_of(owner)
    for _ in range(6):
        owner.append(0, b"unflushed")
        owner.scheduler.run_iteration()
    owner.power_cut(0, keep="all")
    owner.disk.overwrite(ONE, entries[-1].end + 40, b"\xff\xff")
    owner.recover()
    assert owner.report.cuts[0].position == entries[-1].end


def test_shorter_file_than_its_checkpoint_is_refused() -> None:
    owner = make(30, dataclasses.replace(PLAIN, checkpoint_bytes=1000))
    owner.scheduler.run_until_idle()
    assert checkpoint_name(1) in owner.disk.list(DIRECTORY)
    owner.power_cut(0, keep="none")
    owner.disk.replace(ONE, owner.disk.content(ONE)[: HEADER_BLOCK_BYTES + 900])
    with pytest.raises(CorruptLog, match="was durable up to byte"):
        owner.open()


def test_damaged_footers_are_refused_or_their_entries_read() -> None:
    owner = rolled()
    segment = owner.log.segments[1]
    size = len(owner.disk.content(segment.path))
    for position in (size - 64 - 3, segment.end + GUARDED_BYTES + 7):
        fork = owner.fork(0)
        fork.power_cut(0, keep="none")
        content = fork.disk.content(segment.path)
        fork.disk.overwrite(segment.path, position, bytes([content[position] ^ 1]))
        try:
            fork.open()
        except CorruptLog as error:
            assert error.path == segment.path  # noqa: PT017 - one of two outcomes
        else:
            # An index is read on demand.
            with pytest.raises(KafkaError, match=segment_name(segment.segment_id)):
                read_all(fork)
    fork = owner.fork(0)
    fork.power_cut(0, keep="none")
    fork.disk.overwrite(segment.path, size - 20, b"\xff")
    fork.recover()
    fork.scheduler.run_until_idle()
    assert {one.state for one in fork.log.segments[:-1]} == {"SEALED"}


def test_missing_entries_between_segments_are_refused() -> None:
    owner = rolled()
    owner.disk.remove(owner.log.segments[1].path)
    owner.disk.flush_dir(DIRECTORY)
    error = refused(owner)
    assert error.path == owner.log.segments[0].path
    assert "the file that continues it is absent" in error.reason


def test_parent_shorter_than_its_child_proves_is_refused() -> None:
    """The unsealed parent lacks an entry that a later write to the child proves was durable."""
    owner = quick_owner()
    fill(owner)
    owner.disk.fail("write", segment_name(1), error=errno.ENOSPC)  # so it gets no footer
    for number in range(6):
        owner.append(number % 3, b"x" * 60)
        owner.log.request_flush()
        owner.scheduler.run_ready()
    parent = owner.log.segments[0]
    assert parent.state == "FULL"
    last = entries_of(owner)[-1]
    for damage in (b"\xff", bytes(parent.end - last.position)):
        fork = owner.fork(0)
        fork.power_cut(0, keep="none")
        fork.disk.overwrite(parent.path, last.position, damage)
        with pytest.raises(CorruptLog) as caught:
            fork.open()
        assert (caught.value.path, caught.value.position) == (parent.path, last.position)
    owner.power_cut(0, keep="none")
    owner.recover()


def test_offsets_that_go_back_are_refused() -> None:
    owner = make(8)
    owner.power_cut(0, keep="none")
    write_anew(owner.disk, f"{DIRECTORY}/{ANCESTORS_NAME}", Ancestry((), {0: 2}, ()).packed()).close()
    with pytest.raises(CorruptLog, match="continues at offset 0, not 2"):
        owner.open()


def test_segment_in_the_wrong_place_is_refused() -> None:
    owner = make(3)
    owner.power_cut(0, keep="none")
    content = owner.disk.content(ONE)

    def block(topic: uuid.UUID, first: int, last: int) -> bytes:
        return encode_header_block(topic, 1, first, last, 0, 0, (), numbered=owner.log.active.header.numbered)

    for header, message in (
        (block(uuid.UUID(int=3), 0, 2), "belongs to topic"),
        (block(TOPIC, 0, 5), r"holds partitions 0\.\.5"),
    ):
        owner.disk.overwrite(ONE, 0, header)
        with pytest.raises(CorruptLog, match=message):
            owner.open()
    owner.disk.overwrite(ONE, 0, content[:HEADER_BLOCK_BYTES])
    owner.recover()


def test_unknown_format_is_refused_clearly() -> None:
    owner = make(3)
    owner.power_cut(0, keep="none")
    block = bytearray(owner.disk.content(ONE)[:HEADER_BLOCK_BYTES])
    block[9] = 7
    block[-4:] = crc32c(bytes(block[:-4])).to_bytes(4, "big")
    owner.disk.overwrite(ONE, 0, bytes(block))
    with pytest.raises(UnknownFormat, match="format version 7 is unknown"):
        owner.open()


def test_missing_file_is_refused() -> None:
    owner = make(3)
    owner.power_cut(0, keep="none")
    owner.disk.remove(ONE)
    with pytest.raises(CorruptLog, match="no segment of the range is here"):
        owner.open()


@pytest.mark.parametrize("flushes", [1, 3])
def test_child_with_a_damaged_header_keeps_its_entries_while_its_parent_is_unsealed(flushes: int) -> None:
    """The entries of the child's first flush have no watermark that would prove them durable."""
    owner = quick_owner()
    fill(owner)
    owner.disk.fail("write", segment_name(1), error=errno.ENOSPC, times=100)
    for _ in range(flushes):
        owner.wait_durable(0, owner.append(0, b"flushed"))
        owner.scheduler.advance(100)
    parent, child = owner.log.segments
    assert parent.state == "FULL"
    ends = owner.log.end_offsets()
    owner.power_cut(0, keep="none")
    owner.disk.overwrite(child.path, 20, b"damage")
    finding = check_directory(owner.disk)[-1]
    owner.recover()
    assert "keeps its entries" in finding.detail
    assert owner.log.end_offsets() == ends


def test_entries_whose_terms_go_back_are_refused() -> None:
    owner = make(3)
    owner.log.term = 0
    owner.append(0, b"x")
    owner.scheduler.run_until_idle()
    assert "an entry of term 0 after a later one" in refused(owner).reason


def test_sealed_tail_is_refused() -> None:
    owner = rolled()
    owner.disk.remove(owner.log.active.path)
    owner.disk.flush_dir(DIRECTORY)
    assert "the file that continues it is absent" in refused(owner).reason


# Checkpoints.


@pytest.mark.parametrize("damage", ["flip", "empty", "foreign", "absent", "temporary"])
def test_damaged_checkpoint_costs_a_scan_and_nothing_else(damage: str) -> None:
    owner = make(30, dataclasses.replace(PLAIN, checkpoint_bytes=1000))
    owner.scheduler.run_until_idle()
    path = f"{DIRECTORY}/{checkpoint_name(1)}"
    good = owner.fork(0)
    good.power_cut(0, keep="none")
    good.recover()
    assert good.report.checkpoints_used == 1
    assert good.report.entries_scanned < 15
    owner.power_cut(0, keep="none")
    content = owner.disk.content(path)
    if damage == "flip":
        owner.disk.overwrite(path, len(content) // 2, bytes([content[len(content) // 2] ^ 1]))
    elif damage == "empty":
        owner.disk.replace(path, b"")
    elif damage == "foreign":
        owner.disk.replace(path, encode_checkpoint(1234, [5000, [], []]))
    elif damage == "absent":
        owner.disk.remove(path)
    else:
        owner.disk.rename(path, path + ".tmp")
    owner.recover()
    assert owner.report.checkpoints_used == 0
    assert owner.report.entries_scanned == 30
    assert owner.report.orphans_removed == ([checkpoint_name(1) + ".tmp"] if damage == "temporary" else [])


@pytest.mark.parametrize("limit", [{"checkpoint_bytes": 3000}, {"checkpoint_entries": 30}])
def test_kills_in_quick_succession_do_not_make_each_start_scan_more(limit: dict[str, int]) -> None:
    """No single run writes enough for a checkpoint, but together they do."""
    owner = make(0, dataclasses.replace(PLAIN, **limit))
    scanned = []
    for life in range(1, 41):
        for number in range(5):
            owner.wait_durable(number % 3, owner.append(number % 3, b"x" * 60, producer_id=number))
        owner.scheduler.run_until_idle()
        owner.power_cut(0, keep="none")
        owner.recover()
        scanned.append(owner.report.entries_scanned)
        assert owner.log.partition(0).end_offset == 2 * life
    assert max(scanned) <= 40
    assert scanned[:3] == [5, 10, 15], "it grows until there is a checkpoint"
    read_all(owner)


def test_entry_count_triggers_a_checkpoint() -> None:
    owner = make(70, dataclasses.replace(PLAIN, checkpoint_entries=30))
    owner.scheduler.run_until_idle()
    owner.power_cut(0, keep="none")
    owner.recover()
    assert owner.report.checkpoints_used == 1
    assert owner.report.entries_scanned < 30


def test_start_scans_a_bounded_number_of_entries_however_large_the_index_is() -> None:
    owner = make(0, dataclasses.replace(PLAIN, checkpoint_entries=10, run_bytes=1))
    for number in range(609):
        owner.wait_durable(number % 3, owner.append(number % 3, b"x"))
        owner.scheduler.run_until_idle()
    owner.power_cut(0, keep="none")
    owner.recover()
    assert owner.report.entries_scanned < 10


def test_default_limits_bound_the_cost_of_checkpoints() -> None:
    """Each checkpoint contains the whole index, so the index must stay small in relation to their interval."""
    assert LogConfig().max_index_entries <= 8 * LogConfig().checkpoint_entries


def test_start_rewrites_only_the_trailer_of_the_newest_sealed_segment(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    owner = rolled()
    newest = owner.log.segments[-2].path
    owner.power_cut(0, keep="none")
    written: list[int] = []
    pwritev = SimFile.pwritev

    def counted(file: SimFile, buffers: list[bytes], position: int) -> int:
        if file.path == newest:
            written.extend(map(len, buffers))
        return pwritev(file, buffers, position)

    monkeypatch.setattr(SimFile, "pwritev", counted)
    owner.recover()
    assert written == [TRAILER_BYTES]


def test_checkpoint_excludes_queued_batches() -> None:
    """Otherwise the retry of a batch lost in the crash would be treated as a duplicate."""
    owner = make(30)
    owner.log.reconfigure(dataclasses.replace(PLAIN, checkpoint_bytes=1000))
    queued = owner.append(0, b"queued", producer_id=77)
    # A checkpoint is due when Raft writes an entry while the batch is queued.
    owner.log.write(None, [Entry(owner.term, owner.log.last_index + 1, MEMBERSHIP, b"others")])
    owner.log.stop_leading()
    owner.log.commit_to(owner.log.last_index)
    owner.log.writer.when_all_durable(lambda error: None)
    owner.scheduler.run_until_idle()
    owner.power_cut(0, keep="none")
    owner.recover()
    assert 77 not in owner.log.partition(0).producers.states
    assert owner.log.partition(0).end_offset == queued.base_offset


@pytest.mark.parametrize("kind", ["create", "write", "flush", "rename", "flush_dir"])
def test_checkpoint_that_fails_harms_nothing(kind: str) -> None:
    owner = make(0, dataclasses.replace(PLAIN, checkpoint_bytes=1000))
    path = DIRECTORY if kind == "flush_dir" else ".ckpt"
    owner.disk.fail(kind, path)
    for number in range(60):
        owner.wait_durable(0, owner.append(0, b"x" * 60, producer_id=number % 7))
        owner.scheduler.run_ready()
    assert not owner.disk._failures
    assert owner.log.state == "OPEN"
    assert owner.promised[0] == 60
    # The next one is due after as many bytes again.
    assert checkpoint_name(1) in owner.disk.list(DIRECTORY)
    owner.power_cut(1)
    owner.recover()


def test_checkpoint_of_another_segment_is_ignored() -> None:
    owner = make(10)
    packed = checkpoint.capture(owner.log.active, [], checkpoint.Transactions({}, b""))
    checkpoint.write_now(owner.disk, owner.log.active, packed)
    loaded = checkpoint.load(owner.disk, owner.log.active)
    assert loaded is not None
    assert loaded.position == owner.log.active.end
    owner.log.active.salt ^= 1
    assert checkpoint.load(owner.disk, owner.log.active) is None


# Chains.


def test_orphans_are_removed_and_unrelated_files_are_kept() -> None:
    owner = make(3)
    owner.power_cut(0, keep="none")
    for name in (segment_name(9), checkpoint_name(9), checkpoint_name(1) + ".tmp", "notes.txt"):
        owner.disk.replace(f"{DIRECTORY}/{name}", b"something")
    owner.recover()
    assert sorted(owner.report.orphans_removed) == sorted(
        [segment_name(9), checkpoint_name(9), checkpoint_name(1) + ".tmp"]
    )
    assert owner.disk.list(DIRECTORY) == [segment_name(1), "notes.txt"]


def test_killed_before_the_trailer_was_flushed() -> None:
    owner = rolled()
    segment = owner.log.segments[-2]
    inode = owner.disk._inode(segment.path)
    owner.log.close()
    # Simulate an unfinished flush: the trailer is in the page cache but not on the device.
    inode.pending.append((len(inode.durable) - 64, bytes(inode.durable)[-64:]))
    inode.durable.apply(len(inode.durable) - 64, None)
    owner.kill()
    owner.recover()
    owner.power_cut(0, keep="none")
    owner.recover()
    assert owner.log.segments[-2].state == "SEALED"


def test_dropped_parents_leave_offsets_where_they_were() -> None:
    """After retention deleted the first segments, the footers give the offsets."""
    owner = rolled()
    owner.append(1, b"x", producer_id=6)
    owner.scheduler.run_until_idle()
    ends = owner.log.end_offsets()
    starts = dict(owner.log.segments[0].end_offsets())
    owner.log.close()
    owner.disk.remove(ONE)
    log = owner.open()
    assert log.end_offsets() == ends
    for partition, start in starts.items():
        assert log.partition(partition).log_start_offset == start
        assert (
            log.read(partition, start, limit_offset=ends[partition], max_bytes=1).batches[0].base_offset
            == start
        )


def test_idle_partition_keeps_its_end_when_all_its_entries_are_dropped() -> None:
    owner = make(0, SMALL)
    owner.append(2, b"only", b"these")
    for number in range(60):
        owner.append(number % 2, b"x" * 60)
        owner.scheduler.advance(3)
    owner.scheduler.run_until_idle()
    assert len(owner.log.segments) >= 3
    owner.log.close()
    # The end comes from the footer of a later segment.
    owner.disk.remove(ONE)
    log = owner.open()
    assert log.partition(2).end_offset == log.partition(2).log_start_offset == 2
    assert log.partition(2).high_watermark == 2


# Producers.


def test_producers_come_from_the_footer_and_the_tail() -> None:
    owner = rolled(90)
    for seed in range(4):
        owner.power_cut(seed)
        owner.recover()
        assert owner.log.partition(0).producers.states
        for number in range(random.Random(seed).randrange(12)):
            owner.append(number % 3, b"x" * 60, producer_id=number % 5)
            owner.scheduler.advance(2)


def test_recovered_producers_count_as_active_now() -> None:
    owner = make(3, dataclasses.replace(PLAIN, producer_ttl_ms=1000))
    owner.power_cut(0, keep="none")
    owner.scheduler.advance(5000)
    owner.recover()
    assert owner.log.writer.expire_producers() == 0
    owner.scheduler.advance(1001)
    assert owner.log.writer.expire_producers() == 3


def test_failed_recovery_closes_its_files() -> None:
    owner = make(3)
    owner.power_cut(0, keep="none")
    for kind in ("read", "flush"):
        owner.disk.fail(kind)
        with pytest.raises(OSError, match="Input/output"):
            owner.open()
        assert not owner.disk.open_files


def test_full_disk_at_a_start_leaves_the_footer_for_later() -> None:
    owner = quick_owner()
    fill(owner)
    owner.power_cut(0, keep="all")
    owner.recover()
    owner.disk.fail("write", segment_name(1), error=errno.ENOSPC)
    owner.append(0, b"goes on")
    owner.scheduler.advance(100)
    assert (owner.log.state, owner.log.segments[0].state) == ("OPEN", "FULL")
    owner.scheduler.run_until_idle()
    assert owner.log.segments[0].state == "SEALED"
