"""Tests compaction of a replica's sealed segments. A job replaces all of its files or none, across power cuts."""

from __future__ import annotations

from typing import Any

import pytest

from storage.log.replicated.compacted_names import read_names
from storage.recovery.check import check_directory
from storage.segment.format import CorruptLog, segment_name
from storage.segment.sidecar import Aborted
from tests.support.campaigns import sized
from tests.support.sim.disk import PowerCut, SimDisk
from tests.support.sim.loop import SimScheduler
from tests.unit.storage.keyed_chains import (
    KEYS,
    PER_SEGMENT,
    KeyedChain,
    compact,
    last_values,
    records,
    start_job,
)
from tests.unit.storage.replica_chains import aside_of, content, copy_sealed
from tests.unit.storage.replica_model import FOLDER, open_one, states
from wire.records.batch import TRANSACTIONAL_BIT


def shape(replica: Any) -> Any:
    """Return the properties that compaction must not change."""
    return (
        replica.last_index,
        replica.commit_index,
        replica.chain.last_term,
        [segment.segment_id for segment in replica.segments],
        [
            (
                log.log_start_offset,
                log.end_offset,
                log.high_watermark,
                log.epochs,
                states(log.producers),
            )
            for log in replica._partitions
        ],
        last_values(replica),
    )


def reopened(disk: SimDisk) -> Any:
    """Reopen the replica and commit its whole log."""
    scheduler = SimScheduler()
    disk.scheduler = scheduler
    replica = open_one(disk, scheduler)
    replica.commit_to(replica.last_index)
    return replica


def seg_files(disk: SimDisk) -> list[str]:
    return sorted(name for name in disk.list(FOLDER) if name.endswith(".seg"))


def test_the_last_value_of_each_key_stays_and_nothing_else_changes() -> None:
    chain = KeyedChain(terms=True)
    replica = chain.replica
    before = shape(replica)
    members = replica.chain.members_known()[-1][1]
    count = sum(map(len, records(replica).values()))
    terms = {index: replica.chain.term_at(index) for index in range(3 * PER_SEGMENT, replica.last_index + 1)}
    compact(chain)
    assert shape(replica) == before
    left = records(replica)
    assert sum(map(len, left.values())) < count - 10
    for partition, found in left.items():
        sealed = [one for one in found if one[0] < replica.active.indexes[partition].start_offset]
        assert len({key for _, key, _ in sealed}) == len(sealed) == KEYS
    assert seg_files(chain.disk) == [
        segment_name(1, 1),
        segment_name(2, 1),
        segment_name(3),
        segment_name(4),
    ], "the third segment is unchanged, and the replaced files are deleted"
    # Followers can be sent appends only from after the compacted segments.
    assert replica.first_index == 2 * PER_SEGMENT + 1
    assert replica.chain.term_at(2 * PER_SEGMENT) is not None
    assert replica.chain.term_at(2 * PER_SEGMENT - 1) is None
    assert {index: replica.chain.term_at(index) for index in terms} == terms
    assert replica.chain.members_known() == [(2 * PER_SEGMENT, members)]
    replica.close()
    assert {finding.status for finding in check_directory(chain.disk, FOLDER)} == {"ok"}
    again = reopened(chain.disk)
    assert shape(again) == before
    assert records(again) == left
    assert again.first_index == 2 * PER_SEGMENT + 1
    assert {index: again.chain.term_at(index) for index in terms} == terms
    assert again.chain.term_at(2 * PER_SEGMENT) == replica.chain.term_at(2 * PER_SEGMENT)
    assert again.chain.names == replica.chain.names
    assert {one.cleaned_ms for one in again.chain.names.values()} != {None}


