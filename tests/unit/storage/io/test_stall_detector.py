"""The stall detector on a real disk whose flush thread is held."""

from __future__ import annotations

import os
import threading
from contextlib import closing
from pathlib import Path
from queue import SimpleQueue

import pytest

from storage.io.real_disk import RealDisk
from storage.io.stall_detector import StallDetector
from tests.support.sim.loop import SimScheduler


def test_only_an_operation_that_stays_the_oldest_is_a_stall(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    device, scheduler = threading.Semaphore(0), SimScheduler()
    completions: SimpleQueue = SimpleQueue()
    monkeypatch.setattr(os, "fsync", lambda _: device.acquire(timeout=60))
    with closing(RealDisk(tmp_path, lambda *call: completions.put(call), flush_threads=1)) as disk:
        detector = StallDetector(disk, scheduler, 900)

        def poll_after(ms: int) -> bool:
            scheduler.advance(ms)
            return detector.is_stalled()

        def complete_one() -> None:
            device.release()
            callback, *args = completions.get(timeout=60)
            callback(*args)

        for _ in range(2):
            disk.start_flush_dir("", bool)
        assert [poll_after(300) for _ in range(4)] == [False, False, False, True]
        complete_one()
        assert not poll_after(300)
        assert not poll_after(60_000), "a pause of the process is no stall"
        complete_one()
        assert not disk.oldest_operations()
