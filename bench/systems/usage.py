"""Measures the resource usage of a process through /proc: memory, CPU, threads and files."""

from __future__ import annotations

import os
import time
from dataclasses import dataclass
from pathlib import Path

_TICKS = os.sysconf("SC_CLK_TCK")


@dataclass(frozen=True, slots=True)
class Usage:
    """A snapshot of one process. Sizes are in MiB, and CPU time is in seconds since the process started."""

    resident_mib: float
    peak_mib: float
    cpu_s: float
    threads: int
    files: int


def usage(pid: int) -> Usage:
    """Return the current usage of a process. Raises FileNotFoundError if it does not exist."""
    proc = Path("/proc") / str(pid)
    status = dict(
        line.split(":", 1)
        for line in (proc / "status").read_text(encoding="ascii").splitlines()
        if ":" in line
    )
    # The process name, in parentheses, may contain spaces.
    after_name = (proc / "stat").read_text(encoding="utf-8", errors="replace").rsplit(")", 1)[1].split()
    return Usage(
        int(status["VmRSS"].split()[0]) / 1024,
        int(status["VmHWM"].split()[0]) / 1024,
        (int(after_name[11]) + int(after_name[12])) / _TICKS,
        int(status["Threads"]),
        len(os.listdir(proc / "fd")),
    )


def read_mib(pid: int) -> float:
    """Return how much a process has read from files since it started, whether cached or not, in MiB."""
    lines = Path(f"/proc/{pid}/io").read_text(encoding="ascii").splitlines()
    return int(dict(line.split(": ") for line in lines)["rchar"]) / (1 << 20)


def idle_cpu_percent(pid: int, seconds: float) -> float:
    """Return the CPU usage of an idle process over `seconds`, as a percentage of one core."""
    before, began = usage(pid).cpu_s, time.monotonic()
    time.sleep(seconds)
    return 100 * (usage(pid).cpu_s - before) / (time.monotonic() - began)


def disk_mib(folder: Path) -> tuple[float, float]:
    """Return the allocated size and the apparent size of the files under `folder`, in MiB."""
    blocks = length = 0
    for path, _, names in os.walk(folder):
        for name in names:
            found = os.stat(os.path.join(path, name))
            blocks += found.st_blocks * 512
            length += found.st_size
    return blocks / (1 << 20), length / (1 << 20)


def drop_cached(folder: Path) -> None:
    """Evict the files under `folder` from the page cache, so that the next read comes from disk."""
    os.sync()
    for path, _, names in os.walk(folder):
        for name in names:
            try:
                fd = os.open(os.path.join(path, name), os.O_RDONLY)
            except FileNotFoundError:
                continue  # The running broker has deleted it.
            try:
                os.posix_fadvise(fd, 0, 0, os.POSIX_FADV_DONTNEED)
            finally:
                os.close(fd)
