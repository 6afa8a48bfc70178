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
from itertools import count
from pathlib import Path

from bench.load import JavaLoad
from bench.report import Result, Table
from bench.systems.sealog import SealogProcess
from bench.workloads.bulk import Case
from bench.workloads.turns import PARTITIONS, TOPIC, warm_up

SHORT = "Where the broker's time goes under each load of the comparison."
TINY = {"seconds": 0.3, "megabytes": 1}
QUICK = {"seconds": 4.0, "megabytes": 200}
FULL = {"seconds": 12.0, "megabytes": 500}

SAMPLES_PER_S = 100
"""Each sample briefly pauses the broker. --nonblocking would bias the result, as it drops only busy samples."""
WAITING, OTHER = "idle or event loop", "other"
PARTS: Mapping[str, tuple[str, ...]] = {
    "sockets": ("broker/net/server.py",),
    "files": ("storage/io/real_disk.py", "storage/io/real_file.py", "storage/io/kernel_flush.py"),
    "wire": ("wire/",),
    "handlers": ("broker/api/", "broker/net/"),
    "log": ("storage/",),
    "metadata": ("txn/store/", "broker/coordinator/"),
    "Raft": ("raftish/", "broker/replicas/raft/"),
    "transactions": ("txn/",),
    WAITING: ("asyncio/runners.py",),
}
"""Source path prefixes of each part. The first match wins."""

_TRACEABLE = (
    "import ctypes, os, sys; ctypes.CDLL(None).prctl(0x59616D61, os.getppid(), 0, 0, 0); "
    "os.execv(sys.argv[1], sys.argv[1:])"
)
"""Calls PR_SET_PTRACER. Under Yama only ancestors may trace a process, and py-spy is the broker's sibling."""

Stacks = Counter[tuple[str, ...]]
"""Sample counts by stack. Each frame is "function (path)", innermost last."""


def run(folder: Path, *, seconds: float, megabytes: int) -> Result:
    result = Result(
        "profile",
        "Where the broker's time goes",
        f"Percent of the event-loop thread's time, over at least {seconds:g} s of each load. A sample is attributed "
        "to the innermost part on its stack, system calls included. The loop's own work, such as reading sockets, "
        "cannot be distinguished from waiting. The broker is pinned to one core, which the client may also use, and "
        "py-spy to the others.",
    )
    parts = Table("by part", ["load", "samples", *PARTS, OTHER])
    functions = Table("functions with the most self time", ["load", "first", "second", "third"])
    result.tables = [parts, functions]
    program = [sys.executable, "-c", _TRACEABLE]
    with JavaLoad() as load, SealogProcess(folder / "data", program=program) as broker:
        assert broker.process is not None
        warm_up(load, {"": broker}, 2 * seconds)
        for name, work in _loads(load, broker, seconds, megabytes):
            work()
            with _sampled(broker.process.pid, folder / "stacks") as stacks:
                until = time.monotonic() + seconds
                while time.monotonic() < until:
                    work()
            by_part, by_function = shares(stacks)
            parts.rows.append([name, stacks.total(), *(by_part[part] for part in (*PARTS, OTHER))])
            most = [f"`{function}` {share}" for function, share in by_function.most_common(3)]
            functions.rows.append([name, *most, *[None] * (3 - len(most))])
    return result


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
    for producers, width in (1, 1), (1, 50), (16, 4), (64, 4):
        work = partial(load.ask, "concurrent", broker, **shape, producers=producers, width=width)
        yield f"transactions, producers x partitions: {producers} x {width}", work
    yield "commit to consumer", end_to_end
    for case in Case(100, 1), Case(1024, 12, 10), Case(1024, 12, 0, "lz4"), Case(1024, 12):
        topic = new_topic(case.partitions)
        yield f"produce {case}", partial(case.produce, load, broker, topic, megabytes)
        if case == Case(1024, 12):
            yield f"consume {case}", partial(case.consume, load, broker, topic, megabytes)
        load.ask("delete", broker, topic=topic)


@contextmanager
def _sampled(pid: int, file: Path) -> Iterator[Stacks]:
    """Sample the main thread of `pid`. The yielded counter is filled when the block exits."""
    command = [str(Path(sys.executable).with_name("py-spy")), "record", f"--pid={pid}", f"--output={file}"]
    command += [f"--rate={SAMPLES_PER_S}", "--format=raw", "--nolineno", "--idle"]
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
    """Return whole percentages of all samples by part, and by innermost function within the named parts."""
    by_part: Counter[str] = Counter()
    by_function: Counter[str] = Counter()
    for frames, samples in stacks.items():
        part = _part_of(frames)
        by_part[part] += samples
        if part not in (WAITING, OTHER):
            by_function[frames[-1].partition(" (")[0]] += samples
    for counted in by_part, by_function:
        for name, samples in counted.items():
            counted[name] = round(100 * samples / stacks.total())
    return by_part, by_function


def _part_of(frames: Sequence[str]) -> str:
    for depth, frame in enumerate(reversed(frames)):
        for part, paths in PARTS.items():
            if frame.partition(" (")[2].startswith(paths):
                return OTHER if part == WAITING and depth else part
    return OTHER
