"""Runs the workloads of one comparison, so that a workload that fails or hangs loses only its own results."""

from __future__ import annotations

import signal
import tempfile
import time
import traceback
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from dataclasses import replace
from functools import partial
from pathlib import Path

from bench.pool import Pool
from bench.report import Report
from bench.setting import Setting
from bench.workloads import ON_SHARED_BROKERS, WORKLOADS

WARMUP_TRANSACTIONS = {"TINY": 2, "QUICK": 45_000, "WARM": 300_000, "FULL": 300_000}
"""By size: what a shared Kafka broker runs before anything is measured. Only 300,000 make it fully warm."""
TIME_LIMIT_S = {"TINY": 300, "QUICK": 420, "WARM": 420, "FULL": 3600}
"""By size: when a workload counts as hung. Starting and warming up a broker has a limit of its own."""
WARMUP_LIMIT_S = 1200


def run(report: Report, setting: Setting, names: Sequence[str], size: str, file: Path) -> None:
    """Add each workload's result, or its name if it fails, to `report`, and save that to `file` each time."""
    setting = replace(setting, warming_up=partial(_time_limit, WARMUP_LIMIT_S))
    with Pool(setting, WARMUP_TRANSACTIONS[size]) as pool:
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
                    workload = WORKLOADS[name]
                    sizes = getattr(workload, size) if hasattr(workload, size) else workload.QUICK
                    report.results.append(workload.run(own, **sizes))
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
    """Raise RuntimeError in the block after `seconds`. An enclosing limit is suspended meanwhile."""

    def expire(*_: object) -> None:
        # Not TimeoutError: that is an OSError, which code that polls a socket would ignore.
        raise RuntimeError(f"the workload took more than {seconds} s")

    previous = signal.signal(signal.SIGALRM, expire)
    suspended_s = signal.alarm(seconds)
    try:
        yield
    finally:
        signal.alarm(suspended_s)
        signal.signal(signal.SIGALRM, previous)
