"""`RealFile` moves cold reads, slow writes and the freeing of large files off the event loop."""

from __future__ import annotations

import errno
import os
import threading
import time
from queue import SimpleQueue

import pytest

from storage.io import write_behind
from storage.io.disk import ColdRead
from storage.io.real_disk import RealDisk
from storage.io.real_file import LARGE_FILE_BYTES

HANG_S = 60
DATA = bytes(range(256)) * 512


class Loop:
    """Runs the callbacks of a disk in the test's thread."""

    def __init__(self):
        self._calls = SimpleQueue()

    def call_soon(self, callback, *args):
        self._calls.put((callback, args))

    def run_until(self, condition):
        while not condition():
            callback, args = self._calls.get(timeout=HANG_S)
            callback(*args)


class SlowDevice:
    """Replaces `os.pwritev`. A write sleeps, and one in another thread also waits for `release`."""

    def __init__(self, monkeypatch):
        self.release = threading.Event()
        self.error = None
        self.writes_on_loop = 0
        self._real = os.pwritev
        self._loop_thread = threading.current_thread()
        monkeypatch.setattr(os, "pwritev", self._pwritev)
        monkeypatch.setattr(write_behind, "REMEMBERED_S", 3600)
        monkeypatch.setattr(write_behind, "WATCHED_S", 3600)

    def _pwritev(self, fd, buffers, position):
        if threading.current_thread() is self._loop_thread:
            self.writes_on_loop += 1
            time.sleep(2 * write_behind.SLOW_WRITE_S)
        else:
            assert self.release.wait(HANG_S)
        if self.error is not None:
            raise self.error
        return self._real(fd, buffers, position)


@pytest.fixture
def loop():
    return Loop()


@pytest.fixture
def disk(tmp_path, loop):
    disk = RealDisk(tmp_path, loop.call_soon)
    yield disk
    disk.close()


@pytest.fixture
def file(disk):
    file = disk.open("f", create=True)
    yield file
    file.close()


@pytest.fixture
def device(file, monkeypatch):
    """`file` has b"ab" in the page cache, and b"cdef" in its queue."""
    device = SlowDevice(monkeypatch)
    for position, data in ((0, b"a"), (1, b"b"), (2, b"cd"), (4, b"ef")):
        assert file.append([data], position) == len(data)
    assert (device.writes_on_loop, file.is_behind) == (2, True)
    yield device
    device.release.set()


def test_queued_appends_are_readable_and_reported_only_when_written(tmp_path, loop, disk, file, device):
    written, flushed = [], []
    file.when_written(lambda error: written.append((error, (tmp_path / "f").read_bytes())))
    disk.start_flush(file, lambda error: flushed.append((error, (tmp_path / "f").read_bytes())))
    assert (tmp_path / "f").read_bytes() == b"ab"
    for read in (file.pread, file.pread_cached):
        assert [read(6, 0), read(2, 3), read(2, 1), read(1, 0)] == [b"abcdef", b"de", b"bc", b"a"]
    device.release.set()
    loop.run_until(lambda: flushed)
    assert written == flushed == [(None, b"abcdef")]
    assert (device.writes_on_loop, file.is_behind) == (2, False)


@pytest.mark.parametrize(
    ("call", "expected"),
    [
        (lambda file: file.close(), b"abcdef"),
        (lambda file: file.flush(), b"abcdef"),
        (lambda file: file.truncate(3), b"abc"),
        (lambda file: file.pwritev([b"X"], 4), b"abcdXf"),
    ],
)
def test_other_operations_come_after_the_queued_appends(tmp_path, disk, file, device, call, expected):
    device.release.set()
    call(file)
    disk.close()
    assert (tmp_path / "f").read_bytes() == expected


def test_a_failed_append_fails_waiters_flushes_and_later_writes(loop, disk, file, device):
    device.error = OSError(errno.EIO, "planned")
    outcomes = []
    file.when_written(outcomes.append)
    device.release.set()
    loop.run_until(lambda: outcomes)
    disk.start_flush(file, outcomes.append)
    loop.run_until(lambda: len(outcomes) == 2)
    assert outcomes == [device.error, device.error]
    device.error = None
    for call in (file.flush, lambda: file.append([b"g"], 6)):
        with pytest.raises(OSError, match="planned"):
            call()


def test_appends_return_to_the_loop_when_the_device_has_recovered(loop, file, device, monkeypatch):
    device.release.set()
    loop.run_until(lambda: not file.is_behind)
    monkeypatch.setattr(write_behind, "REMEMBERED_S", 0)
    file.append([b"g"], 6)
    assert (device.writes_on_loop, file.is_behind) == (3, False)


def test_the_queue_is_bounded(tmp_path, file, device, monkeypatch):
    monkeypatch.setattr(write_behind, "MAX_QUEUED_BYTES", 1)
    device.release.set()
    file.append([b"g"], 6)
    assert (tmp_path / "f").read_bytes().startswith(b"abcdef")


@pytest.mark.parametrize("size_bytes", [0, 100, len(DATA) - 7, len(DATA)])
def test_a_cached_read_equals_a_plain_one(file, size_bytes):
    file.pwritev([DATA], 0)
    assert file.pread_cached(size_bytes, 7) == DATA[7 : 7 + size_bytes]


def failing(code):
    def fail(*_):
        raise OSError(code, os.strerror(code))

    return fail


def test_a_cold_read_is_loaded_in_a_thread_and_its_error_is_reported(loop, file, monkeypatch):
    file.pwritev([DATA], 0)
    monkeypatch.setattr(os, "preadv", failing(errno.EAGAIN))
    reads, loaded = [], []

    def pread(_, size_bytes, position):
        reads.append((threading.current_thread().name, position, size_bytes))
        raise OSError(errno.EIO, "planned")

    monkeypatch.setattr(os, "pread", pread)
    with pytest.raises(ColdRead) as cold:
        file.pread_cached(100, 7)
    cold.value.load(lambda: loaded.append(None))
    loop.run_until(lambda: loaded)
    assert reads == [("read-0", 7, 100)]
    with pytest.raises(OSError, match="planned"):
        file.pread_cached(100, 7)


def test_without_rwf_nowait_a_read_blocks(file, monkeypatch):
    file.pwritev([DATA], 0)
    monkeypatch.setattr(os, "preadv", failing(errno.EOPNOTSUPP))
    assert file.pread_cached(100, 7) == DATA[7:107]


@pytest.mark.parametrize("is_open", [False, True])
def test_a_large_file_is_freed_in_a_thread(tmp_path, disk, file, monkeypatch, is_open):
    file.truncate(LARGE_FILE_BYTES)
    if not is_open:
        file.close()
    closers, close = [], os.close
    with monkeypatch.context() as patch:
        patch.setattr(os, "close", lambda fd: (closers.append(threading.current_thread().name), close(fd)))
        disk.remove("f")
        file.close()
        disk.close()
    assert not (tmp_path / "f").exists()
    assert [name.partition("-")[0] for name in closers if name.startswith(("write", "Main"))] == ["write"] * (
        1 + is_open
    )