def test_compacted_replica_still_works_as_a_raft_log() -> None:
    chain = KeyedChain()
    compact(chain)
    chain.fill(4)
    # A roll that is truncated.
    kept = chain.replica.last_index
    chain.roll(5)
    chain.replica.write(kept + 1, [])
    chain.fill(1)
    chain.roll(5)
    chain.settle()
    compact(chain, dirty=[4])
    assert [one.header.generation for one in chain.replica.segments] == [1, 1, 1, 1, 0]
    assert chain.replica.first_index == chain.replica.last_index + 1, (
        "only the active segment remains in the Raft log"
    )
    assert chain.replica.chain.last_term == 1
    before = shape(chain.replica)
    chain.replica.close()
    assert shape(reopened(chain.disk)) == before


@pytest.mark.parametrize("keep", sized(["none", "random"], soak=["none", "random", "all", "sectors"]))
def test_a_crash_at_any_change_leaves_the_old_files_or_the_new_ones(keep: str) -> None:
    whole = KeyedChain()
    before, old = shape(whole.replica), records(whole.replica)
    compact(whole)
    new = records(whole.replica)
    seen = {"old": 0, "new": 0}
    at = 0
    while True:
        at += 1
        chain = KeyedChain()
        chain.disk.stop_after(at)
        try:
            compact(chain)
        except PowerCut:
            pass
        else:
            break
        disk = chain.disk.crash(at, keep=keep)
        assert not any(finding.damaged for finding in check_directory(disk, FOLDER))
        replica = reopened(disk)
        assert shape(replica) == before
        found = records(replica)
        assert found in (old, new)
        seen["new" if found == new else "old"] += 1
        assert len(seg_files(disk)) == 4, "recovery removes the unlisted files"
        # The next compaction reaches the same result.
        chain.disk, chain.scheduler, chain.replica = disk, disk.scheduler, replica
        chain.compaction = chain.compaction_of()
        compact(chain)
        assert records(replica) == new
        assert shape(replica) == before
    assert seen["old"] > 10, seen
    assert seen["new"] > 2, seen


def test_crash_during_retention_after_a_compaction_leaves_no_gap() -> None:
    at, first = 0, set()
    while True:
        at += 1
        chain = KeyedChain(4)
        chain.disk.stop_after(10_000)
        compact(chain)
        for segment in chain.replica.segments[:3]:
            for partition, end in segment.end_offsets().items():
                chain.replica.partition(partition).advance_log_start(end)
        chain.disk.stop_after(at)
        try:
            assert chain.deleter.drop() == [1, 2, 3]
            chain.scheduler.advance(100)
            compact(chain)
        except PowerCut:
            pass
        else:
            break
        replica = reopened(chain.disk.crash(at, keep="random"))
        first.add(replica.segments[0].segment_id)
        assert replica.last_index == chain.replica.last_index
    assert first == {1, 2, 3, 4}
    assert set(read_names(chain.disk, FOLDER)) == {(4, 0)}, "deleted segments are no longer listed"


def test_nothing_is_dropped_while_files_are_being_replaced() -> None:
    chain = KeyedChain()
    for segment in chain.replica.segments[:2]:
        for partition, end in segment.end_offsets().items():
            chain.replica.partition(partition).advance_log_start(end)
    _, work = start_job(chain)
    assert not chain.deleter.is_idle
    assert chain.deleter.drop() == ()
    idle: list[Any] = []
    chain.deleter.when_idle(idle.append)
    chain.scheduler.advance(100)
    assert not idle
    work()
    chain.scheduler.advance(100)
    assert idle == [None]
    assert chain.deleter.drop() == [1, 2]


def test_tombstones_stay_until_they_expire() -> None:
    chain = KeyedChain(2)
    chain.replica.write(None, [chain.keyed(0, b"k0", None, -1, 0)])
    chain.roll(4)
    chain.settle()
    outcome = compact(chain)
    assert [one.tombstones for one in outcome.segments] == [False, False, True]
    assert last_values(chain.replica)[0, b"k0"][1] is None
    assert chain.replica.chain.names[3, 0].tombstones
    cleaned = chain.replica.chain.names[3, 0].cleaned_ms
    chain.fill(1)
    chain.settle()
    chain.scheduler.advance(10_000)
    compact(chain, dirty=[], over=[3])
    assert (0, b"k0") not in last_values(chain.replica)
    assert not chain.replica.chain.names[3, 0].tombstones
    assert chain.replica.chain.names[3, 0].cleaned_ms == cleaned, "counted from the first time"


