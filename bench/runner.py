"""Runs the workloads of one comparison, so that a workload that fails or hangs loses only its own results."""

from __future__ import annotations

import signal
import tempfile
import time
import traceback
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from dataclasses import replace
from pathlib import Path

from bench.pool import Pool
from bench.report import Report
from bench.setting import Setting
from bench.workloads import ON_SHARED_BROKERS, WORKLOADS

WARMUP_S = {"TINY": 0.1, "QUICK": 25.0, "FULL": 90.0}
"""By size: for how long the shared Kafka broker runs transactions before anything is measured."""
TIME_LIMIT_S = {"TINY": 300, "QUICK": 180, "FULL": 3600}
"""By size: when a workload counts as hung. That includes starting the brokers that it is the first to use."""


def run(report: Report, setting: Setting, names: Sequence[str], size: str, file: Path) -> None:
    """Add each workload's result, or its name if it fails, to `report`, and save that to `file` each time."""
    with Pool(setting, WARMUP_S[size]) as pool:
        for name in names:
            began = time.monotonic()
            if name not in ON_SHARED_BROKERS:
                pool.stop_brokers()
            try:
                with (
                    tempfile.TemporaryDirectory(dir=setting.folder, ignore_cleanup_errors=True) as folder,
                    _time_limit(TIME_LIMIT_S[size]),
                ):
                    own = replace(setting, folder=Path(folder), shared=pool)
                    report.results.append(WORKLOADS[name].run(own, **getattr(WORKLOADS[name], size)))
            except Exception:  # noqa: BLE001 - reported, and the other workloads still run
                report.failed.append(name)
                traceback.print_exc()
                pool.stop_client()
            report.save(file)
            setting.say(
                f"{name}: {'FAILED' if name in report.failed else 'done'} after {time.monotonic() - began:.0f} s"
            )


@contextmanager
def _time_limit(seconds: int) -> Iterator[None]:
    def expire(*_: object) -> None:
        # Not TimeoutError: that is an OSError, which code that polls a socket would ignore.
        raise RuntimeError(f"the workload took more than {seconds} s")

    previous = signal.signal(signal.SIGALRM, expire)
    signal.alarm(seconds)
    try:
        yield
    finally:
        signal.alarm(0)
        signal.signal(signal.SIGALRM, previous)
