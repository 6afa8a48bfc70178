"""Snapshots are written while the store serves requests. A failed one is abandoned, and a damaged one refused."""

from __future__ import annotations

import errno
from typing import Any

import msgpack
import pytest

from tests.unit.txn.store.node import Leader
from txn.store import (
    Applied,
    CorruptStore,
    Delete,
    Options,
    Put,
    UnknownFormat,
    frames,
)

OPTIONS = Options(
    snapshot_log_bytes=4000, snapshot_step_records=4, snapshot_step_bytes=1000, snapshot_pause_ms=1
)
PATH = "m/snapshot-0000000001"


def filled(keys: int = 40, options: Options = OPTIONS) -> Leader:
    node = Leader(None, options)
    fill(node, keys)
    return node


def fill(node: Leader, keys: int) -> None:
    for number in range(keys):
        node.apply(Put(f"/{number:03d}", "x" * 100))


def step(node: Leader) -> None:
    node.scheduler.run_iteration() or node.scheduler.advance(0.5)


def test_lsn_survives_in_an_empty_snapshot() -> None:
    node = Leader()
    for _ in range(30):
        node.apply(Put("/q", "x" * 100))
        node.apply(Delete("/q"))
    node.snapshot()
    node = node.reopened()
    assert (len(node.store), node.store.lsn) == (0, 60)
    assert node.apply(Put("/q/1", 1)) == Applied(61)


def test_one_iteration_writes_a_bounded_number_of_records() -> None:
    node = filled()
    node.replicated.snapshot(None)
    work, counts = node.snapshots._work, {0}
    while not node.snapshots.written:
        step(node)
        counts.add(work.records)
    assert sorted(counts) == list(range(0, 41, 4))


def test_one_iteration_writes_a_bounded_number_of_bytes() -> None:
    node = filled(40, Options(snapshot_step_bytes=250))
    node.snapshot()
    # A header, 14 chunks of 3 records (the third exceeds 250 bytes), and the end frame.
    assert node.disk.writes[PATH + ".new"] == 1 + 14 + 1


def test_concurrent_changes_are_served_but_not_in_the_snapshot() -> None:
    node = filled()
    expected = node.contents()
    node.replicated.snapshot(None)
    for number in range(60):
        step(node)
        node.apply(Put(f"/{number % 40:03d}", number), Delete(f"/{number * 7 % 40:03d}"), Put("/!", 1))
    node.scheduler.run_until_idle()
    again = node.reopened()
    assert (again.store.lsn, again.contents()) == (40, expected)


def test_snapshot_is_published_only_when_the_log_before_it_is_durable() -> None:
    node = filled()
    waiting: list[Any] = []
    node.snapshots.when_log_durable = waiting.append
    node.snapshot()
    assert node.disk.list("m") == ["snapshot-0000000001.new"]
    waiting[0](None)
    assert node.disk.list("m") == ["snapshot-0000000001"]


def test_next_snapshot_is_due_when_the_log_exceeds_the_limit_and_the_last_snapshot() -> None:
    node = filled(200)
    node.snapshot()
    size = len(node.disk.content(PATH))
    assert size > 3 * OPTIONS.snapshot_log_bytes
    while not node.snapshots.is_due:
        fill(node, 1)
    assert 0.7 * size < 110 * (node.store.lsn - 200) < 1.3 * size


@pytest.mark.parametrize("kind", ["create", "write", "flush", "rename"])
def test_failed_snapshot_is_retried_when_the_log_has_grown(kind: str) -> None:
    node = filled()
    node.disk.fail(kind, "snapshot", error=errno.ENOSPC)
    node.snapshot()
    assert isinstance(node.snapshots.last_error, OSError)
    assert not node.disk.list("m")
    assert not node.disk.open_files
    fill(node, 10)
    assert not node.snapshots.is_due
    fill(node, 40)
    assert node.snapshots.is_due
    node.snapshot()
    assert (node.snapshots.written, node.snapshots.last_error) == (1, None)
    assert node.contents() == node.reopened().contents()


@pytest.mark.parametrize("frame", [1, 2, 10, 11])
def test_snapshot_write_fails_at_any_frame(frame: int) -> None:
    """The snapshot has ten chunks of records and an end frame."""
    node = filled()
    node.disk.fail("write", "snapshot", error=errno.ENOSPC, after=frame)
    node.snapshot()
    assert node.snapshots.last_error is not None
    assert not node.disk.list("m")


def test_failed_directory_flush_is_fatal() -> None:
    node = filled()
    failures: list[OSError] = []
    node.snapshots.failed = failures.append
    node.disk.fail("flush_dir")
    node.snapshot()
    assert (len(failures), node.snapshots.written) == (1, 0)


@pytest.mark.parametrize("turns", range(0, 40, 2))
def test_stopping_at_any_moment_leaves_nothing_unfinished(turns: int) -> None:
    node = filled(30)
    node.replicated.snapshot(None)
    for _ in range(turns):
        step(node)
    node.snapshots.stop()
    node.scheduler.run_until_idle()
    assert not node.disk.open_files
    assert node.disk.list("m") in ([], ["snapshot-0000000001"])


# Loading.


def test_unfinished_files_are_removed_and_unrelated_ones_kept() -> None:
    node = filled(3)
    node.snapshot()
    for name in ("snapshot-0000000001.new", "fetched", "README"):
        node.disk.replace(f"m/{name}", b"something")
    assert Leader(node.disk).contents() == node.contents()
    assert node.disk.list("m") == ["README", "snapshot-0000000001"]


def test_any_damaged_byte_and_any_cut_is_refused() -> None:
    node = filled(6)
    node.snapshot()
    content = node.disk.content(PATH)
    for at in range(len(content)):
        for damaged in (content[:at], content[:at] + bytes([content[at] ^ 1]) + content[at + 1 :]):
            node.disk.replace(PATH, damaged)
            with pytest.raises((CorruptStore, UnknownFormat)) as caught:
                Leader(node.disk)
            assert caught.value.file == PATH
    assert not node.disk.open_files


def test_another_format_version() -> None:
    node = filled(1)
    node.snapshot()
    node.disk.overwrite(PATH, 8, b"\x07")
    with pytest.raises(UnknownFormat) as caught:
        Leader(node.disk)
    assert (caught.value.found, caught.value.known) == (7, frames.FORMAT_VERSION)


@pytest.mark.parametrize(
    ("contents", "reason"),
    [
        ([(9, [])], "a frame of kind 9"),
        ([(frames.RECORDS, ["/a", 1])], "cannot be decoded"),
        ([(frames.END, "text")], "cannot be decoded"),
        ([(frames.RECORDS, ["/a", 1, 0]), (frames.END, [2, 1, None])], "1 records instead of 2"),
        ([(frames.END, [0, 1, None])] * 2, "follow the snapshot's end"),
    ],
)
def test_whole_frames_that_make_no_sense_are_refused(contents: list[tuple[int, Any]], reason: str) -> None:
    data = frames.HEADER
    for kind, content in contents:
        payload = msgpack.packb(content)
        data += frames.encode_frame_header(len(data), kind, 1, payload) + payload
    disk = Leader().disk
    disk.replace(PATH, data)
    with pytest.raises(CorruptStore, match=reason):
        Leader(disk)