def test_closing_during_adoption_tells_the_caller() -> None:
    """The node runs one job at a time, so a caller that waited for ever would stop all compaction."""
    chain = KeyedChain(3)
    task, work = start_job(chain)
    work()
    chain.replica.close()
    chain.scheduler.advance(100)
    with pytest.raises(OSError, match="closed"):
        task.result()


def test_aborted_records_are_removed_once_their_transaction_is_resolved() -> None:
    chain = KeyedChain(1)
    first = chain.ends[0]
    for value in (b"old", b"aborted", b"aborted too"):
        bits = 0 if value == b"old" else TRANSACTIONAL_BIT
        chain.replica.write(None, [chain.keyed(0, b"k", value, 500 if bits else -1, 0, bits)])
    chain.fill(2)
    chain.roll(3)
    chain.settle()
    aborted = {"aborted": [Aborted(500, first + 1, first + 2)]}
    before = shape(chain.replica)[:-1]
    compact(chain, **aborted)
    values = [value for _, key, value in records(chain.replica)[0] if key == b"k"]
    assert values == [b"old"]
    assert shape(chain.replica)[:-1] == before


@pytest.mark.parametrize("what", ["write", "flush", "rename", "remove", "flush_dir"])
def test_disk_error_changes_nothing_or_fails_the_replica(what: str) -> None:
    chain = KeyedChain()
    before = records(chain.replica)
    task, work = start_job(chain)
    # The worker flushes the directory too.
    path = {"flush_dir": "", "remove": ".seg"}.get(what, "compacted")
    chain.disk.fail(what, path, after=int(what == "flush_dir"))
    work()
    chain.scheduler.advance(1000)
    if what == "remove":
        task.result()
        assert len(records(chain.replica)[0]) < len(before[0])
    else:
        with pytest.raises(OSError, match="Errno 5"):
            task.result()
        assert records(chain.replica) == before
        assert chain.replica.state == ("FAILED" if what == "rename" else "OPEN")
        assert chain.deleter.is_idle == (what != "rename")
    if chain.replica.state == "OPEN":
        compact(chain)
        before = records(chain.replica)
        chain.replica.close()
    left = records(reopened(chain.disk))
    assert left == before or what == "rename"


def test_damaged_manifest_or_incomplete_file_is_refused() -> None:
    chain = KeyedChain()
    compact(chain)
    chain.replica.close()
    whole = chain.disk.content(f"{FOLDER}/{segment_name(2, 1)}")
    chain.disk.replace(f"{FOLDER}/{segment_name(2, 1)}", whole[:-1])
    with pytest.raises(CorruptLog, match="no footer"):
        reopened(chain.disk)
    chain.disk.replace(f"{FOLDER}/{segment_name(2, 1)}", whole)
    chain.disk.overwrite(f"{FOLDER}/compacted", 5, b"\x07")
    damaged = [finding for finding in check_directory(chain.disk, FOLDER) if finding.damaged]
    assert [one.path for one in damaged] == [f"{FOLDER}/compacted"]
    with pytest.raises(CorruptLog, match="damaged"):
        reopened(chain.disk)


def test_missing_listed_file_is_detected() -> None:
    chain = KeyedChain()
    compact(chain)
    chain.replica.close()
    chain.disk.remove(f"{FOLDER}/{segment_name(2, 1)}")
    with pytest.raises(CorruptLog, match="absent"):
        reopened(chain.disk)


# Snapshot installs.


