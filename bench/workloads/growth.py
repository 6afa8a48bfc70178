"""How transaction latency grows with past and open transactions, topics, partitions and connections."""

from __future__ import annotations

import contextlib
import resource
import socket
from collections.abc import Callable
from contextlib import ExitStack
from itertools import pairwise

from confluent_kafka.admin import AdminClient, NewTopic

from bench.load import JavaLoad
from bench.raw import RawConnection, open_transaction
from bench.report import Plot, Result, Table, Target
from bench.setting import SEALOG, Setting, ratio
from bench.systems.cluster import Cluster
from bench.systems.server_process import ServerProcess
from bench.workloads.turns import TXN, measure, warm_up

STEPS = {
    "past transactions": (0, 1_000, 10_000, 100_000),
    "transactions behind an open one": (0, 1_000, 10_000, 50_000),
    "topics": (0, 100, 500, 2_000),
    "partitions": (0, 100, 1_000, 10_000),
    "open transactions": (0, 100, 1_000, 10_000),
    "connections": (0, 100, 500, 2_000),
}
TINY = {"steps": dict.fromkeys(STEPS, (0, 5)), "seconds": 0.02, "rounds": 1}
QUICK = {
    "steps": {name: (min(steps[2], 3_000),) for name, steps in STEPS.items()},
    "seconds": 0.25,
    "rounds": 3,
}
FULL = {"steps": STEPS, "seconds": 0.4, "rounds": 5}

FLAT = 1.5
"""The largest acceptable ratio of latency at the last step to latency on an unloaded broker."""
OTHER = "other"
"""The topic of the transactions that are not timed."""
WITH, WITHOUT = "sealog, loaded", "sealog, unloaded"


def run(setting: Setting, *, steps: dict[str, tuple[int, ...]], seconds: float, rounds: int) -> Result:
    result = Result(
        "growth",
        "Latency as broker state grows",
        "One producer writes one record per transaction to its own topic while one kind of broker state grows. Runs "
        "alternate with an unloaded broker, because the machine's speed varies over time. Times are in milliseconds. "
        "Targets use the mean, because a median hides occasional work.",
    )
    table = Table(
        "", ["state in sealog", "count", "p50", "p99", "spread", "mean", "mean unloaded", "loaded / unloaded"]
    )
    plot = Plot("transaction latency as state grows", "count", "mean, loaded / unloaded", {}, log_x=True)
    _allow_files()
    load = setting.client()
    for dimension, counts in steps.items():
        setting.say(f"growth: {dimension}")
        with ExitStack() as held:
            pair = {name: setting.system(SEALOG) for name in (WITH, WITHOUT)}
            held.enter_context(Cluster(dict(enumerate(pair.values()))))  # starts both at once
            warm_up(load, pair, seconds)
            for before, count in pairwise((0, *counts)):
                if count > before:
                    _GROW[dimension](load, pair[WITH], held, before, count)
                found = measure(load, pair, [(1, TXN)], seconds=seconds, rounds=rounds)
                ms, without = (found[name, 1, TXN] for name in pair)
                grown = ratio(ms.mean, without.mean)
                table.rows.append([dimension, count, ms.p50, ms.p99, ms.spread, ms.mean, without.mean, grown])
                plot.series.setdefault(dimension, []).append((count, grown))
        result.targets.append(
            Target.ratio(
                f"Transaction latency with {count:,} {dimension} against none",
                ms.mean,
                without.mean,
                "ms",
                at_most=FLAT,
                is_headline=False,
            )
        )
    result.tables.append(table)
    if all(len(counts) > 1 for counts in steps.values()):
        result.plots.append(plot)
    return result


Grow = Callable[[JavaLoad, ServerProcess, ExitStack, int, int], None]


def _past(load: JavaLoad, system: ServerProcess, held: ExitStack, before: int, count: int) -> None:
    if before == 0:
        load.ask("topic", system, topic=OTHER, partitions=16)
    _transact(load, system, before, count)


def _behind(load: JavaLoad, system: ServerProcess, held: ExitStack, before: int, count: int) -> None:
    if before == 0:
        _open(load, system, held, 0, 16)  # one in each partition
    _transact(load, system, before, count)


def _transact(load: JavaLoad, system: ServerProcess, ended: int, count: int) -> None:
    while ended < count:
        answer = load.ask(
            "concurrent",
            system,
            topic=OTHER,
            partitions=16,
            width=1,
            producers=16,
            seconds=min(20.0, max(0.1, (count - ended) / 2_000)),
            warmup_s=0,
            record_bytes=100,
        )
        ended += len(answer["txn"])


def _topics(load: JavaLoad, system: ServerProcess, held: ExitStack, before: int, count: int) -> None:
    _create(system, [NewTopic(f"topic-{number}", 1, 1) for number in range(before, count)])


def _partitions(load: JavaLoad, system: ServerProcess, held: ExitStack, before: int, count: int) -> None:
    whole, rest = divmod(count - before, 100)
    wanted = [NewTopic(f"wide-{count}-{number}", 100, 1) for number in range(whole)]
    _create(system, [*wanted, *([NewTopic(f"wide-{count}", rest, 1)] if rest else [])])


def _create(system: ServerProcess, topics: list[NewTopic]) -> None:
    admin = AdminClient({"bootstrap.servers": system.address})
    for start in range(0, len(topics), 50):
        for done in admin.create_topics(topics[start : start + 50], request_timeout=120).values():
            done.result()


def _open(load: JavaLoad, system: ServerProcess, held: ExitStack, before: int, count: int) -> None:
    if before == 0:
        load.ask("topic", system, topic=OTHER, partitions=16)
    connection = RawConnection(system.address)
    held.callback(connection.close)
    for number in range(before, count):
        open_transaction(connection, f"open-{number}", OTHER, number % 16)


def _connect(load: JavaLoad, system: ServerProcess, held: ExitStack, before: int, count: int) -> None:
    for _ in range(before, count):
        held.enter_context(contextlib.closing(socket.create_connection(("127.0.0.1", system.port))))


def _allow_files() -> None:
    """Raise the open-file limit to its maximum, for this process and its children."""
    _, most = resource.getrlimit(resource.RLIMIT_NOFILE)
    resource.setrlimit(resource.RLIMIT_NOFILE, (most, most))


_GROW: dict[str, Grow] = {
    "past transactions": _past,
    "transactions behind an open one": _behind,
    "topics": _topics,
    "partitions": _partitions,
    "open transactions": _open,
    "connections": _connect,
}
