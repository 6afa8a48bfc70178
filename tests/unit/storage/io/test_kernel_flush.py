"""Tests asynchronous flushes in the kernel: completions, errors, and the fallback to threads."""

from __future__ import annotations

import asyncio
import errno
import os
import threading
from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager
from pathlib import Path

import pytest

from storage.io import kernel_flush, real_disk
from storage.io.kernel_flush import KernelFlush, Unsupported
from storage.io.real_disk import RealDisk
from tests.support.left_out import leave_out


@pytest.fixture(autouse=True)
def _only_where_the_kernel_does_this() -> None:
    try:
        KernelFlush(1).close()
    except Unsupported as error:
        leave_out("flushes by the kernel", str(error))


@asynccontextmanager
async def _disk(tmp_path: Path) -> AsyncIterator[RealDisk]:
    loop = asyncio.get_running_loop()
    disk = RealDisk(tmp_path, loop.call_soon_threadsafe, readers=loop)
    try:
        yield disk
    finally:
        disk.close()


async def _until(condition: Callable[[], bool]) -> None:
    async with asyncio.timeout(10):
        while not condition():
            await asyncio.sleep(0)


def _no_thread_flushes(monkeypatch: pytest.MonkeyPatch) -> None:
    def fail(fd: int) -> None:
        raise AssertionError("a thread flushed")

    monkeypatch.setattr(os, "fdatasync", fail)


async def test_each_completion_is_reported_once_without_threads(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    _no_thread_flushes(monkeypatch)
    before = threading.active_count()
    async with _disk(tmp_path) as disk:
        assert disk.flushed_by_kernel
        outcomes: list[tuple[int, OSError | None]] = []
        files = [disk.open(f"f{number}", create=True) for number in range(20)]
        for turn in range(5):
            for number, file in enumerate(files):
                file.pwritev([b"x" * 5000], turn * 5000)
                disk.start_flush(file, lambda error, number=number: outcomes.append((number, error)))  # type: ignore[misc]
        await _until(lambda: len(outcomes) >= 100)
        await asyncio.sleep(0.05)
        assert sorted(outcomes) == [(number, None) for number in range(20) for _ in range(5)]
        assert threading.active_count() == before


async def test_flush_may_start_in_the_callback_of_another(tmp_path: Path) -> None:
    async with _disk(tmp_path) as disk:
        file = disk.open("f", create=True)
        left = [200]

        def again(error: OSError | None) -> None:
            assert error is None
            left[0] -= 1
            if left[0]:
                disk.start_flush(file, again)

        disk.start_flush(file, again)
        await _until(lambda: not left[0])


async def test_a_descriptor_outlives_its_file_until_the_flush_ended(tmp_path: Path) -> None:
    async with _disk(tmp_path) as disk:
        file = disk.open("f", create=True)
        outcomes: list[OSError | None] = []
        disk.start_flush(file, outcomes.append)
        file.close()
        os.fstat(file.fileno())
        await _until(lambda: bool(outcomes))
        assert outcomes == [None]
        with pytest.raises(OSError, match="Bad file"):
            os.fstat(file.fileno())


async def test_kernel_errors_are_reported(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """A test cannot make a real disk fail, so it injects the event of a failed flush."""
    async with _disk(tmp_path) as disk:
        assert disk._kernel is not None
        real = disk._kernel.collect
        monkeypatch.setattr(
            disk._kernel,
            "collect",
            lambda: [(ended, OSError(errno.EIO, "device")) for ended, _ in real()],
        )
        outcomes: list[OSError | None] = []
        disk.start_flush(disk.open("f", create=True), outcomes.append)
        await _until(lambda: bool(outcomes))
        assert isinstance(outcomes[0], OSError)
        assert outcomes[0].errno == errno.EIO


async def test_raising_callback_does_not_block_other_completions(tmp_path: Path) -> None:
    loop = asyncio.get_running_loop()
    failures: list[object] = []
    loop.set_exception_handler(lambda _, context: failures.append(context["exception"]))
    async with _disk(tmp_path) as disk:
        file = disk.open("f", create=True)
        outcomes: list[OSError | None] = []

        def fail(error: OSError | None) -> None:
            raise RuntimeError("a bug in a callback")

        for done in (fail, outcomes.append, fail, outcomes.append):
            disk.start_flush(file, done)
        await _until(lambda: len(outcomes) == 2 and len(failures) == 2)
        assert outcomes == [None, None]
        assert all(isinstance(failure, RuntimeError) for failure in failures)


async def test_flushes_beyond_the_kernel_queue_use_threads(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(real_disk, "KernelFlush", lambda: KernelFlush(2))
    threads: list[int] = []
    real = os.fdatasync
    monkeypatch.setattr(os, "fdatasync", lambda fd: (threads.append(fd), real(fd)))
    async with _disk(tmp_path) as disk:
        outcomes: list[OSError | None] = []
        for number in range(5):
            disk.start_flush(disk.open(f"f{number}", create=True), outcomes.append)
        await _until(lambda: len(outcomes) == 5)
        assert outcomes == [None] * 5
        assert len(threads) == 3


async def test_threads_are_used_without_kernel_support(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(kernel_flush.platform, "machine", lambda: "pdp11")
    with pytest.raises(Unsupported, match="pdp11"):
        KernelFlush()
    async with _disk(tmp_path) as disk:
        assert not disk.flushed_by_kernel
        outcomes: list[OSError | None] = []
        disk.start_flush(disk.open("f", create=True), outcomes.append)
        await _until(lambda: bool(outcomes))
        assert outcomes == [None]


def test_a_refused_context_says_why() -> None:
    with pytest.raises(Unsupported, match="io_setup: "):
        KernelFlush(1 << 30)


async def test_closing_the_disk_reports_pending_flushes(tmp_path: Path) -> None:
    outcomes: list[OSError | None] = []
    async with _disk(tmp_path) as disk:
        for number in range(10):
            disk.start_flush(disk.open(f"f{number}", create=True), outcomes.append)
    await _until(lambda: len(outcomes) == 10)
    assert outcomes == [None] * 10
    with pytest.raises(OSError, match="closed"):
        disk.start_flush(disk.open("f0"), outcomes.append)