def test_snapshot_install_keeps_compacted_segments() -> None:
    source, target = KeyedChain(4, terms=True), KeyedChain(1)
    compact(source)
    assert any(one.header.generation for one in source.replica.segments)
    copy_sealed(source.replica, aside_of(target.disk), target.disk)
    aside = aside_of(target.disk)
    copy_sealed(source.replica, aside, target.disk)
    aside.name(lambda _: None)
    target.scheduler.advance(10)
    target.replica.close()
    replica = reopened(target.disk)
    theirs = source.replica
    assert replica.last_index == 4 * PER_SEGMENT
    assert replica.first_index == theirs.first_index
    replica.write(None, theirs.chain.entries(replica.last_index + 1, theirs.last_index, 10_000))
    replica.commit_to(theirs.commit_index)
    assert shape(replica)[:4] == shape(theirs)[:4]
    assert records(replica) == records(theirs)
    assert content(replica) == content(theirs)
    for mine, other in zip(replica._partitions, theirs._partitions, strict=True):
        assert (mine.end_offset, mine.epochs) == (other.end_offset, other.epochs)
        assert states(mine.producers) == states(other.producers)
    # The receiver does not know when the segments were compacted, so it treats them all as dirty.
    assert {one.cleaned_ms for one in replica.chain.names.values()} == {None}
    replica.close()
    assert {finding.status for finding in check_directory(target.disk, FOLDER)} == {"ok"}


def test_a_chain_whose_newest_segment_was_compacted_names_the_same_child() -> None:
    source, target = KeyedChain(2), KeyedChain(0)
    for _ in range(2):
        source.replica.write(None, [source.keyed(0, b"k", b"again", -1, 0)])
    source.replica.write(None, [source.keyed(1, b"k", b"again", -1, 0)])
    source.roll(4)
    source.settle()
    compact(source)
    assert source.replica.segments[2].header.generation == 1
    assert source.replica.first_index == source.replica.active.header.numbered.first_index
    aside = aside_of(target.disk)
    copy_sealed(source.replica, aside, target.disk)
    aside.name(lambda _: None)
    target.scheduler.advance(10)
    target.replica.close()
    replica = reopened(target.disk)
    assert replica.active.file().pread(4096, 0) == source.replica.active.file().pread(4096, 0)
    assert records(replica) == records(source.replica)


def test_snapshot_install_of_a_compacted_chain_recovers_from_a_crash() -> None:
    source = KeyedChain(4)
    compact(source)
    new = records(source.replica)
    at = 0
    while True:
        at += 1
        target = KeyedChain(2)
        compact(target)
        aside = aside_of(target.disk)
        copy_sealed(source.replica, aside, target.disk)
        told: list[Any] = []
        aside.name(told.append)
        target.scheduler.run_until(lambda told=told: bool(told), max_ms=100)
        disk = target.disk.crash(at, keep="random")
        disk.stop_after(at)
        try:
            replica = reopened(disk)
        except PowerCut:
            assert not any(finding.damaged for finding in check_directory(disk.crash(at), FOLDER))
            replica = reopened(disk.crash(at, keep="random"))
        else:
            break
        end = replica.partition(0).high_watermark
        assert records(replica)[0] == [one for one in new[0] if one[0] < end]
        assert replica.first_index == source.replica.first_index
    assert at > 10


def test_every_byte_of_a_compacted_copy_is_checked() -> None:
    source, target = KeyedChain(3), KeyedChain(0)
    compact(source)
    segment = source.replica.segments[1]
    assert segment.header.generation
    data = segment.file().pread(segment.file_size, 0)

    def check(changed: bytes) -> None:
        aside = aside_of(target.disk)
        file = aside.create((segment.segment_id, segment.generation))
        file.pwritev([changed], 0)
        for _ in aside.check((segment.segment_id, segment.generation)):
            pass

    check(data)
    end = segment.end
    for at in (*range(0, 40, 5), *range(4096, len(data) - 1, 3)):
        if end <= at < end + 93:
            continue  # the end mark is ignored once the footer exists
        with pytest.raises(CorruptLog):
            check(data[:at] + bytes([data[at] ^ 1]) + data[at + 1 :])
