"""Profiles the broker's event-loop thread with py-spy under the comparison's workloads."""

from __future__ import annotations

import os
import signal
import subprocess
import sys
import time
from collections import Counter
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from functools import partial
from itertools import chain, count, islice, repeat
from pathlib import Path

from bench.load import JavaLoad
from bench.report import Cell, Result, Table
from bench.systems.sealog import SealogProcess
from bench.workloads.bulk import Case
from bench.workloads.turns import PARTITIONS, TOPIC, warm_up

SHORT = "Where the broker's CPU time goes under each load of the comparison."
TINY = {"seconds": 0.5, "megabytes": 1}
QUICK = {"seconds": 15.0, "megabytes": 200, "loads": 1}
FULL = {"seconds": 12.0, "megabytes": 500}

SAMPLES_PER_S = 200
"""Each sample briefly pauses the broker. --nonblocking would bias the result, as it drops only busy samples."""
EVENT_LOOP, OTHER = "event loop and socket reads", "other"
PARTS: Mapping[str, tuple[str, ...]] = {
    "socket writes": ("broker/net/server.py",),
    "file writes and flushes": (
        "storage/io/real_disk.py",
        "storage/io/real_file.py",
        "storage/io/kernel_flush.py",
    ),
    "Kafka encoding and decoding": ("wire/",),
    "sessions and request handlers": ("broker/api/", "broker/net/"),
    "range log": ("storage/",),
    "metadata store and shard journal": ("txn/store/", "broker/coordinator/"),
    "transactions": ("txn/", "broker/replicas/transactions/"),
    "tasks and futures": ("raftish/tasks.py",),
    "Raft": ("raftish/", "broker/replicas/raft/"),
    EVENT_LOOP: ("asyncio/runners.py",),
}
"""Source path prefixes of each part. The first match wins."""

_TRACEABLE = (
    "import ctypes, os, sys; ctypes.CDLL(None).prctl(0x59616D61, os.getppid(), 0, 0, 0); "
    "os.execv(sys.argv[1], sys.argv[1:])"
)
"""Calls PR_SET_PTRACER. Under Yama only ancestors may trace a process, and py-spy is the broker's sibling."""

Stacks = Counter[tuple[str, ...]]
"""Sample counts by stack. Each frame is "function (path)", innermost last."""


def run(folder: Path, *, seconds: float, megabytes: int, loads: int | None = None) -> Result:
    """Profile the first `loads` loads, or all ten, for at least `seconds` each."""
    result = Result(
        "profile",
        "Where the broker's CPU time goes",
        "Percent of the samples in which a single broker's event-loop thread was running. A sample counts for the "
        "innermost component on its stack. System calls and compiled modules count for the function that calls them.",
    )
    program = [sys.executable, "-c", _TRACEABLE]
    with JavaLoad() as load, SealogProcess(folder / "data", program=program) as broker:
        assert broker.process is not None
        warm_up(load, {"": broker}, seconds / 3)
        for name, work in islice(_loads(load, broker, seconds, megabytes), loads):
            with _sampled(broker.process.pid, folder / "stacks") as stacks:
                until = time.monotonic() + seconds
                while time.monotonic() < until:
                    work()
            result.tables.append(_table(name, stacks))
    return result


def _table(load: str, stacks: Stacks) -> Table:
    """Return the components and, beside them, as many of the functions with the most self time."""
    by_part, by_function = shares(stacks)
    parts = sorted((*PARTS, OTHER), key=by_part.__getitem__, reverse=True)
    functions = chain(by_function.most_common(), repeat((None, None)))
    rows: list[list[Cell]] = [[part, by_part[part], *next(functions)] for part in parts]
    return Table(f"{load}; {stacks.total():,} samples", ["component", "%", "function", "% in itself"], rows)


def _loads(
    load: JavaLoad, broker: SealogProcess, seconds: float, megabytes: int
) -> Iterator[tuple[str, Callable[[], object]]]:
    topics = (f"profile-{number}" for number in count())

    def new_topic(partitions: int) -> str:
        load.ask("topic", broker, topic=(topic := next(topics)), partitions=partitions)
        return topic

    def end_to_end() -> None:
        load.ask("end_to_end", broker, topic=new_topic(1), turns=int(500 * seconds), warmup=0)

    shape = {"topic": TOPIC, "partitions": PARTITIONS, "seconds": seconds, "warmup_s": 0}
    for producers, width in (64, 4), (16, 4), (1, 50), (1, 1):
        work = partial(load.ask, "concurrent", broker, **shape, producers=producers, width=width)
        yield f"Producers: {producers}; partitions per transaction: {width}", work
    yield "Commit to consumer", end_to_end
    for case in Case(100, 1), Case(1024, 12, 10), Case(1024, 12, 0, "lz4"), Case(1024, 12):
        topic = new_topic(case.partitions)
        yield f"Produce {case}", partial(case.produce, load, broker, topic, megabytes)
        if case == Case(1024, 12):
            yield f"Consume {case}", partial(case.consume, load, broker, topic, megabytes)
        load.ask("delete", broker, topic=topic)


@contextmanager
def _sampled(pid: int, file: Path) -> Iterator[Stacks]:
    """Sample the main thread of `pid` while it runs. The yielded counter is filled when the block exits."""
    command = [str(Path(sys.executable).with_name("py-spy")), "record", f"--pid={pid}", f"--output={file}"]
    command += [f"--rate={SAMPLES_PER_S}", "--format=raw", "--nolineno"]
    first, *others = sorted(os.sched_getaffinity(0))
    stacks: Stacks = Counter()
    with subprocess.Popen(command, stdout=subprocess.PIPE) as spy:
        assert spy.stdout is not None
        # On the broker's core, py-spy would run mostly while the broker is idle, which biases the samples.
        os.sched_setaffinity(pid, [first])
        os.sched_setaffinity(spy.pid, others or [first])
        try:
            spy.stdout.readline()  # py-spy prints a line once it is sampling.
            yield stacks
        finally:
            spy.send_signal(signal.SIGINT)
            said, _ = spy.communicate()
    if spy.returncode:
        raise subprocess.CalledProcessError(spy.returncode, command, said)
    for line in file.read_text(encoding="utf-8", errors="replace").splitlines():
        frames, _, samples = line.rpartition(" ")
        if "threading.py" not in frames.partition(";")[0]:
            stacks[tuple(frames.split(";"))] += int(samples)


def shares(stacks: Stacks) -> tuple[Counter[str], Counter[str]]:
    """Return whole percentages of all samples by part, and by innermost function outside the event loop."""
    by_part: Counter[str] = Counter()
    by_function: Counter[str] = Counter()
    for frames, samples in stacks.items():
        part = _part_of(frames)
        by_part[part] += samples
        if part != EVENT_LOOP:
            function, _, path = frames[-1].partition(" ")
            by_function[f"`{function}` {path}"] += samples
    for counted in by_part, by_function:
        for name, samples in counted.items():
            counted[name] = round(100 * samples / stacks.total())
    return by_part, by_function


def _part_of(frames: Sequence[str]) -> str:
    for depth, frame in enumerate(reversed(frames)):
        for part, paths in PARTS.items():
            if frame.partition(" (")[2].startswith(paths):
                return OTHER if part == EVENT_LOOP and depth else part
    return OTHER
