"""Tests compaction of the segments that a range inherits from its ancestors. A job is atomic across power cuts."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

import pytest

from storage.log.replicated import ancestry
from storage.log.replicated.install_snapshot import SnapshotStaging
from storage.log.replicated.log_start import SegmentDeleter
from storage.log.replicated.replica import RangeReplica
from storage.recovery.check import check_directory
from storage.segment.format import CorruptLog, segment_name
from tests.support.campaigns import sized
from tests.support.sim.disk import PowerCut, SimDisk
from tests.support.sim.loop import SimScheduler
from tests.unit.storage.keyed_chains import KEYS, KeyedChain, KeyedRange, compact, last_values, records
from tests.unit.storage.log.test_replica_child import FIRST_OF_CHILD, made, opened, retire
from tests.unit.storage.replica_chains import copy_sealed
from tests.unit.storage.replica_model import FOLDER, TOPIC, states


def retired() -> KeyedChain:
    """Return a retired range of partitions 0 and 1 with four sealed segments."""
    chain = KeyedChain(3)
    retire(chain)
    chain.settle()
    return chain


def child_of(chain: KeyedChain, partition: int) -> KeyedRange:
    """Return a child whose own sealed segment overwrites one key and deletes another."""
    first = FIRST_OF_CHILD * (partition + 1)
    replica = made(chain.disk, chain.scheduler, [chain.replica], f"c{partition}", partition, partition, first)
    child = KeyedRange(chain.disk, chain.scheduler, replica)
    child.put(partition, b"k0", b"new")
    child.put(partition, b"k1", None)
    child.roll()
    return child


def reopened(disk: SimDisk, child: KeyedRange) -> RangeReplica:
    scheduler = SimScheduler()
    disk.scheduler = scheduler
    replica = opened(disk, child.replica.directory, child.replica.first, child.replica.last, scheduler)
    replica.commit_to(replica.last_index)
    return replica


def shape(replica: RangeReplica) -> Any:
    return (
        replica.last_index,
        replica.commit_index,
        [
            (log.log_start_offset, log.end_offset, log.high_watermark, log.epochs, states(log.producers))
            for log in replica._partitions
        ],
        last_values(replica),
    )


def files(disk: SimDisk, folder: str) -> list[str]:
    return [name for name in disk.list(folder) if name.endswith(".seg")]


def is_well(disk: SimDisk, *folders: str) -> bool:
    found = [finding for folder in folders for finding in check_directory(disk, folder)]
    return bool(found) and all(finding.status == "ok" for finding in found)


def test_old_values_are_removed_from_ancestor_segments() -> None:
    chain = retired()
    child, other = child_of(chain, 0), child_of(chain, 1)
    before, untouched = shape(child.replica), records(other.replica)
    theirs = {name: chain.disk.content(f"c1/{name}") for name in files(chain.disk, "c1")}
    outcome = compact(child)
    assert any(one.is_new for one in outcome.segments if one.segment_id < FIRST_OF_CHILD)
    assert shape(child.replica) == before
    left = records(child.replica)[0]
    assert len({key for _, key, _ in left}) == KEYS
    # The last batch of each segment keeps its offset, and its record if that is the latest of its key.
    assert sum(key == b"k0" for _, key, _ in left) == 1
    assert {name: chain.disk.content(f"c1/{name}") for name in files(chain.disk, "c1")} == theirs
    assert records(other.replica) == untouched
    assert len(files(chain.disk, "c0")) == len(child.replica.segments), "what was replaced is gone"
    for segment in child.replica.segments:
        if segment.generation:
            assert set(segment.indexes) == {0}, (
                "nothing of the other partition is in a file of the range's own"
            )
    child.replica.close()
    other.replica.close()
    assert is_well(chain.disk, "c0", "c1")
    again = reopened(chain.disk, child)
    assert shape(again) == before
    assert records(again)[0] == left
    assert again.chain.names == child.replica.chain.names
    assert again.chain.ancestry == child.replica.chain.ancestry


def test_deleted_value_is_removed_before_its_tombstone() -> None:
    child = child_of(retired(), 0)
    compact(child)
    assert last_values(child.replica)[0, b"k1"][1] is None
    compact(child, dirty=[], over=[FIRST_OF_CHILD])
    assert (0, b"k1") not in last_values(child.replica)
    child.replica.close()
    assert (0, b"k1") not in last_values(reopened(child.disk, child))


@pytest.mark.parametrize("keep", sized(["none", "random"], soak=["none", "random", "all", "sectors"]))
def test_a_crash_at_any_change_leaves_the_old_files_or_the_new_ones(keep: str) -> None:
    whole = child_of(retired(), 0)
    before, old = shape(whole.replica), records(whole.replica)
    compact(whole)
    new = records(whole.replica)
    seen = {"old": 0, "new": 0}
    at = 0
    while True:
        at += 1
        child = child_of(retired(), 0)
        child.disk.stop_after(at)
        try:
            compact(child)
        except PowerCut:
            pass
        else:
            break
        disk = child.disk.crash(at, keep=keep)
        assert not any(finding.damaged for finding in check_directory(disk, "c0"))
        replica = reopened(disk, child)
        assert shape(replica) == before
        found = records(replica)
        assert found in (old, new)
        seen["new" if found == new else "old"] += 1
        assert len(files(disk, "c0")) == len(replica.segments), "recovery removes the unlisted files"
        assert disk.scheduler is not None
        again = KeyedRange(disk, disk.scheduler, replica)
        compact(again)
        assert records(replica) == new
    assert seen["old"] > 10, seen
    assert seen["new"] > 2, seen


def test_retention_deletes_compacted_ancestor_segments() -> None:
    child = child_of(retired(), 0)
    compact(child)
    log = child.replica.partition(0)
    log.advance_log_start(child.replica.segments[2].indexes[0].start_offset)
    assert child.deleter.drop() == [1, 2]
    child.scheduler.advance(100)
    child.put(0, b"k0", b"newer")
    child.roll()
    compact(child, dirty=[FIRST_OF_CHILD + 1])
    assert {slot[0] for slot in child.replica.chain.names} == {3, 4, FIRST_OF_CHILD, FIRST_OF_CHILD + 1}
    before = shape(child.replica)
    child.replica.close()
    assert is_well(child.disk, "c0")
    again = reopened(child.disk, child)
    again.partition(0).advance_log_start(before[2][0][0])
    assert shape(again) == before


# Splits and merges after compaction.


def merged_of(children: list[KeyedRange], folder: str = "m", segment_id: int = 9000) -> KeyedRange:
    first = children[0]
    replica = made(first.disk, first.scheduler, [one.replica for one in children], folder, 0, 1, segment_id)
    return KeyedRange(first.disk, first.scheduler, replica)


def ended_children(*, is_compacted: Callable[[int], bool] = lambda partition: True) -> list[KeyedRange]:
    chain = retired()
    children = [child_of(chain, partition) for partition in (0, 1)]
    for partition, child in enumerate(children):
        if is_compacted(partition):
            compact(child)
        child.roll(retires=True)
    return children


@pytest.mark.parametrize("compacted", [(), (0,), (1,), (0, 1)], ids=str)
def test_ranges_merge_whichever_compacted_their_shared_segments(compacted: tuple[int, ...]) -> None:
    children = ended_children(is_compacted=lambda partition: partition in compacted)
    wanted = [records(child.replica)[number] for number, child in enumerate(children)]
    merged = merged_of(children)
    assert [records(merged.replica)[number] for number in (0, 1)] == wanted
    ids = [one.segment_id for one in merged.replica.segments]
    in_parts = len(ids) - len(set(ids))
    assert bool(in_parts) == bool(compacted), "of one segment two files"
    before = shape(merged.replica)
    merged.put(0, b"k2", b"newest")
    merged.put(1, b"k2", b"newest")
    merged.roll()
    values = last_values(merged.replica)
    compact(merged, dirty=None)
    left = records(merged.replica)
    for number in (0, 1):
        assert len([key for _, key, _ in left[number]]) == KEYS
    assert last_values(merged.replica) == values
    merged.replica.close()
    assert is_well(merged.disk, "m")
    again = reopened(merged.disk, merged)
    assert records(again) == left
    assert shape(again)[2][0][3][:1] == before[2][0][3][:1]
    # Split again, from the files of the merged range.
    chain = KeyedRange(merged.disk, merged.disk.scheduler, again)  # type: ignore[arg-type]
    chain.roll(retires=True)
    for number in (0, 1):
        part = made(chain.disk, chain.scheduler, [again], f"d{number}", number, number, 20_000 + number)
        assert records(part)[number] == left[number]
        assert [one for one in part.chain.names.values() if one.cleaned_ms is None] == []
        part.close()
        assert is_well(chain.disk, f"d{number}")


def test_children_inherit_the_compaction_state_of_segments() -> None:
    """A shared segment counts as compacted only if both parents have compacted it."""
    for compacted in ((0, 1), (0,), ()):
        merged = merged_of(ended_children(is_compacted=lambda number, known=compacted: number in known))
        replica = merged.replica
        assert all(one.cleaned_ms is not None for one in replica.chain.names.values())
        shared = 0
        for segment in replica.segments[:-1]:
            spans = {first for first, _ in replica.chain.spans_of(segment)}
            shared += len(spans) > 1
            # otherwise it was sealed at retirement
            was_sealed = segment.segment_id not in replica.chain.ancestry.lasts
            is_known = replica.chain.slot_of(segment) in replica.chain.names
            assert is_known == (spans <= set(compacted) and was_sealed)
        assert shared, "something has two spans"


@pytest.mark.parametrize("keep", ["none", "all", "random"])
def test_a_power_cut_while_compacted_ranges_merge_leaves_none_or_a_whole_one(keep: str) -> None:
    whole = merged_of(ended_children())
    wanted, names = shape(whole.replica), whole.replica.chain.names
    seen = {"none": 0, "whole": 0}
    at = 0
    while True:
        at += 1
        children = ended_children()
        children[0].disk.stop_after(at)
        try:
            merged_of(children)
        except PowerCut:
            pass
        else:
            break
        disk = children[0].disk.crash(at, keep=keep)
        if ancestry.is_whole(disk, "m"):
            seen["whole"] += 1
            assert not any(finding.damaged for finding in check_directory(disk, "m"))
            replica = reopened(disk, whole)
            assert shape(replica) == wanted
            assert replica.chain.names == names
        else:
            seen["none"] += 1
    assert seen["none"] > 10, seen
    assert keep != "all" or seen["whole"], seen


# Snapshot installs.


def aside_of(disk: SimDisk) -> SnapshotStaging:
    return SnapshotStaging(disk, "c0", TOPIC, 0, 0)


def copied(source: KeyedRange, disk: SimDisk) -> SnapshotStaging:
    aside = aside_of(disk)
    aside.listed(source.replica.chain.ancestry.packed())
    copy_sealed(source.replica, aside, disk)
    return aside


def forgetful() -> KeyedRange:
    """Return a range from which compaction has removed both a value and its tombstone."""
    source = child_of(retired(), 0)
    compact(source)
    compact(source, dirty=[], over=[FIRST_OF_CHILD])
    assert (0, b"k1") not in last_values(source.replica)
    return source


def test_snapshot_install_includes_the_ancestor_segments() -> None:
    """Otherwise a value whose tombstone has expired would reappear."""
    source, target = forgetful(), child_of(retired(), 0)
    assert (0, b"k1") in last_values(target.replica)
    aside = copied(source, target.disk)
    aside.name(lambda _: None)
    target.scheduler.advance(10)
    target.replica.close()
    replica = reopened(target.disk, target)
    assert records(replica) == records(source.replica)
    assert [(one.segment_id, one.generation) for one in replica.segments] == [
        (one.segment_id, one.generation) for one in source.replica.segments
    ]
    assert len(files(target.disk, "c0")) == len(replica.segments)
    replica.close()
    assert is_well(target.disk, "c0")


@pytest.mark.parametrize("keep", ["none", "all", "random"])
def test_snapshot_install_with_ancestors_recovers_from_a_crash(keep: str) -> None:
    source = forgetful()
    new = records(source.replica)
    seen = {"old": 0, "new": 0}
    at = 0
    while True:
        at += 1
        target = child_of(retired(), 0)
        old = records(target.replica)
        target.disk.stop_after(10_000)
        aside = copied(source, target.disk)
        target.disk.stop_after(at)
        told: list[Any] = []
        try:
            aside.name(told.append)
            target.scheduler.run_until(lambda told=told: bool(told), max_ms=100)
            target.replica.close()
            reopened(target.disk, target)
        except PowerCut:
            pass
        else:
            break
        disk = target.disk.crash(at, keep=keep)
        assert not any(finding.damaged for finding in check_directory(disk, "c0"))
        replica = reopened(disk, target)
        found = records(replica)
        assert found in (old, new)
        seen["new" if found == new else "old"] += 1
        assert len(files(disk, "c0")) == len(replica.segments)
    assert seen["old"] > 5, seen
    assert seen["new"] > 10, seen


def test_snapshot_from_the_log_start_without_its_ancestors_is_refused() -> None:
    source, target = forgetful(), child_of(retired(), 0)
    aside = aside_of(target.disk)
    segment = source.replica.chain.own_segments[0]
    name = (segment.segment_id, segment.generation)
    file = aside.create(name)
    file.pwritev([segment.file().pread(segment.file_size, 0)], 0)
    file.close()
    with pytest.raises(CorruptLog, match="lacks the range's ancestors"):
        list(aside.check(name))
    aside.listed(source.replica.chain.ancestry.packed())
    list(aside.check(name))


def test_incomplete_copy_of_the_ancestors_is_refused() -> None:
    source, target = forgetful(), child_of(retired(), 0)
    aside = aside_of(target.disk)
    aside.listed(source.replica.chain.ancestry.packed())
    segment = source.replica.segments[0]
    data = segment.file().pread(segment.file_size, 0)
    name = (segment.segment_id, segment.generation)
    for changed in (data[:-1], data[:4200] + bytes([data[4200] ^ 1]) + data[4201:]):
        file = aside.create(name)
        file.pwritev([changed], 0)
        file.close()
        with pytest.raises(CorruptLog):
            list(aside.check(name))
        target.disk.remove(aside.path(name))


# Joining small segments.


def small(segments: int = 4) -> KeyedChain:
    """Return a chain of small, fully compacted segments."""
    chain = KeyedChain(segments)
    compact(chain)
    return chain


def joined(chain: Any, ids: list[int]) -> None:
    compact(chain, join=ids)


def whole_shape(replica: RangeReplica) -> Any:
    return shape(replica), records(replica)


def test_joined_segment_replaces_its_parts() -> None:
    chain = small()
    replica = chain.replica
    before, first_index = whole_shape(replica), replica.first_index
    joined(chain, [1, 2, 3])
    assert whole_shape(replica) == before
    assert [one.segment_id for one in replica.segments] == [3, 4, 5]
    assert list(replica.segments[0].header.ids) == [1, 2, 3]
    assert replica.first_index == first_index
    assert set(replica.chain.names) == {(3, 0), (4, 0)}
    assert files(chain.disk, FOLDER) == [
        segment_name(one.segment_id, one.generation) for one in replica.segments
    ]
    # Join again, including the newer segments.
    chain.fill(4)
    chain.roll(6)
    chain.settle()
    compact(chain, dirty=[5])
    values = last_values(replica)
    joined(chain, [3, 4, 5])
    assert list(replica.segments[0].header.ids) == [1, 2, 3, 4, 5]
    assert last_values(replica) == values
    before = whole_shape(replica)
    replica.close()
    assert is_well(chain.disk, FOLDER)
    scheduler = SimScheduler()
    chain.disk.scheduler = scheduler
    again = opened(chain.disk, FOLDER, 0, 1, scheduler)
    again.commit_to(again.last_index)
    assert whole_shape(again) == before


@pytest.mark.parametrize("keep", sized(["none", "random"], soak=["none", "random", "all", "sectors"]))
def test_crash_during_a_join_leaves_the_parts_or_the_joined_segment(keep: str) -> None:
    before = whole_shape(small().replica)
    seen = {3: 0, 5: 0}
    at = 0
    while True:
        at += 1
        chain = small()
        chain.disk.stop_after(at)
        try:
            joined(chain, [1, 2, 3])
        except PowerCut:
            pass
        else:
            break
        disk = chain.disk.crash(at, keep=keep)
        assert not any(finding.damaged for finding in check_directory(disk, FOLDER))
        scheduler = SimScheduler()
        disk.scheduler = scheduler
        replica = opened(disk, FOLDER, 0, 1, scheduler)
        replica.commit_to(replica.last_index)
        assert whole_shape(replica) == before
        seen[len(replica.segments)] += 1
        assert len(files(disk, FOLDER)) == len(replica.segments)
    assert seen[5] > 10, seen
    assert seen[3] > 2, seen


def test_snapshot_install_keeps_joined_segments() -> None:
    from tests.unit.storage.replica_chains import aside_of as plain_aside

    source, target = small(), small(2)
    joined(source, [1, 2, 3])
    aside = plain_aside(target.disk)
    copy_sealed(source.replica, aside, target.disk)
    assert [number for number, _ in aside.chain] == [3, 4]
    aside.name(lambda _: None)
    target.scheduler.advance(10)
    target.replica.close()
    scheduler = SimScheduler()
    target.disk.scheduler = scheduler
    replica = opened(target.disk, FOLDER, 0, 1, scheduler)
    assert list(replica.segments[0].header.ids) == [1, 2, 3]
    theirs = source.replica
    replica.write(None, theirs.chain.entries(replica.last_index + 1, theirs.last_index, 10_000))
    replica.commit_to(theirs.commit_index)
    assert records(replica) == records(theirs)


def test_ancestor_segments_are_joined_too() -> None:
    """Parts that a power cut left behind are not counted twice."""
    at, seen = 0, set()
    while True:
        at += 1
        child = child_of(retired(), 0)
        compact(child)
        before = whole_shape(child.replica)
        child.disk.stop_after(at)
        try:
            joined(child, [1, 2, 3, 4])
        except PowerCut:
            pass
        else:
            break
        disk = child.disk.crash(at, keep="all")
        assert not any(finding.damaged for finding in check_directory(disk, "c0"))
        replica = reopened(disk, child)
        assert whole_shape(replica) == before
        seen.add(len(replica.segments))
    assert seen == {3, 6}
    assert whole_shape(child.replica) == before
    assert list(child.replica.segments[0].header.ids) == [1, 2, 3, 4]
    assert child.replica.chain.slot_of(child.replica.segments[0]) == (4, 0)
    child.disk.stop_after(10_000)
    child.roll(retires=True)
    again = made(child.disk, child.scheduler, [child.replica], "g", 0, 0, 40_000)
    assert records(again) == before[1]
    log = again.partition(0)
    log.advance_log_start(again.segments[1].indexes[0].start_offset)
    assert SegmentDeleter(child.disk, child.scheduler, again).drop() == [4]
